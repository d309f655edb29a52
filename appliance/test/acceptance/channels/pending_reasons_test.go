package channels

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/admin"
)

// The admin API must explain in words why a message is waiting, and report when the wait began. The
// test covers every hold reason.
func TestWaitingMessagesExplainTheirHoldReason(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		releaseReceiver := make(chan struct{})
		receiver := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/busy" {
				w.WriteHeader(http.StatusServiceUnavailable)
				return
			}
			<-releaseReceiver
		}))
		post := func(path string, delay time.Duration) string {
			return n.MustSubmit(map[string]any{
				"channel": "webhook", "to": receiver.URL + path, "body": "b", "send_at": time.Now().Add(delay),
			})
		}
		start := time.Now()
		checkHoldReason := func(id, status, reason, cause string) {
			t.Helper()
			var v httpapi.MessageView
			appliancetest.Eventually(t, time.Minute, id+" is "+status+" and waits for "+reason, func() bool {
				var err error
				v, err = admin.Call[httpapi.MessageView](t.Context(), n.Admin.Client, "GET /messages/"+id, nil)
				must(t, "show the message", err)
				return v.Status == status && v.HoldReason == reason
			})
			if !strings.Contains(v.HoldExplanation, cause) || v.WaitingSince.Before(start.Truncate(time.Millisecond)) ||
				v.WaitingSince.After(time.Now()) {
				t.Errorf("%s: waiting since %v with cause %q, want %q",
					reason, v.WaitingSince, v.HoldExplanation, cause)
			}
		}
		inFlightID := post("/slow", 0)
		checkHoldReason(inFlightID, "sending", "", "has been in flight since")
		checkHoldReason(post("/slow", 0), "queued", "backlog", "with 1 other message")
		checkHoldReason(post("/slow", time.Hour), "scheduled", "scheduled", "at its scheduled time")
		checkHoldReason(post("/busy", 0), "queued", "retry", "503")
		_, err := n.Admin.ForceBreaker(t.Context(), "webhook", "open")
		must(t, "force the breaker open", err)
		checkHoldReason(post("/held", 0), "queued", "breaker_open", "forced the circuit breaker open at")
		close(releaseReceiver)
		must(t, "stop", n.Stop())
	})
}
