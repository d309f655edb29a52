package appliancetest

import (
	"testing"
	"time"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
)

func TestStartWaitsForTheStore(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := Start(t, WithPostgres(pg.URL()))
		// A node with an empty WAL waits for its store by itself.
		n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "archive", "body": "b"}), "stored")
		n.Stop()
		pg.Pause()
		time.AfterFunc(300*time.Millisecond, pg.Resume)
		n = StartWithConfig(t, n.StartupConfig())
		if s, err := n.Admin.Status(t.Context()); !s.Store.Up {
			t.Errorf("the store is down: %s (%v)", s.Store.DownReason, err)
		}
	})
}

func TestNodeWithoutQuorumHasNoStoreToWaitFor(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		n := NewCluster(t, 3).StartWithoutWaiting(1)
		time.Sleep(time.Second)
		if s, err := n.Admin.Status(t.Context()); !s.Store.WaitingForCluster {
			t.Fatalf("got the store %+v (%v), want it to wait for the cluster", s.Store, err)
		}
		if !hasTriedStore(t, n.Admin) {
			t.Error("a test would wait for an attempt that cannot begin")
		}
	})
}
