package channels

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/raftstate/account"
)

// TestStoredResponsesCountTowardStorageQuota uses up an account's bytes_per_day with messages whose
// receiver fails many times with a long response. The responses that the store keeps must fit in
// the quota, and every message must keep its last response.
func TestStoredResponsesCountTowardStorageQuota(t *testing.T) {
	testenv.SkipIfShort(t)
	const bytesPerDay, maxAttempts = 64 << 10, 6
	for name, fields := range map[string]string{
		"events":    `"type":"a.b"`,
		"webhooks":  `"to":"URL/direct"`,
		"callbacks": `"to":"URL/direct","callback_url":"URL/callback"`,
	} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				receiver := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
					http.Error(w, acceptance.RandomLowercase(5000), http.StatusInternalServerError)
				}))
				plan := account.Plan{RequestsPerMinute: 1000, Burst: 1000, MaxConcurrent: 10, BytesPerDay: bytesPerDay}
				n := appliancetest.Start(t, appliancetest.WithWebhooks, acceptance.WithSmallPlan(time.Minute, plan),
					func(c *config.Config) { c.Delivery.MaxAttempts = maxAttempts })
				n.APIKey = acceptance.EnsureAccountOnSmallPlan(t, n)
				for i := range 5 {
					n.AddEndpoint(fmt.Sprint(receiver.URL, "/", i))
				}
				body := `{"channel":"webhook","body":"x",` + strings.ReplaceAll(fields, "URL", receiver.URL) + `}`
				for status := http.StatusAccepted; status == http.StatusAccepted; {
					status, _ = n.Submit(body)
				}
				time.Sleep(2 * time.Minute)

				responseBytes, retriedCount := 0, 0
				for page := (httpapi.Page[httpapi.MessageView]{HasMore: true}); page.HasMore; {
					text := n.MustGet("/v1/messages?channel=webhook&limit=100&cursor=" + page.NextCursor)
					must(t, "read the list", json.Unmarshal([]byte(text), &page))
					for _, m := range page.Data {
						for i, a := range m.Attempts {
							responseBytes += len(a.Response)
							if i == len(m.Attempts)-1 && a.Response == "" {
								t.Errorf("message %s has lost its last response", m.ID)
							}
						}
						if len(m.Attempts) > 1 {
							retriedCount++
						}
					}
				}
				if retriedCount == 0 || responseBytes > bytesPerDay {
					t.Errorf("%d messages were retried, and %d bytes of responses are kept; want at most %d",
						retriedCount, responseBytes, bytesPerDay)
				}
			})
		})
	}
}
