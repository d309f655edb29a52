package channels

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
)

// startWithOwnGateway starts a node with two SMS providers that have only the required settings.
// "first" has the given handler, and "second" accepts everything.
func startWithOwnGateway(t *testing.T, handler http.HandlerFunc) *appliancetest.Node {
	provider := func(handler http.HandlerFunc) string {
		return fmt.Sprintf("{channel: sms, url: %q, allow_cidrs: [127.0.0.1/32], "+
			"body: '{{json .To}}', id_pointer: /id}", sim.NewServer(t, handler).URL)
	}
	n, _ := appliancetest.StartWithoutFileWatch(t,
		fmt.Sprintf("providers: {first: %s, second: %s}\n", provider(handler), provider(respondWithID)))
	_, err := n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Providers: &[]string{"first", "second"}})
	must(t, "give the account its providers", err)
	return n
}

func respondWithID(w http.ResponseWriter, _ *http.Request) {
	acceptance.RespondJSON(w, http.StatusOK, `{"id": "4711"}`)
}

func TestGatewayWithOneModemGetsEachSMSOnce(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const count, sendTime = 30, 3 * time.Second
		var mu sync.Mutex
		var requests atomic.Int32
		var freeAt time.Time
		n := startWithOwnGateway(t, func(w http.ResponseWriter, r *http.Request) {
			_, _ = io.Copy(io.Discard, r.Body)
			requests.Add(1)
			mu.Lock()
			wait := max(time.Until(freeAt), 0) + sendTime
			freeAt = time.Now().Add(wait)
			mu.Unlock()

			select {
			case <-time.After(wait):
				respondWithID(w, r)
			case <-r.Context().Done(): // the modem sends the SMS anyway
			}
		})

		var ids []string
		for i := range count {
			ids = append(ids, n.MustSubmit(smsSubmission("first", acceptance.PhoneNumber(i))))
		}
		time.Sleep(count*sendTime + time.Second)

		for _, id := range ids {
			if m := n.GetMessage(id); m.Status != "sent" {
				t.Fatalf("got %+v, want every message sent at the modem's pace", m)
			}
		}
		if got := requests.Load(); got != count {
			t.Errorf("the gateway got %d requests for %d messages", got, count)
		}
	})
}

func TestSecondUnexplainedResponseFailsMessageAndSendsItsFallback(t *testing.T) {
	testenv.SkipIfShort(t)
	for status, body := range map[int]string{http.StatusOK: "ERR: 301, No credit left", http.StatusSeeOther: ""} {
		t.Run(fmt.Sprint(status), func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				var requests atomic.Int32
				n := startWithOwnGateway(t, func(w http.ResponseWriter, _ *http.Request) {
					requests.Add(1)
					acceptance.RespondJSON(w, status, body)
				})
				id := n.MustSubmit(pairSubmission(0, 600))
				time.Sleep(20 * time.Second)

				first, fallback := getPair(t, n, id)
				if fmt.Sprint(first.Status) != "failed" || !first.MaybeSent || first.Error.Code != "outcome_unknown" {
					t.Errorf("got %+v, want it failed with maybe_sent and outcome_unknown", first)
				}
				if got := requests.Load(); got != 2 || fmt.Sprint(fallback.Status) != "sent" {
					t.Errorf("after %d requests, the fallback is %v; want 2 and sent", got, fallback.Status)
				}
			})
		})
	}
}

func TestMessagesWaitUnlessResponsesLookLikeSuccesses(t *testing.T) {
	testenv.SkipIfShort(t)
	const jsonType = "application/json"
	for name, c := range map[string]struct {
		status                  int
		contentType, body, want string
	}{
		"success without the ID": {http.StatusOK, jsonType + "; charset=utf-8", ` {"parts": [{"id": "ID"}]}`, "failed"},
		"the provider's error":   {http.StatusOK, jsonType, `{"error": "No credit left"}`, "sent"},
		"web page":               {http.StatusOK, "text/html", "<html>Back soon. Request ID</html>", "sent"},
		"text labeled as JSON":   {http.StatusOK, jsonType, "Back soon", "sent"},
		"a proxy's JSON":         {http.StatusOK, "text/plain", `{"back": "soon"}`, "sent"},
		"redirect":               {http.StatusFound, jsonType, `{}`, "sent"},
	} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				var isUnexplained atomic.Bool
				var lastID atomic.Int32
				n := startWithOwnGateway(t, func(w http.ResponseWriter, r *http.Request) {
					if !isUnexplained.Load() {
						respondWithID(w, r)
						return
					}
					w.Header().Set("Content-Type", c.contentType)
					w.WriteHeader(c.status)
					_, _ = io.WriteString(w, strings.ReplaceAll(c.body, "ID", fmt.Sprint(lastID.Add(1))))
				})
				n.MustSubmit(smsSubmission("first", acceptance.PhoneNumber(0)))
				time.Sleep(time.Second)

				isUnexplained.Store(true)
				var ids []string
				for i := range 3 {
					ids = append(ids, n.MustSubmit(smsSubmission("first", acceptance.PhoneNumber(i+1))))
				}
				time.Sleep(time.Minute)
				isUnexplained.Store(false)
				time.Sleep(2 * time.Minute)

				for _, id := range ids {
					if m := n.GetMessage(id); fmt.Sprint(m.Status) != c.want {
						t.Errorf("got %+v, want it %s", m, c.want)
					}
				}
			})
		})
	}
}
