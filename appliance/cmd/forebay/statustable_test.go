package main

import (
	"strings"
	"testing"

	"forebay/appliance/monitor"
	"forebay/raftstate/breaker"
	"forebay/sink/dispatch"
)

// TestStatusOfSomeHosts: the breaker of one webhook host does not look like that of all.
func TestStatusOfSomeHosts(t *testing.T) {
	host := breaker.Status{Name: "webhook:a.example:443", State: "open"}
	for own, want := range map[breaker.CircuitState]string{breaker.StateClosed: "paused for some hosts;", breaker.StateOpen: "paused;"} {
		var out strings.Builder
		printStatus(&out, monitor.Status{Channels: []dispatch.ChannelStats{{Name: "webhook", Breaker: "open"}},
			Breakers: []breaker.Status{{Name: "webhook", State: own}, host}})
		if !strings.Contains(out.String(), want) {
			t.Errorf("with the channel's own breaker %s, want %q in:\n%s", own, want, &out)
		}
	}
}

// TestStatusOfOneCopy: nobody has to guess that the log is on one machine only.
func TestStatusOfOneCopy(t *testing.T) {
	for _, alone := range []bool{true, false} {
		var out strings.Builder
		printStatus(&out, monitor.Status{WAL: monitor.WALStatus{Unreplicated: alone}})
		if strings.Contains(out.String(), "NO SECOND COPY") != alone {
			t.Errorf("alone: %v, and it says:\n%s", alone, &out)
		}
	}
}
