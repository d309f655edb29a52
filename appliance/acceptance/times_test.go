package acceptance

import (
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/loadtest"
)

// TestAnswersDoNotWait: a crowd that sends at the same moment can have all its answers within half
// a second. A busy machine only ever makes a round slower, so the best of many is what the
// appliance itself needs. (BenchmarkAccept measures the usual one.)
func TestAnswersDoNotWait(t *testing.T) {
	t.Parallel()
	const crowd, promised = 100, 500 // clients, ms
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), appliancetest.Nowhere)
	slowest := func() float64 {
		got, err := loadtest.Run(t.Context(), loadtest.Config{URL: p.URL, Keys: []string{p.Key},
			Connections: crowd, Count: crowd, Timeout: time.Minute})
		must(t, "send", err)
		if got.OK != crowd {
			t.Fatalf("%d of %d were accepted: %v %v", got.OK, crowd, got.Codes, got.Errors)
		}
		return got.Latency.Max
	}
	appliancetest.Seldom(t, time.Minute, "a round is answered in time", func() bool {
		return slowest() < promised
	})
}

// TestRecordedTimesAreTrue: with a disk whose syncs take a known time, what the metrics say of
// requests and of the log is at least that, and at most what the client has waited.
func TestRecordedTimesAreTrue(t *testing.T) {
	t.Parallel()
	const requests, sync = 5, 100 * time.Millisecond
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), appliancetest.Nowhere,
		"FOREBAY_RATE_LIMITING_ENABLED=false")
	n := p.AsNode()
	disk := p.StallDisk(sync)
	began := time.Now()
	for range requests {
		n.Post(map[string]any{"channel": "store", "body": "b"})
	}
	disk.End()
	if disk.Seen() < requests {
		t.Fatalf("%d syncs were held up: nothing is proved", disk.Seen())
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
