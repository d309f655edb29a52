package channels

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

func TestFailingWebhooksAreReportedUntilTheyArrive(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		var isDown atomic.Bool
		receiver := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			if isDown.Load() {
				w.WriteHeader(http.StatusBadGateway)
			}
		}))
		pager := acceptance.NewAlertReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithEmbeddedStore, appliancetest.WithWebhooks,
			func(c *config.Config) { c.Alerts.WebhookURL = message.Secret(pager.URL) })
		const ttl = 2 * time.Minute
		sendToThreeDomains := func() {
			for _, name := range []string{"ann", "bob", "cem"} {
				asAccount(t, n, name).MustSubmit(map[string]any{
					"channel": "webhook", "body": "{}", "ttl_seconds": ttl.Seconds(),
					"to": strings.Replace(receiver.URL, "127.0.0.1", name+".test", 1)})
			}
		}
		expect := func(situation string, wait time.Duration, event string) {
			t.Helper()
			time.Sleep(wait)
			want := []string{fmt.Sprintf("alert.%s webhooks_failing", event)}
			if got := pager.Take(); !slices.Equal(got, want) {
				t.Errorf("%s: got the notifications %q, want %q", situation, got, want)
			}
		}
		isDown.Store(true)
		sendToThreeDomains()
		expect("all requests fail", 65*time.Second, "firing")

		must(t, "stop the node", n.Stop())
		time.Sleep(ttl)
		n = n.Restart()
		expect("the messages expire after a restart, without a request", 17*time.Minute, "firing")

		isDown.Store(false)
		sendToThreeDomains()
		expect("messages arrive", 65*time.Second, "resolved")
	})
}
