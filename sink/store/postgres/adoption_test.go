package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
)

// simulatedProcess simulates one Forebay process. It consists of a Store that runs between the
// calls to start and stop.
type simulatedProcess struct {
	*fixture
	stop func() // stops the store without releasing its queues, like a crash
}

// startProcess starts node 1 of the given cluster, with a data directory that is specific to the
// cluster.
func startProcess(t *testing.T, pg *pgtest.Postgres, url, clusterID string) simulatedProcess {
	f := newUnstartedFixture(t, pg, url, func(c *Config) {
		c.Node, c.DataDirID, c.WaitForClusterID = 1, "home of "+clusterID, func(context.Context) string {
			return clusterID
		}
	})
	return f.start(t)
}

// start runs the store until the returned simulated process is stopped or the test ends.
func (f *fixture) start(t *testing.T) simulatedProcess {
	ctx, cancel := context.WithCancel(context.Background())
	runErr := make(chan error, 1)
	go func() { runErr <- f.Run(ctx) }()
	stop := func() {
		cancel()
		if ctx.Err() != nil {
			err := <-runErr
			runErr <- err
			if err != nil {
				t.Errorf("run: %v", err)
			}
			f.Close()
		}
	}
	t.Cleanup(stop)
	return simulatedProcess{f, stop}
}

func (p simulatedProcess) waitUntilUp(t *testing.T) {
	t.Helper()
	eventually(t, "the store is up", func() error {
		if h := p.Health(); !h.Up {
			return errors.New(h.Detail)
		}
		return nil
	})
}

func (p simulatedProcess) wantForeignClusterRejection(t *testing.T) {
	t.Helper()
	eventually(t, "the store is rejected", func() error {
		if h := p.Health(); h.Up || !strings.Contains(h.Detail, "belongs to another cluster") ||
			!strings.Contains(h.Detail, "`forebay database adopt`") {
			return fmt.Errorf("%+v", h)
		}
		return nil
	})
	if _, err := p.Insert(t.Context(), p.gen.records(1)); !errors.As(err, new(*sink.UnavailableError)) {
		t.Errorf("insert into another cluster's database: got error %v, want UnavailableError", err)
	}
}

// testDatabaseBelongsToOneCluster checks that a node does not modify a database that another
// cluster owns, even if the owning cluster has a node with the same ID. The node may take the
// database over only after Adopt has been called, even if the owning cluster shut down cleanly.
func testDatabaseBelongsToOneCluster(t *testing.T, pg *pgtest.Postgres) {
	url := pg.NewDatabase()
	a := startProcess(t, pg, url, "a")
	a.waitUntilUp(t)
	a.insert(t, a.gen.webhookRecords(5)...)
	queue := a.Ownership().Queues[0]
	otherCluster := startProcess(t, pg, url, "b")
	otherCluster.wantForeignClusterRejection(t)
	a.stop()
	if n := a.queryInt(t, "SELECT count(*) FROM queues WHERE queue = $1 AND owner = $2 AND timeout_ms > 0",
		int32(queue), a.ownershipManager.processID); n != 1 || len(otherCluster.Ownership().Queues) > 0 {
		t.Errorf("the other cluster's node has queues %v, want none; the owner has %d queues, want 1",
			otherCluster.Ownership().Queues, n)
	}
	// A third cluster is rejected too, even though the cluster that owns the database is no longer
	// running.
	startProcess(t, pg, url, "c").wantForeignClusterRejection(t)

	a = startProcess(t, pg, url, "a")
	a.waitUntilUp(t)
	if got := a.Ownership().Queues; len(got) != 1 || got[0] != queue || len(a.readyDeliveries(t)) != 5 {
		t.Errorf("the restarted node has queues %v with %d deliveries, want %d with 5",
			got, len(a.readyDeliveries(t)), queue)
	}
	earlyStarter, conn := newUnstartedFixture(t, pg, url, nil), connect(t, url)
	earlyStarter.clusterID = "e"
	wantClaimRejected := func() {
		t.Helper()
		if err := earlyStarter.claimDatabaseOwnership(t.Context(), conn); !errors.Is(err, errOwnedByOtherCluster) {
			t.Errorf("claim another cluster's database: got error %v, want errOwnedByOtherCluster", err)
		}
	}
	wantClaimRejected()
	if err := a.ReleaseQueues(t.Context()); err != nil {
		t.Fatal(err)
	}
	a.stop()
	// The owning cluster has now released its queues and stopped. earlyStarter was rejected while
	// that cluster was running, and must still be rejected, because the cluster may only be
	// restarting. So must a process that starts after the release.
	wantClaimRejected()
	successor := startProcess(t, pg, url, "d")
	successor.wantForeignClusterRejection(t)
	mustSucceed(t, successor.Adopt(t.Context()))

	a = startProcess(t, pg, url, "a")
	a.wantForeignClusterRejection(t)
	if err := a.Adopt(t.Context()); err != nil {
		t.Errorf("adopt: %v", err)
	}
	a.insert(t, a.gen.records(1)...)
	successor.wantForeignClusterRejection(t)
}
