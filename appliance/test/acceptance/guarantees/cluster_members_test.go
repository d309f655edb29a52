package guarantees

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// TestNodeDrainsWithoutQuorum starts a node that never sees a leader. The node must report which
// other nodes it is waiting for. It must still shut down when an operator requests a drain.
func TestNodeDrainsWithoutQuorum(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.NewCluster(t, 3).StartWithoutWaiting(1)
		const wantReason = "the cluster is bootstrapped once all nodes in cluster.peers are reachable: node 2 is " +
			"unreachable, node 3 is unreachable"
		appliancetest.Eventually(t, time.Minute, "the node reports which nodes it is waiting for", func() bool {
			s, err := n.Admin.Cluster(t.Context())
			return err == nil && s.WaitingFor == wantReason
		})
		r, err := n.Client.Get(n.OpsURL + "/readyz")
		must(t, "get /readyz", err)
		defer r.Body.Close()
		if text, err := io.ReadAll(r.Body); err != nil || r.StatusCode != http.StatusServiceUnavailable ||
			!strings.Contains(string(text), wantReason) {
			t.Errorf("/readyz: got %d %s, %v; want 503 and the unreachable nodes", r.StatusCode, text, err)
		}
		must(t, "drain", n.Admin.Drain(t.Context()))
		appliancetest.Eventually(t, time.Minute, "the node has stopped", func() bool {
			r, err := n.Client.Get(n.OpsURL + "/healthz")
			if err == nil {
				r.Body.Close()
			}
			return err != nil
		})
	})
}
