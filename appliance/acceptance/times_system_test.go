//go:build system

package acceptance

import (
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv"
)

// TestRecordedTimesAreTrue: with a disk whose syncs take a known time, what the metrics say of
// requests and of the log is at least that, and at most what the client has waited.
func TestRecordedTimesAreTrue(t *testing.T) {
	testenv.RequireRoot(t)
	testenv.RequireProgram(t, "strace")
	t.Parallel()
	const requests, sync = 5, 100 * time.Millisecond
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), appliancetest.UnreachableDatabase,
		"FOREBAY_RATE_LIMITING_ENABLED=false")
	n := p.AsNode()
	disk := p.StallDisk(sync)
	began := time.Now()
	for range requests {
		n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
	}
	disk.End()
	if disk.StalledSyncs() < requests {
		t.Fatalf("%d syncs were held up: nothing is proved", disk.StalledSyncs())
	}
	const route = `{route="POST /v1/messages"}`
	appliancetest.Eventually(t, time.Minute, "all requests are counted", func() bool {
		return n.Metric("forebay_http_request_duration_seconds_count"+route) == requests
	})
	least, most := (requests * sync).Seconds(), time.Since(began).Seconds()
	for _, name := range []string{
		"forebay_http_request_duration_seconds_sum" + route,
		"forebay_wal_append_duration_seconds_sum",
	} {
		if got := n.Metric(name); got < least || got > most {
			t.Errorf("%s is %.3f s, want %.3f to %.3f s", name, got, least, most)
		}
	}
}
