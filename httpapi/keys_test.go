package httpapi

import (
	"net/http"
	"strings"
	"testing"

	"forebay/raftstate/endpoint"
)

// TestPlatformKey: each request is that of the account which it names.
func TestPlatformKey(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t)
		for _, step := range []struct {
			what, account, plan string
			status              int
			says                string
		}{
			{"no account", "", "", 400, "Forebay-Account"},
			{"a new account without a plan", "user-1", "", 422, "Forebay-Plan"},
			{"no such plan", "user-1", "gold", 422, "basic, premium"},
			{"a new account", "user-1", "basic", 202, ""},
			{"again", "user-1", "", 202, ""},
			{"another plan", "user-1", "premium", 202, ""},
			{"another account", "user-2", "basic", 202, ""},
		} {
			before := len(w.log.all())
			rec := w.do("POST", "/v1/messages", hello, "Authorization", "Bearer "+platformKey, "Forebay-Account", step.account, "Forebay-Plan", step.plan)
			if rec.Code != step.status || !strings.Contains(rec.Body.String(), step.says) {
				t.Errorf("%s: got %d %s, want %d with %q", step.what, rec.Code, rec.Body, step.status, step.says)
			}
			if sent := w.log.all()[before:]; rec.Code == 202 && (len(sent) != 1 || sent[0].Account != step.account) {
				t.Errorf("%s: got %+v", step.what, sent)
			}
		}
		var lists []string
		for _, name := range []string{"user-1", "user-2", testAccount} {
			rec := w.do("GET", "/v1/messages", "", "Authorization", "Bearer "+platformKey, "Forebay-Account", name, "Forebay-Plan", "basic")
			lists = append(lists, strings.Repeat("x", strings.Count(rec.Body.String(), `"id"`)))
		}
		if got := strings.Join(lists, " "); got != "xxx x " {
			t.Errorf("the lists have %q", got)
		}
		if rec := w.do("POST", "/v1/messages", hello, "Forebay-Plan", "premium"); rec.Code != http.StatusForbidden {
			t.Errorf("a plan with an account's own key: got %d %s", rec.Code, rec.Body)
		}
	})
}

// TestRightsOfKeys: a key that is restricted does what it is for, and may ask for its limits and its successor.
func TestRightsOfKeys(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) { c.Endpoints = group{endpoint.NewState()} })
		id := strings.TrimPrefix(w.do("POST", "/v1/messages", hello).Header().Get("Location"), "/v1/messages/")
		for _, step := range []struct {
			method, path, body string
			send, read, ends   int
		}{
			{"POST", "/v1/messages", hello, 202, 403, 403},
			{"POST", "/v1/messages/" + id + "/cancel", "", 503, 403, 403}, // this world cannot cancel
			{"GET", "/v1/messages/" + id, "", 403, 200, 403},
			{"GET", "/v1/messages", "", 403, 200, 403},
			{"HEAD", "/v1/messages", "", 403, 200, 403},
			{"GET", "/v1/endpoints", "", 403, 403, 200},
			{"POST", "/v1/endpoints", "{", 403, 403, 400},
			{"GET", "/v1/endpoints/ep_x/secret", "", 403, 403, 404},
			{"DELETE", "/v1/suppressions/x", "", 503, 403, 403}, // nor does it have lists
			{"GET", "/v1/limits", "", 200, 200, 403},
			{"POST", "/v1/keys", "", 201, 201, 403},
		} {
			for key, want := range map[string]int{sendKey: step.send, readKey: step.read, endpointsKey: step.ends} {
				if rec := w.do(step.method, step.path, step.body, "Authorization", "Bearer "+key); rec.Code != want {
					t.Errorf("%s %s with %s: got %d %s, want %d", step.method, step.path, key, rec.Code, rec.Body, want)
				}
			}
		}
	})
}
