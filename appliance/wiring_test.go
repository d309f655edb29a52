package appliance_test

import (
	"net/http"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
)

// TestScheduledMessageIsSentOnTime checks that the store's OnDeliveriesDue hook reaches the
// dispatcher. Without the hook, a scheduled message would be sent late, because the dispatcher
// polls the store only every 30 seconds.
func TestScheduledMessageIsSentOnTime(t *testing.T) {
	t.Parallel()
	for _, store := range []string{"embedded", "postgres"} {
		t.Run("store="+store, func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				options := []appliancetest.Option{appliancetest.WithWebhooks}
				if store == "postgres" {
					options = append(options, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
				}
				n := appliancetest.Start(t, options...)
				arrivals := make(chan time.Time, 1)
				receiver := sim.NewServer(t,
					http.HandlerFunc(func(http.ResponseWriter, *http.Request) { arrivals <- time.Now() }))

				// Schedule two messages, one after the other. If scheduled messages were found only
				// by periodic polling, one message could be on time by chance, but not both.
				for range 2 {
					// Sleep until the start of the next second. The due time then has no fractional
					// part that PostgreSQL could change by rounding to microseconds.
					time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(time.Second)))
					sendAt := time.Now().Add(3 * time.Second)
					n.MustSubmit(map[string]any{
						"channel": "webhook", "to": receiver.URL, "body": "{}",
						"send_at": sendAt.UTC().Format(time.RFC3339Nano),
					})
					select {
					case arrivedAt := <-arrivals:
						if !arrivedAt.Equal(sendAt) {
							t.Errorf("the message arrived %v after its send_at, want 0s", arrivedAt.Sub(sendAt))
						}
					case <-time.After(time.Minute):
						t.Fatal("the message did not arrive")
					}
				}
			})
		})
	}
}
