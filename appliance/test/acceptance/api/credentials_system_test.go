//go:build system

package api

import (
	"fmt"
	"net/http"
	"testing"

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
		serverBlock := proxytest.ConfigFromManual(t, "monitoring.md", "nginx", "listen 80", "listen "+address,
			"127.0.0.1:8490", n.OpsAddr().String(), omitted+"\n", "\n")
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
