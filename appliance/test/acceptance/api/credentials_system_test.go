//go:build system

package api

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/proxytest"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

// TestStatusPageBehindProxyRequiresToken puts a reverse proxy on the same machine as the node. The
// proxy must not expose the status page to unauthenticated clients, whatever Host header they send.
// The test runs the nginx configuration from the manual, both with and without the directive that
// sets X-Forwarded-For.
func TestStatusPageBehindProxyRequiresToken(t *testing.T) {
	t.Parallel()
	n := appliancetest.Start(t)
	created, err := admin.Call[cluster.CreateTokenResponse](t.Context(), n.Admin.Client, "POST /tokens",
		account.Operator{Name: "a", Role: admin.RoleViewer})
	must(t, "create a token", err)
	for _, omitted := range []string{"", "proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;"} {
		address := freeport.Address(t)
		serverBlock := proxytest.ConfigFromManual(t, "monitoring.md", "nginx",
			"443 ssl", address, "ssl_certificate", "#", "127.0.0.1:8490", n.OpsAddr().String(), omitted+"\n", "\n")
		url := proxytest.StartNginx(t, address, serverBlock)
		for _, host := range []string{"status.example.org", "localhost", "127.0.0.1:8490"} {
			for token, want := range map[string]int{
				"": http.StatusUnauthorized, "Bearer " + created.Secret: http.StatusOK,
			} {
				if got := acceptance.GetStatusCode(t, url+"/status.json",
					http.Header{"Host": {host}, "Authorization": {token}}); got != want {
					t.Errorf("%q, with a token %v, without %q: got %d, want %d", host, token != "", omitted, got, want)
				}
			}
		}
	}
}

// No upload of this test ends, so a response shows that neither nginx nor the program behind it has
// waited for the body in order to keep it.
func TestStatusPageProxiesStoreNoUploadOfStranger(t *testing.T) {
	t.Parallel()
	n := appliancetest.Start(t)
	// oauth2-proxy 7.15 reads the whole form before it responds.
	oauth2Proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		w.WriteHeader(http.StatusUnauthorized)
	}))
	t.Cleanup(oauth2Proxy.Close)

	for _, page := range []string{"monitoring.md", "access.md#Single sign-on"} {
		address := freeport.Address(t)
		proxytest.StartNginx(t, address, proxytest.ConfigFromManual(t, page, "nginx",
			"443 ssl;", address+"; location = /readyz { return 200; }", "ssl_certificate", "#",
			"127.0.0.1:8490", n.OpsAddr().String(), "127.0.0.1:4180", oauth2Proxy.Listener.Addr().String()))

		for _, path := range []string{"/admin/v1/accounts", "/oauth2/start", "/oauth2/auth"} {
			for _, framing := range []string{"Content-Length: 900000\r\n\r\n", "Transfer-Encoding: chunked\r\n\r\nfffff\r\n"} {
				conn, err := net.Dial("tcp", address)
				must(t, "connect", err)
				defer conn.Close()
				must(t, "set a deadline", conn.SetDeadline(time.Now().Add(30*time.Second)))

				fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: x\r\n%sx", path, framing)
				resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
				if err != nil || resp.StatusCode/100 != 4 {
					t.Fatalf("%s, %s, %q: got %v, %v; want a rejection", page, path, framing, resp, err)
				}
			}
		}
	}
}

// TestStatusPageBehindDefaultHAProxyRequiresToken uses an HAProxy configuration without `option
// forwardfor`. Such a proxy speaks HTTP/1.1, adds no header and passes on the visitor's Host header,
// so the node cannot tell the visitor from a local user.
func TestStatusPageBehindDefaultHAProxyRequiresToken(t *testing.T) {
	t.Parallel()
	n, address := appliancetest.Start(t), freeport.Address(t)
	url := proxytest.StartHAProxy(t, address, fmt.Sprintf(`defaults
	mode http
	timeout connect 5s
	timeout client 50s
	timeout server 50s
listen status
	bind %s
	server node %s
`, address, n.OpsAddr()))
	// This is the remaining condition that security.md states.
	if got := acceptance.GetStatusCode(t, url+"/status.json",
		http.Header{"Host": {"localhost"}}); got != http.StatusOK {
		t.Errorf("before any token exists: got %d, want 200", got)
	}
	created, err := admin.Call[cluster.CreateTokenResponse](t.Context(), n.Admin.Client, "POST /tokens",
		account.Operator{Name: "a", Role: admin.RoleViewer})
	must(t, "create a token", err)
	for _, path := range []string{"/status.json", "/metrics", "/history.json", "/events"} {
		for _, host := range []string{"status.example.org", "localhost", "127.0.0.1:8490"} {
			for token, want := range map[string]int{
				"": http.StatusUnauthorized, "Bearer " + created.Secret: http.StatusOK,
			} {
				if got := acceptance.GetStatusCode(t, url+path,
					http.Header{"Host": {host}, "Authorization": {token}}); got != want {
					t.Errorf("%s at %q, with a token %v: got %d, want %d", path, host, token != "", got, want)
				}
			}
		}
	}
}
