package operations

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// TestNodeIsUnreadyWheneverItRejectsSubmissions brings a whole node into each state in which it
// rejects submissions. TestCheckAcceptingAgreesWithSubmissions in package httpapi adds the states of
// a failed and a stalled WAL.
func TestNodeIsUnreadyWheneverItRejectsSubmissions(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	// restartWith starts a node that has an API key, and restarts it with a changed configuration.
	restartWith := func(t *testing.T, option appliancetest.Option) *appliancetest.Node {
		c := appliancetest.StartCluster(t, 1)
		c.Stop(1)
		c.Configure(1, option)
		return c.StartWithoutWaiting(1)
	}
	reserveDisk := func(fractionOfFree float64) func(*testing.T) *appliancetest.Node {
		return func(t *testing.T) *appliancetest.Node {
			return restartWith(t, func(c *config.Config) {
				free, err := badgerfile.FreeBytes(c.DataDir)
				must(t, "measure the free space", err)
				c.Buffer.MinFreeDiskBytes = message.Size(fractionOfFree * float64(free))
			})
		}
	}
	for name, test := range map[string]struct {
		failedCheck string
		start       func(t *testing.T) *appliancetest.Node
	}{
		"the disk limit is reached": {"disk", reserveDisk(100)},
		"memory is critically low": {"memory", func(t *testing.T) *appliancetest.Node {
			return restartWith(t, func(c *config.Config) {
				c.Memory.PressureThresholds = config.PressureThresholds{Elevated: 1e-6, High: 2e-6, Critical: 3e-6}
			})
		}},
		"the accounts are not loaded": {"raft", func(t *testing.T) *appliancetest.Node {
			return appliancetest.NewCluster(t, 3, listenOnFixedPort(t)).StartWithoutWaiting(1)
		}},
		"there is no quorum": {"raft", func(t *testing.T) *appliancetest.Node {
			c := appliancetest.StartCluster(t, 3, func(c *config.Config) { c.RateLimiting.QuorumLossPolicy = "reject" })
			c.Stop(2)
			c.Stop(3)
			time.Sleep(time.Minute)
			return c.Nodes[1]
		}},
		"a new WAL waits for the database": {"api", func(t *testing.T) *appliancetest.Node {
			pg := pgtest.StartPostgres(t)
			pg.Stop(pgtest.StopFast)
			return appliancetest.NewCluster(t, 1, listenOnFixedPort(t), appliancetest.WithPostgres(pg.URL())).
				StartWithoutWaiting(1)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				n := test.start(t)
				ops, sawFailedCheck := appliancetest.APITarget{URL: n.OpsURL, Client: n.Client}, false
				// Readiness is read second, so a node that becomes ready in between is tried again.
				isRejected := func() bool {
					status := n.Target().Send("", map[string]any{"channel": "archive", "body": "b"}, nil).StatusCode
					return status == 0 || status >= http.StatusInternalServerError
				}
				for range 30 {
					time.Sleep(170 * time.Millisecond)
					if !isRejected() {
						continue
					}
					var r admin.Readiness
					status, err := ops.Get("/readyz", &r)
					must(t, "get /readyz", err)
					if status != http.StatusServiceUnavailable && isRejected() {
						t.Fatalf("submissions are rejected, but /readyz is %d %+v", status, r)
					}
					sawFailedCheck = sawFailedCheck || r.Checks[test.failedCheck].Status == "failed"
				}
				if !sawFailedCheck {
					t.Errorf("the check %s never failed during a rejection", test.failedCheck)
				}
			})
		})
	}
}

// listenOnFixedPort gives the public API a fixed port, which stays closed until the node can serve.
func listenOnFixedPort(t *testing.T) appliancetest.Option {
	return func(c *config.Config) { c.HTTP.Listen = freeport.Address(t) }
}

// A Kubernetes rollout gives each pod a new address, and stops the next pod when the last one is
// ready. Until DNS has caught up, the new pod reaches the others, but they do not reach it.
func TestRolloutWithDNSLagKeepsQuorum(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const dnsLag = 30 * time.Second
		c, network := appliancetest.StartCluster(t, 3), sim.NetworkOf(t)
		for _, node := range []uint16{3, 2, 1} {
			c.Stop(node)
			stoppedAt := time.Now()
			c.WaitForLeader()
			if d := time.Since(stoppedAt); d > 5*time.Second {
				t.Fatalf("after node %d stopped, the others had no leader for %v", node, d)
			}
			host := appliancetest.HostName(node)
			network.SetNameStale(host, true)
			time.AfterFunc(dnsLag, func() { network.SetNameStale(host, false) })
			n := c.StartWithoutWaiting(node)
			lastReason := ""
			appliancetest.Eventually(t, dnsLag+10*time.Second, "the node is ready", func() bool {
				s, err := n.Admin.Status(t.Context())
				must(t, "read the status", err)
				if s.Raft.Leader == 0 {
					lastReason = s.Reason
				}
				return s.Health != admin.StatusUnready
			})
			if !strings.Contains(lastReason, "has not reached this node at") {
				t.Errorf("node %d explained its wait with %q", node, lastReason)
			}
		}
	})
}
