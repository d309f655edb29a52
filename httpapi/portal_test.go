package httpapi

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

type fakePortal struct{}

func (fakePortal) ServeHTTP(http.ResponseWriter, *http.Request) {}
func (fakePortal) PublicURL() string                            { return "" }

func (fakePortal) EventTypes() []EventType {
	return []EventType{{Name: "a.b", Example: []byte(`{"total":12.50}`)}, {Name: "c"}}
}

// TestPortalRoutes checks the responses of the routes that the portal uses, and the restrictions on
// a portal key.
func TestPortalRoutes(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		const endpointID = "ep_abcdefghijklmnop"
		doc, endpoints := openAPIDoc(t), newFakeEndpoints(t)
		endpoints.State.Create(endpoint.Endpoint{
			CreatedAt: fixedNow(), ID: endpointID, Account: testAccount, URL: "https://a.example/",
		}, 2)
		f := newFixture(t, func(c *Config) {
			c.Endpoints, c.Messages.(*fakeMessageService).fakeMessageOperations = endpoints, &fakeMessageOperations{}
		})
		appendMessage := func(m message.Message) message.ID {
			m.Account, m.Channel = testAccount, message.ChannelWebhook
			r, _ := f.wal.Append(t.Context(), &m)
			return r.ID
		}
		event := appendMessage(message.Message{Type: "a.b", Body: "of the event"})
		deliveryID := appendMessage(message.Message{Type: "a.b", EventID: event, To: endpointID}).String()
		withMetadata := appendMessage(message.Message{
			To: endpointID, Body: "x", ClientRef: "hush", Metadata: []message.MetadataPair{{Key: "k", Value: "hush"}},
		}).String()
		scheme := "http"
		if usesTLS(t) {
			scheme = "https"
		}
		for _, c := range []struct {
			key, method, path, requestBody string
			status                         int
			body                           string // expected substring of the response
		}{
			{endpointsScopeAPIKey, "POST", "/v1/portal", "", 200,
				`{"url":"` + scheme + `://example.com/portal/#fb_link_acme","expires_at":`},
			{validAPIKey, "POST", "/v1/portal", `{"ttl_seconds":86400}`, 200, "fb_link_acme"},
			{validAPIKey, "POST", "/v1/portal", `{"ttl_seconds":86401}`, 422, "#/ttl_seconds"},
			{validAPIKey, "POST", "/v1/portal", `{"ttl_seconds":0}`, 422, "#/ttl_seconds"},
			{sendScopeAPIKey, "POST", "/v1/portal", "", 403, ""},
			{portalKey, "POST", "/v1/portal", "", 403, "portal link may not"},
			{portalKey, "GET", "/v1/event-types", "", 200, `[{"name":"a.b","example":{"total":12.50}},{"name":"c"}]`},
			{portalKey, "GET", "/v1/endpoints/" + endpointID + "/deliveries/" + deliveryID, "", 200,
				`"webhook_id":"` + event.String() + `","body":"of the event"`},
			{portalKey, "GET", "/v1/endpoints/" + endpointID + "/deliveries/" + withMetadata, "", 200, `"body":"x"`},
			{portalKey, "GET", "/v1/endpoints/" + endpointID + "/deliveries/" + event.String(), "", 404, ""},
			{portalKey, "GET", "/v1/endpoints/ep_one/deliveries/" + deliveryID, "", 404, ""},
			{portalKey, "GET", "/v1/messages?endpoint=" + endpointID, "", 200, withMetadata},
			{endpointsScopeAPIKey, "GET", "/v1/messages?endpoint=" + endpointID, "", 200, `"client_ref":"hush"`},
			{portalKey, "POST", "/v1/endpoints", `{"url":"https://b.example/","headers":{"A":"b"}}`, 201,
				`"headers":["A"]`},
			{portalKey, "POST", "/v1/endpoints", `{"url":"https://b.example/","secret":"whsec_x"}`, 403, "secret"},
			{portalKey, "PATCH", "/v1/endpoints/ep_one", `{"headers":{"X-Key":null}}`, 403, "headers"},
		} {
			r, rec := newRequest(c.method, c.path, c.requestBody, "Authorization", "Bearer "+c.key, "Content-Type",
				mediaTypeJSON), httptest.NewRecorder()
			f.roundTrip(rec, r)
			got := rec.Body.String()
			if rec.Code != c.status || !strings.Contains(got, c.body) ||
				c.key == portalKey && strings.Contains(got, "hush") {
				t.Errorf("%s %s %s with %s: %d %s, want %d %s",
					c.method, c.path, c.requestBody, c.key, rec.Code, got, c.status, c.body)
			}
			checkMatchesOpenAPI(t, doc, f.API, r, c.requestBody, rec)
		}
	})
}

// If a portal user sets an endpoint's URL, deliveries to that endpoint may connect only to public
// hosts. The restriction is lifted when the URL is changed with one of the account's regular API
// keys.
func TestURLSetByPortalUserMayReachOnlyPublicHosts(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		endpoints := newFakeEndpoints(t)
		f := newFixture(t, func(c *Config) { c.Endpoints = endpoints })
		for _, step := range []struct {
			key, method, id, requestBody string
			wantPublicOnly               bool
		}{
			{portalKey, "POST", "", `{"url":"https://a.example/"}`, true},
			{validAPIKey, "PATCH", "/ep_new", `{"url":"https://a.example/","description":"written back"}`, true},
			{validAPIKey, "PATCH", "/ep_new", `{"url":"https://b.example/"}`, false},
			{portalKey, "PATCH", "/ep_new", `{"description":"mine"}`, false},
			{portalKey, "PATCH", "/ep_new", `{"url":"https://b.example/?other"}`, true},
		} {
			rec := f.do(step.method, "/v1/endpoints"+step.id, step.requestBody, "Authorization", "Bearer "+step.key,
				"Content-Type", mediaTypeJSON)
			if rec.Code >= 300 || endpoints.ByID.Get("ep_new").PublicAddressesOnly != step.wantPublicOnly {
				t.Fatalf("%+v: %d %s, %+v", step, rec.Code, rec.Body, endpoints.ByID.Get("ep_new"))
			}
		}
	})
}

// The holder of a portal link is the account's customer, and may see less than the account.
func TestPortalLinkReachesNoMessagesToHiddenEndpoint(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		endpoints := newFakeEndpoints(t)
		f, _ := newLifecycleFixture(t, func(c *Config) { c.Endpoints = endpoints })

		for _, isHidden := range []bool{false, true} {
			to := endpoint.NewID()
			endpoints.State.Create(endpoint.Endpoint{CreatedAt: fixedNow(), ID: to, Account: testAccount,
				URL: secret.URL("https://a.example/" + to), HiddenFromPortal: isHidden}, 10)
			receipt, _ := f.wal.Append(t.Context(),
				&message.Message{Account: testAccount, Channel: message.ChannelWebhook, To: to, Body: "x"})
			id := receipt.ID.String()

			list := f.do("GET", "/v1/messages?endpoint="+to, "", "Authorization", "Bearer "+portalKey)
			if list.Code != http.StatusOK || strings.Contains(list.Body.String(), id) == isHidden {
				t.Errorf("list, hidden = %v: %d %s", isHidden, list.Code, list.Body)
			}

			resend := f.do("POST", "/v1/messages/"+id+"/resend", "", "Authorization", "Bearer "+portalKey)
			if (resend.Code == http.StatusNotFound) != isHidden {
				t.Errorf("resend, hidden = %v: %d %s", isHidden, resend.Code, resend.Body)
			}
		}
	})
}
