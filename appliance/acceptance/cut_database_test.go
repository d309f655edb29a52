package acceptance

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/testenv/sim"
	"forebay/sink/sinktest"
)

// TestNodeCutOffFromTheDatabase: one of three nodes can't reach the database any more, and the
// network says nothing. What it accepts arrives all the same, by way of the others, and what it had
// still to send, they send. Load balancers hear of it, and whoever comes to it gets the same
// answers as elsewhere. When no node has the database, all take clients.
func TestNodeCutOffFromTheDatabase(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg, hooks := sinktest.StartPostgres(t), newMoody(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) {
			c.CircuitBreaker.Timeout = 5 * time.Second // others wait for it before they take over
		})
		cut, network := c.Nodes[3], sim.NetworkOf(t)
		silence := func(n uint16) {
			synctest.Wait() // pgx holds a mutex during a COPY, so a partition in the middle of one would stop the clock
			network.Partition(appliancetest.HostName(n), pg.Host())
		}
		sent := map[string]time.Time{}
		send := func(n *appliancetest.Node, header ...string) {
			t.Helper()
			order := fmt.Sprintf(`{"channel":"webhook","to":%q,"body":"b"}`, hooks.URL)
			status, a := n.Submit(order, header...)
			if status/100 != 2 {
				t.Fatalf("a message is answered %d %+v", status, a)
			}
			sent[a.ID] = time.Now()
		}
		arrived := func(when string) {
			t.Helper()
			appliancetest.Eventually(t, time.Minute, "all arrive "+when, func() bool {
				hooks.mu.Lock()
				defer hooks.mu.Unlock()
				for id := range sent {
					if hooks.taken[id] == 0 {
						return false
					}
				}
				return true
			})
		}
		ready := func(n *appliancetest.Node) int {
			status, _ := n.Request(http.MethodGet, "/readyz", "")
			return status
		}
		send(cut, "Prefer", "wait=30")
		arrived("before")
		for id := range sent { // if that is not recorded yet, the next owner of the queue sends it again
			cut.WaitForStatus(id, "delivered")
		}
		later := time.Now().Add(10 * time.Second).UTC().Format(time.RFC3339)
		status, scheduled := cut.Submit(fmt.Sprintf(`{"channel":"webhook","to":%q,"body":"b","send_at":%q}`,
			hooks.URL, later), "Prefer", "wait=30")
		if status != http.StatusCreated {
			t.Fatalf("schedule a message: %d %+v", status, scheduled)
		}

		silence(3)
		appliancetest.Eventually(t, time.Minute, "load balancers hear of it", func() bool {
			send(cut)
			time.Sleep(250 * time.Millisecond)
			return ready(cut) == http.StatusServiceUnavailable
		})
		sent[scheduled.ID] = time.Now()
		arrived("while the node is cut off")
		if a, b := ready(c.Nodes[1]), ready(c.Nodes[2]); a != http.StatusOK || b != http.StatusOK {
			t.Errorf("the others are as ready as %d and %d, want 200", a, b)
		}
		for id := range sent {
			cut.WaitForStatus(id, "delivered")
		}
		_, list := cut.Request(http.MethodGet, "/v1/messages?limit=100", "")
		if strings.Count(list, `"id"`) < min(len(sent), 100) {
			t.Errorf("the node lists %s, want %d messages", list, len(sent))
		}
		status, a := cut.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=30")
		if status != http.StatusCreated || a.Status != "stored" {
			t.Errorf("a client that waits for the database gets %d %+v", status, a)
		}

		silence(1)
		silence(2)
		appliancetest.Eventually(t, time.Minute, "all take clients when none has the database", func() bool {
			return ready(cut)+ready(c.Nodes[1])+ready(c.Nodes[2]) == 3*http.StatusOK
		})
		for _, n := range c.Nodes {
			send(n)
		}
		network.Heal()
		arrived("afterwards")
		for id := range sent {
			cut.WaitForStatus(id, "delivered")
		}
		for _, n := range c.Nodes {
			appliancetest.Eventually(t, time.Minute, "the node itself reaches the database", func() bool { // no audit takes a detour
				s, err := n.Admin.Status(t.Context())
				return err == nil && s.Store.Up && !s.Store.Partitioned
			})
			appliancetest.WaitUntilDrained(t, n.Admin)
			appliancetest.CheckNoneMissing(t, n.Admin)
		}
		hooks.mu.Lock()
		defer hooks.mu.Unlock()
		for id := range sent {
			if hooks.taken[id] != 1 {
				t.Errorf("message %s has arrived %d times", id, hooks.taken[id])
			}
		}
	})
}
