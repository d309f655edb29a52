package httpapi

import (
	"context"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
)

// fakeEndpoints is an EndpointService that applies commands directly to the state machine, like a
// single-node cluster.
type fakeEndpoints struct{ *endpoint.State }

// newFakeEndpoints returns a service with two endpoints: ep_one, which belongs to testAccount, and
// ep_other, which belongs to another account.
func newFakeEndpoints(t *testing.T) fakeEndpoints {
	t.Helper()
	s := fakeEndpoints{endpoint.NewState()}
	for name, owner := range map[string]string{"one": testAccount, "other": "other"} {
		_, err := unpackResult(s.State.Create(endpoint.Endpoint{CreatedAt: fixedNow(), ID: "ep_" + name, Account: owner,
			URL: secret.URL("https://" + name + ".example/"), EventTypes: []string{"invoice.*"},
			Headers: map[string]secret.Text{"X-Key": "hush"},
			Secret:  secret.Signing{Secret: "whsec_first"}}, 1))
		if err != nil {
			t.Fatal(err)
		}
	}
	return s
}

func (s fakeEndpoints) Get(id string) (*endpoint.Endpoint, bool) { return s.ByID.Get(id), false }

func (fakeEndpoints) UsesSecretText() bool { return false }

func (s fakeEndpoints) Apply(_ context.Context, c endpoint.Change) (endpoint.Result, error) {
	switch {
	case c.Create != nil:
		c.Create.ID, c.Create.CreatedAt = "ep_new", fixedNow()
	case c.SetDisabled != nil:
		c.SetDisabled.At = fixedNow()
	case c.RotateSecret != nil:
		c.RotateSecret.Secret, c.RotateSecret.At = "whsec_second", fixedNow()
	}
	r := s.State.Apply(c, 3)
	_, err := unpackResult(r)
	return r, err
}

func unpackResult(r endpoint.Result) (*endpoint.Endpoint, error) {
	if r.Err != nil {
		return nil, r.Err
	}
	return r.Endpoint, nil
}

func fixedNow() time.Time { return time.Date(2026, 11, 23, 13, 20, 0, 0, time.UTC) }

// An account can manage its own webhook endpoints through every /v1/endpoints route. No route gives
// it access to another account's endpoints. The values of an endpoint's custom headers are never
// returned. The signing secret is returned only by the routes that manage that secret.
func TestAccountManagesOnlyItsOwnEndpoints(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		doc := openAPIDoc(t)
		const urlFields, createdAtField = `"url":"https://one.example/","host":"one.example"`,
			`"created_at":"2026-11-23T13:20:00.000Z",`
		for _, c := range []struct {
			method, path, requestBody string
			status                    int
			body                      string // expected substring of the response
		}{
			{"GET", "", "", 200, `{"data":[{"id":"ep_one",` + urlFields +
				`,"types":["invoice.*"],"headers":["X-Key"],"headers_locked":true,"state":"healthy",` + createdAtField},
			{"POST", "", `{"url":"https://new.example/a?b=1"}`, 201,
				`"host":"new.example","types":["*"],"state":"healthy"`},
			{"POST", "",
				`{"url":"https://new.example/","types":[],"description":"x","headers":{"A":"b"},` +
					`"secret":"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"}`,
				201, `"description":"x","types":[],"headers":["A"]`},
			{"POST", "", `{"url":"https://one.example/"}`, 422, "ep_one"},
			{"POST", "", `{"types":["*"]}`, 422, "#/url"},
			{"POST", "", `{"address":"https://new.example/"}`, 400, "#/address"},
			{"GET", "/ep_one", "", 200, urlFields},
			{"PATCH", "/ep_one", `{"url":"https://two.example/","headers":{"X-Key":null}}`, 200,
				`"host":"two.example","types":["invoice.*"],"state"`},
			{"PATCH", "/ep_one", `{"secret":"x"}`, 400, "#/secret"},
			{"GET", "/ep_one/secret", "", 200, `{"secret":"whsec_first","rotated_at":`},
			{"POST", "/ep_one/secret/rotate", "", 200, `{"secret":"whsec_second","previous":"whsec_first",`},
			{"POST", "/ep_one/disable", "", 200,
				`"state":"disabled","disabled_at":"2026-11-23T13:20:00.000Z","reason":"account"`},
			{"POST", "/ep_one/enable", "", 200, `"state":"healthy"`},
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
			f := newFixture(t, func(cfg *Config) { cfg.Endpoints = newFakeEndpoints(t) })
			r, rec := newRequest(c.method, "/v1/endpoints"+c.path, c.requestBody), httptest.NewRecorder()
			r.Header.Set("Content-Type", "application/json")
			f.roundTrip(rec, r)
			label, got := c.method+" "+c.path+" "+c.requestBody, rec.Body.String()
			if rec.Code != c.status || !strings.Contains(got, c.body) {
				t.Errorf("%s: %d %s, want %d %s", label, rec.Code, got, c.status, c.body)
			}
			if strings.Contains(got, "hush") || strings.Contains(got, "whsec") && !strings.Contains(c.path, "secret") {
				t.Errorf("%s: the response leaks a secret: %s", label, got)
			}
			checkMatchesOpenAPI(t, doc, f.API, r, c.requestBody, rec)
		}
	})
}
