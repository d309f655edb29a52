package acceptance

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/admin"
)

// TestEveryMessageHasAReason: whatever a message waits for, operators are told in words, and since when.
func TestEveryMessageHasAReason(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		release := make(chan struct{})
		receiver := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/busy" {
				w.WriteHeader(http.StatusServiceUnavailable)
				return
			}
			<-release
		}))
		post := func(path string, in time.Duration) string {
			return n.MustSubmit(map[string]any{"channel": "webhook", "to": receiver.URL + path, "body": "b", "send_at": time.Now().Add(in)})
		}
		began := time.Now()
		explained := func(id, status, reason, cause string) {
			t.Helper()
			var v httpapi.MessageView
			appliancetest.Eventually(t, time.Minute, id+" is "+status+" and waits for "+reason, func() bool {
				var err error
				v, err = admin.Call[httpapi.MessageView](t.Context(), n.Admin.Client, "GET /messages/"+id, nil)
				must(t, "show the message", err)
				return v.Status == status && v.HoldReason == reason
			})
			if !strings.Contains(v.HoldCause, cause) || v.WaitingSince.Before(began.Truncate(time.Millisecond)) || v.WaitingSince.After(time.Now()) {
				t.Errorf("%s: it waits since %v: %q, want %q", reason, v.WaitingSince, v.HoldCause, cause)
			}
		}
		first := post("/slow", 0)
		explained(first, "sending", "", "has been in flight since")
		explained(post("/slow", 0), "queued", "backlog", "with 1 other message")
		explained(post("/slow", time.Hour), "scheduled", "scheduled", "at its scheduled time")
		explained(post("/busy", 0), "queued", "retry", "503")
		_, err := n.Admin.ForceBreaker(t.Context(), "webhook", "open")
		must(t, "hold the breaker", err)
		explained(post("/held", 0), "queued", "breaker_open", "forced the circuit breaker open at")
		close(release)
		must(t, "stop", n.Stop())
	})
}
