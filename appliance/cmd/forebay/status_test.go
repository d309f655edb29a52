package main

import (
	"strings"
	"testing"

	"forebay/appliance/monitor"
	"forebay/raftstate/breaker"
	"forebay/sink/dispatch"
)

// An open breaker for one webhook host must not look like an open breaker for the whole channel.
func TestStatusDistinguishesHostBreakersFromChannelBreaker(t *testing.T) {
	host := breaker.Status{Name: "webhook:a.example:443", State: "open"}
	for channelState, want := range map[breaker.CircuitState]string{breaker.StateClosed: "breaker open for some hosts;", breaker.StateOpen: "breaker open;"} {
		var out strings.Builder
		printStatus(&out, monitor.Status{Channels: []dispatch.ChannelStats{{Name: "webhook", BreakerState: "open"}},
			Breakers: []breaker.Status{{Name: "webhook", State: channelState}, host}})
		if !strings.Contains(out.String(), want) {
			t.Errorf("with the channel's own breaker %s, want %q in:\n%s", channelState, want, &out)
		}
	}
}

func TestStatusWarnsOfUnreplicatedWAL(t *testing.T) {
	for _, unreplicated := range []bool{true, false} {
		var out strings.Builder
		printStatus(&out, monitor.Status{WAL: monitor.WALStatus{LacksReplica: unreplicated}})
		if strings.Contains(out.String(), "NOT REPLICATED") != unreplicated {
			t.Errorf("unreplicated = %v, but the status is:\n%s", unreplicated, &out)
		}
	}
}

func TestStatusPrintsZeroWaitingOnlyIfThatIsKnown(t *testing.T) {
	stalled := monitor.ChannelDeliveries{Name: "email", Stalled: true}
	stalled.Waiting.Count, stalled.Waiting.OldestSeconds = 6, 50
	partial := monitor.Accuracy{Uncounted: []string{"node 2"}}
	for want, deliveries := range map[string]monitor.Deliveries{
		"\t0 waiting":                           {},
		"unknown number waiting":                {Accuracy: partial},
		"at least 6 waiting":                    {Total: stalled, Accuracy: partial},
		"about 6 waiting":                       {Total: stalled, Accuracy: monitor.Accuracy{Estimated: true}},
		"email: STALLED, 6 waiting, oldest 50s": {Channels: []monitor.ChannelDeliveries{stalled}},
	} {
		var out strings.Builder
		printStatus(&out, monitor.Status{Deliveries: deliveries})
		if !strings.Contains(out.String(), want) {
			t.Errorf("want %q in:\n%s", want, &out)
		}
	}
}
