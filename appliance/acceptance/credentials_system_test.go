//go:build system

package acceptance

import (
	"net/http"
	"testing"

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
	"forebay/sink/sinktest/freeport"
)

// TestStatusPageBehindAProxy: a proxy on the appliance's machine opens the page to nobody, as the manual configures nginx and
// without its header, whatever name a client calls.
func TestStatusPageBehindAProxy(t *testing.T) {
	t.Parallel()
	n := appliancetest.Start(t)
	made, err := admin.Call[cluster.CreateTokenResponse](t.Context(), n.Admin.Client, "POST /tokens", account.Operator{Name: "a", Role: admin.RoleViewer})
	must(t, "create a token", err)
	for _, leaves := range []string{"", "proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;"} {
		address := freeport.Address(t)
		shown := shownFile(t, "monitoring.md", "nginx", "listen 80", "listen "+address, "127.0.0.1:9090", n.OpsAddr().String(), leaves+"\n", "\n")
		url := startProxy(t, address, nginxConfig(t.TempDir(), shown), "nginx", "-c")
		for _, host := range []string{"status.example.org", "localhost", "127.0.0.1:9090"} {
			for token, want := range map[string]int{"": http.StatusUnauthorized, "Bearer " + made.Secret: http.StatusOK} {
				if got := get(t, url+"/status.json", http.Header{"Host": {host}, "Authorization": {token}}); got != want {
					t.Errorf("%q, with a token %v, without %q: got %d, want %d", host, token != "", leaves, got, want)
				}
			}
		}
	}
}
