package acceptance

import (
	"fmt"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv/sim"
	"forebay/sink/sinktest"
)

// TestSlowFilesDelayNobodyElse: ten customers send mails whose attachments come from servers that do not answer. Another's mails
// wait for one delivery slot at most, with and without attachments.
func TestSlowFilesDelayNobodyElse(t *testing.T) {
	simulate(t, func(t *testing.T) {
		done, asked := make(chan struct{}), new(atomic.Int32)
		files := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/slow" {
				asked.Add(1)
				select {
				case <-done:
				case <-r.Context().Done():
				}
			}
			_, _ = w.Write([]byte("an invoice"))
		}))
		defer close(done)
		relay := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, appliancetest.WithWebhooks, withMail(relay))
		with := func(path string) map[string]any {
			m := mailTo("ann@example.org")
			m["attachments"] = []any{map[string]any{"filename": "a.txt", "url": files.URL + path}}
			return m
		}
		slowest := func() (most time.Duration) {
			for _, order := range []map[string]any{mailTo("ann@example.org"), with("/quick")} {
				for range 5 {
					began := time.Now()
					id := n.MustSubmit(order)
					for relay.TimesAccepted(id) == 0 && time.Since(began) < time.Minute {
						time.Sleep(time.Millisecond)
					}
					most = max(most, time.Since(began))
					n.WaitForStatus(id, "sent")
				}
			}
			return most
		}
		before := slowest()
		for i := range 10 {
			other := *n
			other.APIKey = appliancetest.EnsureAccount(t, n.Admin, fmt.Sprint("slow", i), "premium")
			for range 20 {
				other.MustSubmit(with("/slow"))
			}
		}
		appliancetest.Eventually(t, 10*time.Second, "each has a file fetched", func() bool { return asked.Load() >= 10 })
		// A mail keeps its delivery slot for 300 ms while it waits for its files. The test polls every millisecond.
		if after := slowest(); after > before+301*time.Millisecond {
			t.Errorf("a mail took up to %v, and %v before", after, before)
		}
	})
}
