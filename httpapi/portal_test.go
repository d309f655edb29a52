package httpapi

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

func testPortal() PortalConfig {
	return PortalConfig{Page: http.NotFoundHandler(), PublicURL: func() string { return "" },
		EventTypes: func() []EventType {
			return []EventType{{Name: "a.b", Example: []byte(`{"total":12.50}`)}, {Name: "c"}}
		}}
}

// TestPortal: what the routes answer that are there for the page, and what its key may not do on those that it uses.
func TestPortal(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		const ours = "ep_abcdefghijklmnop"
		doc, g := document(t), newGroup(t)
		g.State.Create(endpoint.Endpoint{CreatedAt: now(), ID: ours, Account: testAccount, URL: "https://a.example/"}, 2)
		w := newWorld(t, func(c *Config) { c.Endpoints, c.Messages.(*memoryMessages).memoryLife = g, &memoryLife{} })
		accept := func(m message.Message) message.ID {
			m.Account, m.Channel = testAccount, message.ChannelWebhook
			r, _ := w.log.Append(t.Context(), &m)
			return r.ID
		}
		event := accept(message.Message{Type: "a.b", Body: "of the event"})
		delivery := accept(message.Message{Type: "a.b", EventID: event, To: ours}).String()
		noted := accept(message.Message{To: ours, Body: "x", ClientRef: "hush", Metadata: []message.MetadataPair{{Key: "k", Value: "hush"}}}).String()
		for _, c := range []struct {
			key, method, path, sent string
			status                  int
			body                    string // a part of it
		}{
			{endpointsKey, "POST", "/v1/portal", "", 200, `{"url":"http://example.com/portal/#fb_link_acme","expires_at":`},
			{goodKey, "POST", "/v1/portal", `{"ttl_seconds":86400}`, 200, "fb_link_acme"},
			{goodKey, "POST", "/v1/portal", `{"ttl_seconds":86401}`, 422, "#/ttl_seconds"},
			{goodKey, "POST", "/v1/portal", `{"ttl_seconds":0}`, 422, "#/ttl_seconds"},
			{sendKey, "POST", "/v1/portal", "", 403, ""},
			{linkKey, "POST", "/v1/portal", "", 403, "another link"},
			{linkKey, "GET", "/v1/event-types", "", 200, `[{"name":"a.b","example":{"total":12.50}},{"name":"c"}]`},
			{linkKey, "POST", "/v1/endpoints/ep_one/test", `{"type":"a.b"}`, 200, `"response":"{\"total\":12.50}"`},
			{linkKey, "GET", "/v1/endpoints/" + ours + "/deliveries/" + delivery, "", 200, `"webhook_id":"` + event.String() + `","body":"of the event"`},
			{linkKey, "GET", "/v1/endpoints/" + ours + "/deliveries/" + noted, "", 200, `"body":"x"`},
			{linkKey, "GET", "/v1/endpoints/" + ours + "/deliveries/" + event.String(), "", 404, ""},
			{linkKey, "GET", "/v1/endpoints/ep_one/deliveries/" + delivery, "", 404, ""},
			{linkKey, "GET", "/v1/messages?endpoint=" + ours, "", 200, noted},
			{endpointsKey, "GET", "/v1/messages?endpoint=" + ours, "", 200, `"client_ref":"hush"`},
			{linkKey, "POST", "/v1/endpoints", `{"url":"https://b.example/","headers":{"A":"b"}}`, 403, "headers"},
			{linkKey, "POST", "/v1/endpoints", `{"url":"https://b.example/","secret":"whsec_x"}`, 403, "secret"},
			{linkKey, "PATCH", "/v1/endpoints/ep_one", `{"headers":{"X-Key":null}}`, 403, "headers"},
		} {
			r, rec := request(c.method, c.path, c.sent, "Authorization", "Bearer "+c.key, "Content-Type", mediaTypeJSON), httptest.NewRecorder()
			w.roundTrip(rec, r)
			got := rec.Body.String()
			if rec.Code != c.status || !strings.Contains(got, c.body) || c.key == linkKey && strings.Contains(got, "hush") {
				t.Errorf("%s %s %s with %s: %d %s, want %d %s", c.method, c.path, c.sent, c.key, rec.Code, got, c.status, c.body)
			}
			checkExchange(t, doc, w.API, r, c.sent, rec)
		}
	})
}

// TestWhoSetsAnAddress: an address is for public hosts only from when a link sets it until the platform sets another one.
func TestWhoSetsAnAddress(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		g := newGroup(t)
		w := newWorld(t, func(c *Config) { c.Endpoints = g })
		for _, step := range []struct {
			key, method, id, sent string
			want                  bool
		}{
			{linkKey, "POST", "", `{"url":"https://a.example/"}`, true},
			{goodKey, "PATCH", "/ep_new", `{"url":"https://a.example/","description":"written back"}`, true},
			{goodKey, "PATCH", "/ep_new", `{"url":"https://b.example/"}`, false},
			{linkKey, "PATCH", "/ep_new", `{"description":"mine"}`, false},
			{linkKey, "PATCH", "/ep_new", `{"url":"https://b.example/?other"}`, true},
		} {
			rec := w.do(step.method, "/v1/endpoints"+step.id, step.sent, "Authorization", "Bearer "+step.key, "Content-Type", mediaTypeJSON)
			if rec.Code >= 300 || g.ByID["ep_new"].PublicOnly != step.want {
				t.Fatalf("%+v: %d %s, %+v", step, rec.Code, rec.Body, g.ByID["ep_new"])
			}
		}
	})
}
