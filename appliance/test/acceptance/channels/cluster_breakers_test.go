package channels

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/raftstate/breaker"
)

// TestNodesShareBreakerState runs three nodes against one provider. At first, the provider fails
// only one node's requests. It then fails all requests, and finally recovers. A node that restarts
// during the test must learn the circuit breaker's current state.
func TestNodesShareBreakerState(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		providerServer := acceptance.NewFlakyServer(t)
		tokenFile := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(tokenFile, []byte("token"), 0o600))
		c := appliancetest.StartCluster(t, 3, func(c *config.Config) {
			w := &c.Channels.WhatsApp
			w.Enabled, w.BaseURL, w.PhoneNumberID, w.AccessTokenFile, w.MessagesPerSecond = true, providerServer.URL,
				fakes.WhatsAppNumberID, tokenFile, 10_000
			w.AppSecretFile = tokenFile
			c.CircuitBreaker = breaker.Settings{
				FailureThreshold: 3, Timeout: 5 * time.Second, RecoveryTime: 2 * time.Second,
			}
			// Keep the retry backoff short. A message that serves as the breaker's probe may fail
			// many times, and must still be retried soon.
			c.Delivery.BaseDelay, c.Delivery.MaxDelay = 20*time.Millisecond, 5*time.Second
		})
		nodeByMessageID := map[string]uint16{}
		send := func(nodes ...uint16) {
			for _, n := range nodes {
				nodeByMessageID[c.Nodes[n].MustSubmit(
					acceptance.WhatsAppSubmission(acceptance.PhoneNumber(len(nodeByMessageID))))] = n
			}
		}
		describeBreakerStates := func() (summary string) {
			for n := uint16(1); n <= 3; n++ {
				if c.Nodes[n] != nil {
					b := breakerStatus(t, c.Nodes[n], "whatsapp")
					summary += fmt.Sprintf("%d:%s%v ", n, b.State, b.OpenOnNodes)
				}
			}
			return summary
		}
		waitUntil := func(description string, condition func() bool) {
			t.Helper()
			deadline := time.Now().Add(time.Minute)
			for !condition() {
				if time.Now().After(deadline) {
					t.Fatalf("timed out waiting until: %s; breaker states: %s", description, describeBreakerStates())
				}
				time.Sleep(200 * time.Millisecond)
			}
		}
		alertSummary := func(n uint16) string {
			s, err := c.Nodes[n].Admin.Status(t.Context())
			must(t, "get the status", err)
			for _, a := range s.Alerts {
				if a.Name == "channel_stopped" && a.Subject == "whatsapp" {
					return a.Summary
				}
			}
			return ""
		}

		// Make the provider fail requests from node 3 and accept requests from the other nodes.
		providerServer.FailRequestsFromNodes(3)
		send(1, 2, 3)
		waitUntil("the breaker is open only on node 3, all nodes report that, and the alert names the node",
			func() bool {
				// Keep sending through nodes 1 and 2, whose requests the provider accepts. Each of the
				// two nodes then has a recent successful request to report to the cluster.
				send(1, 2)
				return strings.HasPrefix(describeBreakerStates(), "1:closed[3] 2:closed[3] 3:") &&
					!strings.Contains(describeBreakerStates(), "3:closed") &&
					strings.Contains(alertSummary(3), "from node 3") && alertSummary(1) == "" && alertSummary(2) == ""
			})
		if b := breakerStatus(t, c.Nodes[3], "whatsapp"); !strings.Contains(b.Reason, "503") ||
			!strings.Contains(alertSummary(3), b.Reason) {
			t.Errorf("got reason %q and alert %q; want both to mention 503", b.Reason, alertSummary(3))
		}

		// Make the provider fail the requests of all nodes.
		providerServer.FailRequestsFromNodes(1, 2, 3)
		waitUntil("the breaker is open on all nodes", func() bool {
			send(1, 2)
			return isBreakerOpenClusterWide(describeBreakerStates())
		})
		restartedNodeID := c.Followers()[0]
		c.Stop(restartedNodeID)
		c.Start(restartedNodeID)
		if b := breakerStatus(t, c.Nodes[restartedNodeID], "whatsapp"); b.State == "closed" || b.Reason == "" {
			t.Errorf("restarted node %d: got breaker %+v, want the cluster's state", restartedNodeID, b)
		}
		requestCountBefore := providerServer.RequestCount()
		waitUntil("a probe is sent", func() bool { return providerServer.RequestCount() > requestCountBefore })
		providerServer.FailRequestsFromNodes()
		waitUntil("the breaker is closed on all nodes", func() bool {
			return describeBreakerStates() == "1:closed[] 2:closed[] 3:closed[] "
		})
		send(1, 2, 3)
		listUndelivered := func() (undeliveredMessages []string) {
			providerServer.Mu.Lock()
			defer providerServer.Mu.Unlock()
			for id, n := range nodeByMessageID {
				if providerServer.AcceptCountByID[id] == 0 {
					undeliveredMessages = append(undeliveredMessages, fmt.Sprintf("%s of node %d", id, n))
				}
			}
			return undeliveredMessages
		}
		closedAt := time.Now()
		waitUntil("all messages of all nodes are delivered", func() bool { return len(listUndelivered()) == 0 })
		t.Logf("%d messages delivered %v after the breaker closed",
			len(nodeByMessageID), time.Since(closedAt).Round(time.Millisecond))
	})
}

// TestClusterBreakerStaysOpenAfterRestart opens a breaker for the whole cluster and then restarts
// all nodes. The breaker must still be open: the nodes may send probes to the provider, but not
// their whole backlog.
func TestClusterBreakerStaysOpenAfterRestart(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		provider := acceptance.NewFlakyServer(t)
		provider.FailRequestsFromNodes(1, 2, 3)
		tokenFile := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(tokenFile, []byte("token"), 0o600))
		c := appliancetest.StartCluster(t, 3, func(c *config.Config) {
			w := &c.Channels.WhatsApp
			w.Enabled, w.BaseURL, w.PhoneNumberID, w.AccessTokenFile, w.MessagesPerSecond = true, provider.URL,
				fakes.WhatsAppNumberID, tokenFile, 10_000
			w.AppSecretFile = tokenFile
		})
		var ids []string
		for i := range 60 {
			ids = append(ids,
				c.Nodes[uint16(1+i%3)].MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(i))))
		}
		wantOpen := func(stageName string) {
			t.Helper()
			for nodeID, n := range c.Nodes {
				appliancetest.Eventually(t, time.Minute,
					fmt.Sprintf("%s, the WhatsApp breaker is open on node %d", stageName, nodeID), func() bool {
						b := breakerStatus(t, n, "whatsapp")
						isClusterWide := b.State != "closed" && len(b.OpenOnNodes) == 0
						return isClusterWide && strings.Contains(b.Reason, "503")
					})
			}
		}
		wantOpen("after the first requests")
		for nodeID := range uint16(3) {
			c.Stop(nodeID + 1)
		}
		requestsBeforeRestart := provider.RequestCount()
		c.Start(1, 2, 3)
		wantOpen("after all nodes have restarted")
		time.Sleep(5 * time.Second)
		if requests := provider.RequestCount() - requestsBeforeRestart; requests > 3 {
			t.Errorf("got %d WhatsApp requests since the restart, want at most one per node", requests)
		}
		provider.FailRequestsFromNodes()
		_, err := c.Nodes[1].Admin.ForceBreaker(t.Context(), "whatsapp", "auto")
		must(t, "trigger an immediate probe", err)
		for i, id := range ids {
			c.Nodes[uint16(1+i%3)].WaitForStatus(id, "sent")
		}
	})
}

// isBreakerOpenClusterWide reports whether every node shows the breaker as open or half-open for
// the whole cluster. The argument lists each node's view of the breaker, separated by spaces. A
// breaker that is open only for individual nodes does not count.
func isBreakerOpenClusterWide(states string) bool {
	for _, s := range strings.Fields(states) {
		if !strings.HasSuffix(s, ":open[]") && !strings.HasSuffix(s, ":half-open[]") {
			return false
		}
	}
	return true
}

// breakerStatus returns the status of the named breaker on a node. If the node does not list the
// breaker, the breaker counts as closed.
func breakerStatus(t *testing.T, n *appliancetest.Node, name string) breaker.Status {
	t.Helper()
	list, err := n.Admin.Breakers(t.Context())
	must(t, "list the breakers", err)
	for _, b := range list {
		if b.Name == name {
			return b
		}
	}
	return breaker.Status{Name: name, State: "closed"}
}

// TestForcedBreakerStateAppliesToAllNodes forces a circuit breaker's state through one node. The
// forced state must apply to all nodes and survive a restart of the whole cluster. The cluster must
// also record who forced the state.
func TestForcedBreakerStateAppliesToAllNodes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		checkBreakerState := func(stageName, state, wantForcedMode string) {
			t.Helper()
			for nodeID, n := range c.Nodes {
				var b breaker.Status
				appliancetest.Eventually(t, time.Minute,
					fmt.Sprintf("%s: the breaker on node %d is %s", stageName, nodeID, state), func() bool {
						b = breakerStatus(t, n, "email")
						return string(b.State) == state && string(b.ForcedState) == wantForcedMode
					})
				if !strings.HasPrefix(b.ForcedBy, "uid=") || b.ForcedAt.IsZero() {
					t.Errorf("%s: node %d: got forced by %q at %v, want the actor and the time",
						stageName, nodeID, b.ForcedBy, b.ForcedAt)
				}
			}
		}
		for _, step := range []struct{ action, state, wantForcedMode string }{
			{"open", "open", "open"}, {"close", "closed", "closed"}, {"auto", "closed", ""}, {"open", "open", "open"},
		} {
			_, err := c.Nodes[c.Followers()[0]].Admin.ForceBreaker(t.Context(), "email", step.action)
			must(t, "force the breaker: "+step.action, err)
			checkBreakerState(step.action, step.state, step.wantForcedMode)
		}
		for _, n := range []uint16{1, 2, 3} {
			c.Stop(n)
		}
		c.Start(2, 3, 1)
		checkBreakerState("after a restart", "open", "open")
	})
}
