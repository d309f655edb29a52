package simulation

import (
	"net/http"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/failover"
)

// TestIsolatedNodeLearnsOfStopsBeforeItSends cancels a message that only an isolated node has. That
// node then gets the database back two seconds before the other nodes.
func TestIsolatedNodeLearnsOfStopsBeforeItSends(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := startCluster(t, 1, defaultReplicas(t))
		n, others := c.Followers()[0], []uint16{c.Followers()[1], c.WaitForLeader()}
		target := func(node uint16) appliancetest.APITarget { return c.target(sim.Client(t), withinLimitAccount, node) }
		submit := func(reference string) string {
			fields := map[string]any{
				"channel": "webhook", "to": c.receiver.healthyURL, "body": "b", "client_ref": reference,
			}
			return target(n).Send("", fields, nil).ID
		}

		c.network.Isolate(appliancetest.HostName(n))
		time.Sleep(failover.Target)
		canceled, wanted := submit("canceled"), submit("wanted")
		time.Sleep(time.Second)
		response := target(others[0]).Send("/cancel?client_ref=canceled", nil, nil)
		if response.StatusCode != http.StatusAccepted {
			t.Fatalf("cancel: got %d, want 202", response.StatusCode)
		}

		c.network.Heal()
		for _, other := range others {
			c.network.Partition(appliancetest.HostName(n), appliancetest.HostName(other))
		}
		time.Sleep(2 * time.Second)
		c.network.Heal()
		time.Sleep(failover.Target)

		arrivals := c.recorder.finalHistory().deliveryTimesByID
		if len(arrivals[canceled]) != 0 || len(arrivals[wanted]) != 1 {
			t.Errorf("the canceled message arrived at %v and the other at %v, want only the other",
				arrivals[canceled], arrivals[wanted])
		}
	})
}
