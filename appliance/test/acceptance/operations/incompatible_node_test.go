package operations

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate"
	"forebay/wal/compat"
)

// wantWaitingForCluster checks that a node raises the given alert and does not blame its database.
func wantWaitingForCluster(t *testing.T, n *appliancetest.Node, alert, reason string) {
	t.Helper()
	time.Sleep(30 * time.Second)
	s, err := n.Admin.Status(t.Context())
	must(t, "get the status", err)
	if !acceptance.IsAlertFiring(n.Admin, alert) || !strings.Contains(s.Reason, reason) ||
		!s.Store.WaitingForCluster || acceptance.IsAlertFiring(n.Admin, "messages_waiting") ||
		strings.Contains(fmt.Sprint(s.Alerts), "database_") {
		t.Errorf("want %s and %q, got %q, %+v and %+v", alert, reason, s.Reason, s.Alerts, s.Store)
	}
}

// startNextRelease runs only the Raft part of a node, as a release with one more format version.
func startNextRelease(t *testing.T, c *appliancetest.Cluster, node uint16) *raftstate.Node {
	var cfg raftstate.Config
	c.Configure(node, func(c *config.Config) { cfg = c.RaftConfig() })
	newest := compat.Supported().Newest
	cfg.Format = compat.NewTracker(compat.Range{Oldest: newest, Newest: newest + 1})
	cfg.Network = sim.NetworkOf(t).Host(appliancetest.HostName(node))
	cfg.OnFatal = func(err error) { t.Error(err) }
	n, err := raftstate.Open(cfg)
	must(t, "open the Raft state", err)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- n.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		must(t, "run Raft", <-done)
		must(t, "close the Raft state", n.Close())
	})
	return n
}

func TestEmptyNodeReportsClusterInsteadOfDatabase(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.NewCluster(t, 2,
			appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
		n := c.StartWithoutWaiting(2)
		wantWaitingForCluster(t, n, "cluster_degraded", "node 1 is unreachable")
		startNextRelease(t, c, 1)
		wantWaitingForCluster(t, n, "cluster_degraded", "install a newer release")
		wantAlertSummary(t, n.Admin, "cluster_degraded", "install a newer release")
	})
}

func TestNodeThatMissedFinalizeDoesNotUseDatabase(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 2, appliancetest.WithPostgres(pg.URL()))
		c.Stop(1)
		upgraded := startNextRelease(t, c, 1)
		must(t, "wait for a leader", upgraded.WaitReady(t.Context()))
		must(t, "remove node 2", upgraded.Members.RemoveMember(t.Context(), 2))
		c.Stop(2)
		_, _, err := upgraded.FinalizeUpgrade(t.Context(),
			func(_, _ compat.Version) error { return nil })
		must(t, "finalize", err)
		wantWaitingForCluster(t, c.StartWithoutWaiting(2), "cluster_degraded",
			"install a newer release")
	})
}

// Only a leader can approve a database that the cluster has not used before.
func TestNodeWithoutLeaderDoesNotReportNewDatabaseAsDown(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		first, second := pgtest.StartPostgres(t), pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 2, appliancetest.WithPostgres(first.URL()))
		time.Sleep(10 * time.Second) // lets the cluster claim the first database
		c.Stop(1)
		c.Stop(2)
		first.Stop(pgtest.StopFast)
		c.Configure(1, appliancetest.WithPostgres(second.URL()))
		wantWaitingForCluster(t, c.StartWithoutWaiting(1), "raft_no_leader", "leader")
	})
}
