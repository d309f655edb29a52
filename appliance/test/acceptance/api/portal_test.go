package api

import (
	"crypto/tls"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/reload"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

// portalRoutes are the routes that a portal link's API key may call without restriction. GET
// /v1/messages is not listed, because the portal uses that route only with an endpoint filter.
var portalRoutes = []string{"GET /v1/event-types", "GET /v1/endpoints", "POST /v1/endpoints", "GET /v1/endpoints/{id}",
	"PATCH /v1/endpoints/{id}", "DELETE /v1/endpoints/{id}", "GET /v1/endpoints/{id}/secret",
	"POST /v1/endpoints/{id}/secret/rotate",
	"POST /v1/endpoints/{id}/enable", "POST /v1/endpoints/{id}/disable", "POST /v1/endpoints/{id}/test",
	"POST /v1/endpoints/{id}/resend", "GET /v1/endpoints/{id}/deliveries/{message}",
	"GET /v1/endpoints/{id}/health", "POST /v1/endpoints/{id}/retry"}

// TestPortalKeyIsRejectedOnOtherRoutes calls every route of the public and admin APIs with the API
// key of a portal link. A new route must reject that key or be added to portalRoutes.
//
// Routes that take a message ID are called with the ID of an archive message. The message belongs
// to the portal link's account, but was not sent to a webhook endpoint.
func TestPortalKeyIsRejectedOnOtherRoutes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		id := n.MustSubmit(map[string]any{"channel": "archive", "body": "private"})
		n.WaitForStatus(id, "stored")
		_, header := acceptance.CreatePortalLink(t, n)
		link := credential{key: strings.TrimPrefix(header[1], "Bearer ")}
		for _, op := range acceptance.DocumentedRoutes(t, n) {
			status, text := callRoute(t, n, op, link, id)
			usedByPortal := slices.Contains(portalRoutes, op.Method+" "+op.Path)
			if op.Scope != "" && usedByPortal == (status == http.StatusForbidden) ||
				usedByPortal && status == http.StatusUnauthorized {
				t.Errorf("%s %s, used by the portal: %v: got %d %s", op.Method, op.Path, usedByPortal, status, text)
			}
		}
		for name, value := range map[string]string{"Forebay-Account": "acme", "Forebay-Plan": "enterprise"} {
			if status, text := n.Request(http.MethodGet, "/v1/endpoints", "",
				append(header, name, value)...); status != http.StatusForbidden {
				t.Errorf("with %s: got %d %s", name, status, text)
			}
		}

		_, err := admin.Call[cluster.CreateTokenResponse](t.Context(), n.Admin.Client, "POST /tokens",
			account.Operator{Name: "a", Role: admin.RoleAdmin})
		must(t, "create a token, without which all admin requests are rejected", err)
		opsPortNode := &appliancetest.Node{URL: n.OpsURL + "/admin/v1", Client: n.Client}
		for _, operation := range slices.DeleteFunc(appliance.Operations(), admin.Operation.IsCallableOnlyByNodes) {
			method, path, _ := strings.Cut(operation.Route, " ")
			op := acceptance.Route{Method: method, Path: regexp.MustCompile(`[:*]\w+`).ReplaceAllString(path, "acme")}
			if status, text := callRoute(t, opsPortNode, op, link, ""); status != http.StatusUnauthorized {
				t.Errorf("%s /admin/v1%s: got %d %s", method, path, status, text)
			}
		}
	})
}

// A portal link works on the other nodes while the node that created the link is down. The link
// also works on the creating node after that node has restarted.
func TestPortalLinkWorksOnEveryNode(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		_, header := acceptance.CreatePortalLink(t, c.Nodes[1])
		awaitLinkWorks := func(node uint16) {
			appliancetest.Eventually(t, time.Minute, "the link works", func() bool {
				status, _ := c.Nodes[node].Request(http.MethodGet, "/v1/endpoints", "", header...)
				return status == http.StatusOK
			})
		}
		c.Stop(1)
		awaitLinkWorks(2)
		awaitLinkWorks(3)
		c.Start(1)
		awaitLinkWorks(1)
	})
}

// Even if the account itself may send webhooks to private addresses, a portal user must not be able
// to reach such an address. The test tries an IP address, a host name, and resending an event.
func TestPortalUserReachesOnlyPublicHosts(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		var connections atomic.Int32
		internalServer := sim.NewUnstartedServer(t, http.NotFoundHandler())
		internalServer.TLS = &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			connections.Add(1)
			return nil, net.ErrClosed
		}}
		internalServer.StartTLS()
		_, link := acceptance.CreatePortalLink(t, n)
		request := func(method, path, body string, want int, wantText string) (text string) {
			t.Helper()
			status, text := n.Request(method, path, body, link...)
			if status != want || !strings.Contains(text, wantText) {
				t.Fatalf("%s %s %s: got %d %s, want %d with %q", method, path, body, status, text, want, wantText)
			}
			return text
		}
		localhostURL := strings.Replace(internalServer.URL, "127.0.0.1", "localhost", 1)
		id, _ := n.AddEndpoint(localhostURL)
		for endpointURL, wantErrorText := range map[string]string{
			internalServer.URL: "public host", "http://example.org/": "https",
		} {
			request("POST", "/v1/endpoints", `{"url":"`+endpointURL+`"}`, 422, wantErrorText)
			request("PATCH", "/v1/endpoints/"+id, `{"url":"`+endpointURL+`"}`, 422, wantErrorText)
		}
		request("PATCH", "/v1/endpoints/"+id, `{"url":"`+localhostURL+`/other"}`, 200, "")
		request("POST", "/v1/endpoints/"+id+"/test", "", 200, "public host")
		messageID := n.MustSubmit(map[string]any{"channel": "webhook", "to": id, "type": "a", "body": "x"})
		appliancetest.Eventually(t, time.Minute, "an attempt has failed", func() bool {
			return strings.Contains(request("GET", "/v1/messages?endpoint="+id, "", 200, ""), "invalid_recipient")
		})
		request("POST", "/v1/endpoints/"+id+"/disable", "", 200, "")
		n.WaitForStatus(messageID, "failed")
		request("POST", "/v1/messages/"+messageID+"/resend", `{"endpoint":"`+internalServer.URL+`"}`, 403, "#/endpoint")
		acceptance.APICaller{T: t, Node: n}.Expect(422, "POST /v1/messages/"+messageID+"/resend",
			`{"endpoint":"`+internalServer.URL+`"}`)
		if got := connections.Load(); got > 0 {
			t.Errorf("the internal service got %d connections, want 0", got)
		}
		appliancetest.MustCallEndpointsAPI[any](n, "PATCH", "/"+id, map[string]any{"url": localhostURL})
		request("POST", "/v1/endpoints/"+id+"/enable", "", 200, "")
		request("POST", "/v1/endpoints/"+id+"/test", "", 200, "")
		if connections.Load() == 0 {
			t.Error("control: the platform cannot reach the internal service either")
		}
	})
}

// A reload applies valid portal settings immediately and rejects invalid ones.
func TestPortalSettingsApplyOnReload(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n, f := appliancetest.StartWithoutFileWatch(t, "")
		checkContains := func(path string, want ...string) {
			t.Helper()
			resp, err := n.Client.Head(n.URL + path)
			must(t, path, err)
			resp.Body.Close()
			_, text := n.Request(http.MethodGet, path, "")
			for _, part := range want {
				if got := resp.Header.Get("Content-Security-Policy") + text; !strings.Contains(got, part) {
					t.Errorf("%s lacks %s: %.500s", path, part, got)
				}
			}
		}
		checkContains("/portal/", "frame-ancestors 'none';", `<span id="platform"></span>`)
		checkContains("/portal/logo", "not found")
		checkContains("/portal/assets/static/admin.js", "not found")
		checkContains("/v1/event-types", `{"data":[]}`)
		logo := filepath.Join(t.TempDir(), "logo.svg")
		must(t, "write the logo", os.WriteFile(logo, []byte("<svg/>"), 0o600))
		f.Write(`
http: {public_url: "https://hooks.example.org/below/"}
portal:
  name: Tom & <Jerry>
  color: "#ffd60a"
  logo_file: ` + logo + `
  frame_ancestors: ["https://app.example.org", "*.example.net"]
  event_types:
    - {name: invoice.paid, description: Paid., example: {total: 12.50, id: "47", at: 2026-11-23, lines: [true, null, "ä\n"]}}
    - {name: ping, example: '{"as": "text"}'}
    - name: bare
`)
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied {
			t.Fatalf("reload: %+v", r)
		}
		checkContains("/portal/", "frame-ancestors https://app.example.org *.example.net;", "Tom &amp; &lt;Jerry&gt;",
			`<img src="logo"`)
		checkContains("/portal/theme.css", "--brand: #ffd60a; --brand-text: #000000")
		checkContains("/portal/logo", "<svg/>", "sandbox")
		checkContains("/v1/event-types",
			`"example":{"total":12.50,"id":"47","at":"2026-11-23","lines":[true,null,"ä\n"]}}`,
			`{"as":"text"}},{"name":"bare"}]`)
		if link, _ := acceptance.CreatePortalLink(t, n); !strings.HasPrefix(link.URL,
			"https://hooks.example.org/below/portal/#fb_link_") {
			t.Errorf("the link is %s", link.URL)
		}
		for _, invalidSetting := range []string{`color: red`, `logo_file: /nowhere/logo.png`, `logo_file: /etc/passwd`,
			`frame_ancestors: ["a; script-src *"]`,
			`event_types: [{name: "a b"}]`, `event_types: [{name: a}, {name: a}]`, `event_types: [{nane: a}]`,
			`event_types: [a]`,
			`event_types: [{name: a, example: text}]`, `event_types: [{name: a, example: &x [*x]}]`} {
			f.Write("portal: {" + invalidSetting + "}\n")
			if r := n.ReloadConfig(); r.Outcome != reload.OutcomeRejected {
				t.Errorf("%s: %+v", invalidSetting, r)
			}
		}
	})
}
