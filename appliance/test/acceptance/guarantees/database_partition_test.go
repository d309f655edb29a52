package guarantees

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
)

// TestNodeCutOffFromDatabaseIsUnreadyButStillServes silently partitions one of three nodes from the
// database, and expects the following:
//
//   - Messages that the partitioned node accepts are forwarded through the other nodes and
//     delivered.
//   - The other nodes take over the partitioned node's pending messages.
//   - The partitioned node tells load balancers that it is not ready, but still serves clients
//     normally.
//   - If no node can reach the database, all nodes report that they are ready.
func TestNodeCutOffFromDatabaseIsUnreadyButStillServes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, webhooks := pgtest.StartPostgres(t), acceptance.NewFlakyServer(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, appliancetest.WithPostgres(pg.URL()),
			func(c *config.Config) {
				// This setting is also the timeout of a delivery attempt. Other nodes wait that long
				// for attempts to end before they take over a node's delivery queue, so a short timeout
				// speeds up the takeover.
				c.CircuitBreaker.Timeout = 5 * time.Second
			})
		partitionedNode, network := c.Nodes[3], sim.NetworkOf(t)
		partitionFromDatabase := func(n uint16) {
			// Wait until no COPY is in progress. pgx holds a mutex during a COPY. If the partition
			// interrupted a COPY, a goroutine waiting for that mutex would keep virtual time from
			// advancing.
			synctest.Wait()
			network.Partition(appliancetest.HostName(n), pg.Host())
		}
		sentAtByID := map[string]time.Time{}
		send := func(n *appliancetest.Node, header ...string) {
			t.Helper()
			body := fmt.Sprintf(`{"channel":"webhook","to":%q,"body":"b"}`, webhooks.URL)
			status, a := n.Submit(body, header...)
			if status/100 != 2 {
				t.Fatalf("submit: got %d %+v, want 2xx", status, a)
			}
			sentAtByID[a.ID] = time.Now()
		}
		waitForDeliveries := func(stageName string) {
			t.Helper()
			appliancetest.Eventually(t, time.Minute, "all messages are delivered "+stageName, func() bool {
				webhooks.Mu.Lock()
				defer webhooks.Mu.Unlock()
				for id := range sentAtByID {
					if webhooks.AcceptCountByID[id] == 0 {
						return false
					}
				}
				return true
			})
		}
		readyStatus := func(n *appliancetest.Node) int {
			status, _ := n.Request(http.MethodGet, "/readyz", "")
			return status
		}
		send(partitionedNode, "Prefer", "wait=30")
		waitForDeliveries("before the partition")
		// Wait until the deliveries are recorded. Otherwise the node that takes over the delivery
		// queue would send the messages again.
		for id := range sentAtByID {
			partitionedNode.WaitForStatus(id, "delivered")
		}
		sendAt := time.Now().Add(10 * time.Second).UTC().Format(time.RFC3339)
		status, scheduledResponse := partitionedNode.Submit(
			fmt.Sprintf(`{"channel":"webhook","to":%q,"body":"b","send_at":%q}`,
				webhooks.URL, sendAt), "Prefer", "wait=30")
		if status != http.StatusCreated {
			t.Fatalf("schedule a message: %d %+v", status, scheduledResponse)
		}

		partitionFromDatabase(3)
		appliancetest.Eventually(t, time.Minute, "the partitioned node reports unready", func() bool {
			send(partitionedNode)
			time.Sleep(250 * time.Millisecond)
			return readyStatus(partitionedNode) == http.StatusServiceUnavailable
		})
		sentAtByID[scheduledResponse.ID] = time.Now()
		waitForDeliveries("while the node is cut off")
		if a, b := readyStatus(c.Nodes[1]), readyStatus(c.Nodes[2]); a != http.StatusOK || b != http.StatusOK {
			t.Errorf("/readyz of the other nodes: got %d and %d, want 200", a, b)
		}
		for id := range sentAtByID {
			partitionedNode.WaitForStatus(id, "delivered")
		}
		_, list := partitionedNode.Request(http.MethodGet, "/v1/messages?limit=100", "")
		if strings.Count(list, `"id"`) < min(len(sentAtByID), 100) {
			t.Errorf("the node lists %s, want %d messages", list, len(sentAtByID))
		}
		status, a := partitionedNode.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=30")
		if status != http.StatusCreated || a.Status != "stored" {
			t.Errorf("Prefer: wait on the partitioned node: got %d %+v, want 201 stored", status, a)
		}

		partitionFromDatabase(1)
		partitionFromDatabase(2)
		appliancetest.Eventually(t, time.Minute, "all nodes are ready when none can reach the database", func() bool {
			return readyStatus(partitionedNode)+readyStatus(c.Nodes[1])+readyStatus(c.Nodes[2]) == 3*http.StatusOK
		})
		for _, n := range c.Nodes {
			send(n)
		}
		network.Heal()
		waitForDeliveries("after the partition")
		for id := range sentAtByID {
			partitionedNode.WaitForStatus(id, "delivered")
		}
		for _, n := range c.Nodes {
			// Wait until the node connects to the database directly. CheckNoMessagesMissing needs a
			// direct connection, because its queries are never forwarded through another node.
			appliancetest.Eventually(t, time.Minute, "the node itself reaches the database", func() bool {
				s, err := n.Admin.Status(t.Context())
				return err == nil && s.Store.Up && !s.Store.ForwardsViaPeers
			})
			appliancetest.WaitUntilDrained(t, n.Admin)
			appliancetest.CheckNoMessagesMissing(t, n.Admin)
		}
		webhooks.Mu.Lock()
		defer webhooks.Mu.Unlock()
		for id := range sentAtByID {
			if webhooks.AcceptCountByID[id] != 1 {
				t.Errorf("message %s was delivered %d times, want once", id, webhooks.AcceptCountByID[id])
			}
		}
	})
}
