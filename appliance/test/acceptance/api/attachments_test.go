package api

import (
	"fmt"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
)

// TestSlowAttachmentsDoNotDelayOtherAccounts has ten accounts send emails whose attachments must be
// downloaded from an unresponsive server. An eleventh account sends emails with and without
// attachments. Its emails must not wait.
func TestSlowAttachmentsDoNotDelayOtherAccounts(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		done, slowRequests := make(chan struct{}), new(atomic.Int32)
		files := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/slow" {
				slowRequests.Add(1)
				select {
				case <-done:
				case <-r.Context().Done():
				}
			}
			_, _ = w.Write([]byte("an invoice"))
		}))
		defer close(done)
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, appliancetest.WithWebhooks, acceptance.WithSMTPRelay(relay))
		emailWithAttachment := func(path string) map[string]any {
			m := acceptance.EmailTo("ann@example.org")
			m["attachments"] = []any{map[string]any{"filename": "a.txt", "url": files.URL + path}}
			return m
		}
		maxLatency := func() (longestLatency time.Duration) {
			for _, fields := range []map[string]any{
				acceptance.EmailTo("ann@example.org"), emailWithAttachment("/quick"),
			} {
				for range 5 {
					start := time.Now()
					id := n.MustSubmit(fields)
					for relay.TimesAccepted(id) == 0 && time.Since(start) < time.Minute {
						time.Sleep(time.Millisecond)
					}
					longestLatency = max(longestLatency, time.Since(start))
					n.WaitForStatus(id, "sent")
				}
			}
			return longestLatency
		}
		latencyBefore := maxLatency()
		for i := range 10 {
			slowClient := *n
			slowClient.APIKey = appliancetest.EnsureAccount(t, n.Admin, fmt.Sprint("slow", i), "premium")
			for range 20 {
				slowClient.MustSubmit(emailWithAttachment("/slow"))
			}
		}
		appliancetest.Eventually(t, 10*time.Second, "ten attachment downloads have started", func() bool {
			return slowRequests.Load() >= 10
		})
		// The test polls every millisecond.
		if latencyAfter := maxLatency(); latencyAfter > latencyBefore+time.Millisecond {
			t.Errorf("maximum latency is %v with slow attachments, and %v without", latencyAfter, latencyBefore)
		}
	})
}
