//go:build system

package channels

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/go-json-experiment/json"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/proxytest"
	"forebay/wal/message"
)

// TestLoadBalancersKeepAnAccountOnOneNode runs HAProxy and nginx with the manual's configuration
// for ordered endpoints. The accounts must still be spread over the nodes.
func TestLoadBalancersKeepAnAccountOnOneNode(t *testing.T) {
	t.Parallel()
	c := appliancetest.StartCluster(t, 3)
	ordinaryKeys := map[string]string{}
	for i := range 24 {
		account := fmt.Sprint("customer-", i)
		ordinaryKeys[account] = appliancetest.EnsureAccount(t, c.Nodes[1].Admin, account, "premium")
	}
	platformKey, err := c.Nodes[1].Admin.CreateKey(t.Context(), "",
		cluster.CreateKeyRequest{IsPlatformKey: true})
	must(t, "create a platform key", err)
	for _, n := range c.Nodes {
		acceptance.AwaitRaftCatchUp(t, n)
	}
	var nodes []proxytest.Node
	for _, n := range c.Nodes {
		nodes = append(nodes, proxytest.Node{URL: n.URL, OpsURL: n.OpsURL})
	}
	for proxy, url := range map[string]string{
		"HAProxy": proxytest.OrderedHAProxy(t).Start(t, nodes...).URL,
		"nginx":   proxytest.OrderedNginx(t).Start(t, nodes...).URL,
	} {
		for _, keyKind := range []string{"ordinary", "platform"} {
			accountsByNode := map[uint16]int{}
			for account, key := range ordinaryKeys {
				header := http.Header{"Content-Type": {"application/json"}}
				if keyKind == "platform" {
					key = platformKey.Secret
					header.Set("Forebay-Account", account)
				}
				header.Set("Authorization", "Bearer "+key)
				node := findAcceptingNode(t, url, header)
				accountsByNode[node]++
				for range 4 {
					if findAcceptingNode(t, url, header) != node {
						t.Fatalf("%s, %s key: %s changed nodes", proxy, keyKind, account)
					}
				}
			}
			if len(accountsByNode) < 2 {
				t.Errorf("%s, %s key: all accounts are on the same node", proxy, keyKind)
			}
		}
	}
}

// findAcceptingNode submits a message on a new connection, and returns the node that accepted it.
func findAcceptingNode(t *testing.T, url string, header http.Header) uint16 {
	t.Helper()
	body := strings.NewReader(`{"channel":"archive","body":"x"}`)
	req, err := http.NewRequestWithContext(t.Context(), "POST", url+"/v1/messages", body)
	must(t, "build the request", err)
	req.Header, req.Close = header, true
	resp, err := http.DefaultClient.Do(req)
	must(t, "submit", err)
	defer resp.Body.Close()
	var accepted struct {
		ID message.ID `json:"id"`
	}
	if err := json.UnmarshalRead(resp.Body, &accepted); err != nil || accepted.ID.IsZero() {
		t.Fatalf("submit: %s, %v", resp.Status, err)
	}
	return accepted.ID.Node()
}
