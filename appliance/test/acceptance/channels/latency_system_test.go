//go:build system

package channels

import (
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// The test adds a known delay to every disk sync. The metrics for request duration and WAL duration
// must show at least that delay. They must not show more than the time that the client waited.
func TestLatencyMetricsAreAccurate(t *testing.T) {
	testenv.RequireRoot(t)
	testenv.RequireProgram(t, "strace")
	t.Parallel()
	const requestCount, syncDelay = 5, 100 * time.Millisecond
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), appliancetest.UnreachableDatabaseSetting,
		"FOREBAY_RATE_LIMITING_ENABLED=false")
	n := p.AsNode()
	diskStall := p.StallDisk(syncDelay)
	start := time.Now()
	for range requestCount {
		n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
	}
	diskStall.End()
	if diskStall.StalledSyncs() < requestCount {
		t.Fatalf("control: only %d syncs were delayed", diskStall.StalledSyncs())
	}
	const route = `{route="POST /v1/messages"}`
	appliancetest.Eventually(t, time.Minute, "all requests are counted", func() bool {
		return n.Metric("forebay_http_request_duration_seconds_count"+route) == requestCount
	})
	minSeconds, maxSeconds := (requestCount * syncDelay).Seconds(), time.Since(start).Seconds()
	for _, name := range []string{
		"forebay_http_request_duration_seconds_sum" + route,
		"forebay_wal_append_duration_seconds_sum",
	} {
		if got := n.Metric(name); got < minSeconds || got > maxSeconds {
			t.Errorf("%s is %.3f s, want %.3f to %.3f s", name, got, minSeconds, maxSeconds)
		}
	}
}
