package acceptance

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
)

// TestDrainWithoutQuorum: a node that has never seen a leader since its start says for
// whom it waits, and can be told to stop.
func TestDrainWithoutQuorum(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.NewCluster(t, 3).Launch(1)
		const waits = "a group is founded when all nodes in cluster.peers are there: node 2 does not answer, node 3 does not answer"
		appliancetest.Eventually(t, time.Minute, "the node says for whom it waits", func() bool {
			s, err := n.Admin.Cluster(t.Context())
			return err == nil && s.WaitingFor == waits
		})
		r, err := n.Client.Get(n.OpsURL + "/readyz")
		must(t, "ask whether it is ready", err)
		defer r.Body.Close()
		if text, err := io.ReadAll(r.Body); err != nil || r.StatusCode != http.StatusServiceUnavailable || !strings.Contains(string(text), waits) {
			t.Errorf("ready: got %d %s, %v, want 503 and for whom it waits", r.StatusCode, text, err)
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
