package httpapi

import (
	"context"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// group has endpoints as a group of one has them.
type group struct{ *endpoint.State }

// newGroup has the endpoint ep_one of the usual account, and ep_other of another one.
func newGroup(t *testing.T) group {
	t.Helper()
	g := group{endpoint.NewState()}
	for name, owner := range map[string]string{"one": testAccount, "other": "other"} {
		_, err := result(g.State.Create(endpoint.Endpoint{CreatedAt: now(), ID: "ep_" + name, Account: owner,
			URL: "https://" + name + ".example/", EventTypes: []string{"invoice.*"}, Headers: map[string]string{"X-Key": "hush"},
			Secret: message.WebhookSecret{Secret: "whsec_first"}}, 1))
		if err != nil {
			t.Fatal(err)
		}
	}
	return g
}

func (g group) Get(id string) (*endpoint.Endpoint, bool) { return g.ByID[id], false }

func (g group) Create(_ context.Context, c endpoint.Endpoint) (*endpoint.Endpoint, error) {
	c.ID, c.CreatedAt = "ep_new", now()
	return result(g.State.Create(c, 3))
}

func (g group) Update(_ context.Context, c endpoint.Update) (*endpoint.Endpoint, error) {
	return result(g.State.Update(c))
}

func (g group) Delete(_ context.Context, c endpoint.Delete) error {
	_, err := result(g.State.Delete(c))
	return err
}

func (g group) SetDisabled(_ context.Context, c endpoint.SetDisabled) (*endpoint.Endpoint, error) {
	c.At = now()
	return result(g.State.SetDisabled(c))
}

func (g group) RotateSecret(_ context.Context, c endpoint.RotateSecret) (*endpoint.Endpoint, error) {
	c.Secret, c.At = "whsec_second", now()
	return result(g.State.RotateSecret(c))
}

func (g group) SendTestEvent(_ context.Context, e *endpoint.Endpoint, eventType string, body []byte) (AttemptView, error) {
	return AttemptView{Outcome: "temporary_failure", ChannelCode: "503", DurationMS: 7, Response: string(body),
		Error: &message.Failure{Code: "channel_unavailable", Category: "channel", Message: e.URL + " " + eventType}}, nil
}

func result(r endpoint.Result) (*endpoint.Endpoint, error) {
	if r.Err != nil {
		return nil, r.Err
	}
	return r.Endpoint, nil
}

func now() time.Time { return time.Date(2026, 11, 23, 13, 20, 0, 0, time.UTC) }

// TestEndpoints: an account does all with its own endpoint, and nothing with that of another. No
// answer but that of secret has one.
func TestEndpoints(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		doc := document(t)
		const first, times = `"url":"https://one.example/","host":"one.example"`, `"created_at":"2026-11-23T13:20:00.000Z",`
		for _, c := range []struct {
			method, path, sent string
			status             int
			body               string // a part of it
		}{
			{"GET", "", "", 200, `{"data":[{"id":"ep_one",` + first + `,"types":["invoice.*"],"headers":["X-Key"],"state":"healthy",` + times},
			{"POST", "", `{"url":"https://new.example/a?b=1"}`, 201, `"host":"new.example","types":["*"],"state":"healthy"`},
			{"POST", "", `{"url":"https://new.example/","types":[],"description":"x","headers":{"A":"b"},"secret":"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"}`,
				201, `"description":"x","types":[],"headers":["A"]`},
			{"POST", "", `{"url":"https://one.example/"}`, 422, "ep_one"},
			{"POST", "", `{"types":["*"]}`, 422, "#/url"},
			{"POST", "", `{"address":"https://new.example/"}`, 400, "#/address"},
			{"GET", "/ep_one", "", 200, first},
			{"PATCH", "/ep_one", `{"url":"https://two.example/","headers":{"X-Key":null}}`, 200, `"host":"two.example","types":["invoice.*"],"state"`},
			{"PATCH", "/ep_one", `{"secret":"x"}`, 400, "#/secret"},
			{"GET", "/ep_one/secret", "", 200, `{"secret":"whsec_first","rotated_at":`},
			{"POST", "/ep_one/secret/rotate", "", 200, `{"secret":"whsec_second","previous":"whsec_first",`},
			{"POST", "/ep_one/disable", "", 200, `"state":"disabled","disabled_at":"2026-11-23T13:20:00.000Z","reason":"account"`},
			{"POST", "/ep_one/enable", "", 200, `"state":"healthy"`},
			{"POST", "/ep_one/test", "", 200, `{"outcome":"temporary_failure","channel_code":"503","duration_ms":7,"error":`},
			{"POST", "/ep_one/test", `{"type":"invoice.paid"}`, 200, `https://one.example/ invoice.paid`},
			{"POST", "/ep_one/test", `{"type":"invoice *"}`, 422, "#/type"},
			{"DELETE", "/ep_one", "", 204, ""},
			{"GET", "/ep_other", "", 404, ""},
			{"PATCH", "/ep_other", `{}`, 404, ""},
			{"GET", "/ep_other/secret", "", 404, ""},
			{"POST", "/ep_other/secret/rotate", "", 404, ""},
			{"POST", "/ep_other/enable", "", 404, ""},
			{"POST", "/ep_other/disable", "", 404, ""},
			{"POST", "/ep_other/test", "", 404, ""},
			{"DELETE", "/ep_other", "", 404, ""},
		} {
			w := newWorld(t, func(cfg *Config) { cfg.Endpoints = newGroup(t) })
			r, rec := request(c.method, "/v1/endpoints"+c.path, c.sent), httptest.NewRecorder()
			r.Header.Set("Content-Type", "application/json")
			w.roundTrip(rec, r)
			what, got := c.method+" "+c.path+" "+c.sent, rec.Body.String()
			if rec.Code != c.status || !strings.Contains(got, c.body) {
				t.Errorf("%s: %d %s, want %d %s", what, rec.Code, got, c.status, c.body)
			}
			if strings.Contains(got, "hush") || strings.Contains(got, "whsec") && !strings.Contains(c.path, "secret") {
				t.Errorf("%s: the answer has a secret: %s", what, got)
			}
			checkExchange(t, doc, w.API, r, c.sent, rec)
		}
	})
}
