package acceptance

import (
	"crypto/tls"
	"encoding/json"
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
	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/reload"
	"forebay/appliance/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

// linkOf asks for a link to the page for customers, and returns the header with its key.
func linkOf(t *testing.T, n *appliancetest.Node) (link httpapi.PortalLink, header []string) {
	t.Helper()
	status, text := n.Request(http.MethodPost, "/v1/portal", "")
	if status != http.StatusOK {
		t.Fatalf("ask for a link: %d %s", status, text)
	}
	must(t, "read the link", json.Unmarshal([]byte(text), &link))
	_, key, _ := strings.Cut(link.URL, "#")
	return link, []string{"Authorization", "Bearer " + key}
}

// onThePage are the routes that the page uses. GET /v1/messages only with an endpoint.
var onThePage = []string{"GET /v1/event-types", "GET /v1/endpoints", "POST /v1/endpoints", "GET /v1/endpoints/{id}",
	"PATCH /v1/endpoints/{id}", "DELETE /v1/endpoints/{id}", "GET /v1/endpoints/{id}/secret", "POST /v1/endpoints/{id}/secret/rotate",
	"POST /v1/endpoints/{id}/enable", "POST /v1/endpoints/{id}/disable", "POST /v1/endpoints/{id}/test",
	"POST /v1/endpoints/{id}/resend", "GET /v1/endpoints/{id}/deliveries/{message}"}

// TestLinkIsRefusedEverywhereElse calls every route of both descriptions with the key of a link. A new route must refuse it, or
// be added to onThePage. The message that it asks about is of its own account, but was sent to no endpoint.
func TestLinkIsRefusedEverywhereElse(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		id := n.MustSubmit(map[string]any{"channel": "archive", "body": "private"})
		n.WaitForStatus(id, "stored")
		_, header := linkOf(t, n)
		link := credential{key: strings.TrimPrefix(header[1], "Bearer ")}
		for _, op := range described(t, n) {
			status, text := call(t, n, op, link, id)
			used := slices.Contains(onThePage, op.method+" "+op.path)
			if op.right != "" && used == (status == http.StatusForbidden) || used && status == http.StatusUnauthorized {
				t.Errorf("%s %s, which the page uses: %v: got %d %s", op.method, op.path, used, status, text)
			}
		}
		for name, value := range map[string]string{"Forebay-Account": "acme", "Forebay-Plan": "enterprise"} {
			if status, text := n.Request(http.MethodGet, "/v1/endpoints", "", append(header, name, value)...); status != http.StatusForbidden {
				t.Errorf("with %s: got %d %s", name, status, text)
			}
		}

		_, err := admin.Call[cluster.CreateTokenResponse](t.Context(), n.Admin.Client, "POST /tokens", account.Operator{Name: "a", Role: admin.RoleAdmin})
		must(t, "create a token, without which everybody is refused", err)
		ops := &appliancetest.Node{URL: n.OpsURL + "/admin/v1", Client: n.Client}
		for _, declared := range slices.DeleteFunc(appliance.Operations(), admin.Operation.IsNodeOnly) {
			method, path, _ := strings.Cut(declared.Route, " ")
			op := route{method: method, path: regexp.MustCompile(`[:*]\w+`).ReplaceAllString(path, "acme")}
			if status, text := call(t, ops, op, link, ""); status != http.StatusUnauthorized {
				t.Errorf("%s /admin/v1%s: got %d %s", method, path, status, text)
			}
		}
	})
}

// TestLinkOnEveryNode: it works on the other nodes without the one that has made it, and there after its restart.
func TestLinkOnEveryNode(t *testing.T) {
	simulate(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		_, header := linkOf(t, c.Nodes[1])
		works := func(node uint16) {
			appliancetest.Eventually(t, time.Minute, "the link works", func() bool {
				status, _ := c.Nodes[node].Request(http.MethodGet, "/v1/endpoints", "", header...)
				return status == http.StatusOK
			})
		}
		c.Stop(1)
		works(2)
		works(3)
		c.Start(1)
		works(1)
	})
}

// TestLinkReachesPublicHostsOnly: what the platform may call on its own machine, a customer may not: neither by its address, nor by
// a name, nor by sending an event again.
func TestLinkReachesPublicHostsOnly(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		var connections atomic.Int32
		inside := sim.NewUnstartedServer(t, http.NotFoundHandler())
		inside.TLS = &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			connections.Add(1)
			return nil, net.ErrClosed
		}}
		inside.StartTLS()
		_, link := linkOf(t, n)
		ask := func(method, path, body string, want int, says string) (text string) {
			t.Helper()
			status, text := n.Request(method, path, body, link...)
			if status != want || !strings.Contains(text, says) {
				t.Fatalf("%s %s %s: got %d %s, want %d with %q", method, path, body, status, text, want, says)
			}
			return text
		}
		named := strings.Replace(inside.URL, "127.0.0.1", "localhost", 1)
		id, _ := n.AddEndpoint(named)
		for address, rule := range map[string]string{inside.URL: "public host", "http://example.org/": "https"} {
			ask("POST", "/v1/endpoints", `{"url":"`+address+`"}`, 422, rule)
			ask("PATCH", "/v1/endpoints/"+id, `{"url":"`+address+`"}`, 422, rule)
		}
		ask("PATCH", "/v1/endpoints/"+id, `{"url":"`+named+`/other"}`, 200, "")
		ask("POST", "/v1/endpoints/"+id+"/test", "", 200, "public host")
		sent := n.MustSubmit(map[string]any{"channel": "webhook", "to": id, "type": "a", "body": "x"})
		appliancetest.Eventually(t, time.Minute, "an attempt has failed", func() bool {
			return strings.Contains(ask("GET", "/v1/messages?endpoint="+id, "", 200, ""), "invalid_recipient")
		})
		ask("POST", "/v1/endpoints/"+id+"/disable", "", 200, "")
		n.WaitForStatus(sent, "failed")
		ask("POST", "/v1/messages/"+sent+"/resend", `{"endpoint":"`+inside.URL+`"}`, 422, "#/endpoint")
		if got := connections.Load(); got > 0 {
			t.Errorf("the service inside was called %d times", got)
		}
		appliancetest.EndpointRequest[any](n, "PATCH", "/"+id, map[string]any{"url": named})
		ask("POST", "/v1/endpoints/"+id+"/test", "", 200, "")
		if connections.Load() == 0 {
			t.Error("the platform cannot call it either: nothing is proved")
		}
	})
}

// TestPortalIsThePlatforms: the settings are in force at once, and those that are wrong are refused.
func TestPortalIsThePlatforms(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n, f := appliancetest.StartWithoutFileWatch(t, "")
		has := func(path string, want ...string) {
			t.Helper()
			answer, err := n.Client.Head(n.URL + path)
			must(t, path, err)
			answer.Body.Close()
			_, text := n.Request(http.MethodGet, path, "")
			for _, part := range want {
				if got := answer.Header.Get("Content-Security-Policy") + text; !strings.Contains(got, part) {
					t.Errorf("%s lacks %s: %.500s", path, part, got)
				}
			}
		}
		has("/portal/", "frame-ancestors 'none';", `<span id="platform"></span>`)
		has("/portal/logo", "not found")
		has("/portal/assets/static/admin.js", "not found")
		has("/v1/event-types", `{"data":[]}`)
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
		has("/portal/", "frame-ancestors https://app.example.org *.example.net;", "Tom &amp; &lt;Jerry&gt;", `<img src="logo"`)
		has("/portal/theme.css", "--brand: #ffd60a; --brand-ink: #000000")
		has("/portal/logo", "<svg/>", "sandbox")
		has("/v1/event-types", `"example":{"total":12.50,"id":"47","at":"2026-11-23","lines":[true,null,"ä\n"]}}`, `{"as":"text"}},{"name":"bare"}]`)
		if link, _ := linkOf(t, n); !strings.HasPrefix(link.URL, "https://hooks.example.org/below/portal/#fb_link_") {
			t.Errorf("the link is %s", link.URL)
		}
		for _, wrong := range []string{`color: red`, `logo_file: /nowhere/logo.png`, `logo_file: /etc/passwd`, `frame_ancestors: ["a; script-src *"]`,
			`event_types: [{name: "a b"}]`, `event_types: [{name: a}, {name: a}]`, `event_types: [{nane: a}]`, `event_types: [a]`,
			`event_types: [{name: a, example: text}]`, `event_types: [{name: a, example: &x [*x]}]`} {
			f.Write("portal: {" + wrong + "}\n")
			if r := n.ReloadConfig(); r.Outcome != reload.OutcomeRejected {
				t.Errorf("%s: %+v", wrong, r)
			}
		}
	})
}
