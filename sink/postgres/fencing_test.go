package postgres

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/fence"
	"forebay/sink"
	"forebay/sink/sinktest"
)

// fakeCluster is an in-memory Fencer that all nodes of a test cluster share.
type fakeCluster struct {
	mu    sync.Mutex // guards the fields below
	state fence.State
	// If set, the next claim is granted but its response is lost, as can happen during a leader
	// change.
	dropNextClaimResponse bool
}

func (cluster *fakeCluster) State() fence.State {
	cluster.mu.Lock()
	defer cluster.mu.Unlock()
	return cluster.state
}

func (cluster *fakeCluster) Claim(_ context.Context, c fence.OwnershipClaim) (uint64, error) {
	cluster.mu.Lock()
	defer cluster.mu.Unlock()
	epoch, rejection := cluster.state.Apply(uint64(time.Since(sim.StartTime).Milliseconds()), c)
	if rejection != "" {
		return 0, rejection
	}
	if cluster.dropNextClaimResponse {
		cluster.dropNextClaimResponse = false
		return 0, errors.New("the outcome is unknown")
	}
	return epoch, nil
}

// loseNextClaimResponse makes the cluster drop its response to the next successful Claim, and waits
// until that has happened. The epoch issued by that Claim is thus never written to the database.
func (cluster *fakeCluster) loseNextClaimResponse() {
	cluster.mu.Lock()
	defer cluster.mu.Unlock()
	for cluster.dropNextClaimResponse = true; cluster.dropNextClaimResponse; cluster.mu.Lock() {
		cluster.mu.Unlock()
		time.Sleep(epochPollInterval)
	}
}

// startMember starts a store as a member of the cluster. If the cluster is nil, the store has no
// Fencer.
func (cluster *fakeCluster) startMember(t *testing.T, pg *sinktest.Postgres, url string, node uint16) simulatedProcess {
	f := newUnstartedFixture(t, pg, url, func(c *Config) {
		c.Node, c.DataDirID = node, fmt.Sprint("home of ", node)
		c.Network = sim.NetworkOf(t).Host(fmt.Sprint("node", node))
		// As in production, the connection timeout is longer than epochWaitTimeout.
		c.ConnectionTimeout = healthCheckDialTimeout
		if cluster != nil {
			c.Fencer = cluster
		}
		c.WaitForClusterID = func(context.Context) string { return "g" }
	})
	f.gen.nodeNumber = node
	return f.start(t)
}

// insertWhenStoreIsUp inserts one message, and retries while the store is unavailable.
func (p simulatedProcess) insertWhenStoreIsUp(t *testing.T) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	if _, _, err := p.insertWithRetry(ctx, p.gen.records(1)); err != nil {
		t.Fatal(err)
	}
}

// TestDatabaseCloneIsRejectedWhileOriginalRuns starts a second server from a backup while the
// original database keeps running. A node must refuse to use this clone, even if its database URL
// points to the clone.
func TestDatabaseCloneIsRejectedWhileOriginalRuns(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		db := sinktest.StartPostgres(t)
		cluster := &fakeCluster{}
		a := cluster.startMember(t, db, db.URL(), 1)
		a.insertWhenStoreIsUp(t)
		clone := db.Backup()
		backupEpoch := cluster.State().Epoch
		eventually(t, "the original has a later epoch", func() error {
			if s := cluster.State(); s.ConfirmedEpoch <= backupEpoch {
				return fmt.Errorf("%+v", s)
			}
			return nil
		})
		clone.Start()
		b := cluster.startMember(t, clone, clone.URL(), 2)
		for range 20 {
			a.insertWhenStoreIsUp(t)
			eventually(t, "the clone is rejected", func() error {
				h := b.Health()
				if h.Up || !strings.Contains(h.Detail, "cluster uses another copy of the database, on ") {
					return fmt.Errorf("%+v", h)
				}
				return nil
			})
		}
		n := (&fixture{url: clone.URL()}).queryInt(t, "SELECT count(*) FROM messages")
		if n != 1 || !a.Health().Up {
			t.Errorf("the clone has %d messages, want 1; health of the original: %+v", n, a.Health())
		}
	})
}

// TestProbeFailsUntilStoreHasStarted covers an adoption that arrives while the node is starting. If
// the probe reported the cluster's database as gone, the node would adopt a stale copy.
func TestProbeFailsUntilStoreHasStarted(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		db := sinktest.StartPostgres(t)
		cluster := &fakeCluster{}
		started := cluster.startMember(t, db, db.URL(), 1)
		started.insertWhenStoreIsUp(t)
		if _, running, err := started.ProbeCurrentDatabase(t.Context()); !running || err != nil {
			t.Errorf("started store: got running = %t and error %v, want true", running, err)
		}
		starting := newUnstartedFixture(t, db, db.URL(), func(c *Config) { c.Fencer = cluster })
		_, running, err := starting.ProbeCurrentDatabase(t.Context())
		if !errors.As(err, new(*sink.UnavailableError)) {
			t.Errorf("starting store: got running = %t and error %v, want an error", running, err)
		}
	})
}

// TestOldPrimaryIsFencedAfterFailover promotes a standby and then restarts the old primary, so that
// both servers run as primaries. No node may use the old primary. The test covers a node that
// restarts, a node that opens new connections, and a node whose database URL lists only the old
// primary. Once Adopt is called for the old primary, all nodes must switch back to it.
func TestOldPrimaryIsFencedAfterFailover(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		oldPrimary := sinktest.StartPostgres(t)
		newPrimary := oldPrimary.StartStandby()
		count := func(pg *sinktest.Postgres) int {
			return (&fixture{url: pg.URL()}).queryInt(t, "SELECT count(*) FROM messages")
		}
		cluster := &fakeCluster{}
		a, b := cluster.startMember(t, oldPrimary, oldPrimary.MultiHostURL(newPrimary), 1), cluster.startMember(t, oldPrimary, oldPrimary.MultiHostURL(newPrimary), 2)
		a.insertWhenStoreIsUp(t)
		b.insertWhenStoreIsUp(t)

		oldPrimary.Kill()
		newPrimary.Promote()
		a.insertWhenStoreIsUp(t)
		b.insertWhenStoreIsUp(t)
		oldPrimary.Start()
		oldPrimary.ExecSQL("ALTER SYSTEM RESET synchronous_standby_names")
		oldPrimary.ExecSQL("SELECT pg_reload_conf()")
		a.stop()
		a = cluster.startMember(t, oldPrimary, oldPrimary.MultiHostURL(newPrimary), 1)
		a.gen.seq = 100
		settings := b.Settings()
		settings.MaxPoolSize++
		if err := b.Configure(settings); err != nil { // Changing MaxPoolSize replaces the connection pool.
			t.Fatal(err)
		}
		a.insertWhenStoreIsUp(t)
		b.insertWhenStoreIsUp(t)
		if oldPrimaryCount, newPrimaryCount := count(oldPrimary), count(newPrimary); oldPrimaryCount != 2 || newPrimaryCount != 6 {
			t.Errorf("the old primary has %d messages, the new one %d, want 2 and 6", oldPrimaryCount, newPrimaryCount)
		}

		control := (*fakeCluster)(nil).startMember(t, oldPrimary, oldPrimary.MultiHostURL(newPrimary), 4)
		control.insertWhenStoreIsUp(t)
		if count(oldPrimary) != 3 {
			t.Error("control: a node without fencing did not use the old primary either")
		}
		control.stop()

		oldPrimaryNode := cluster.startMember(t, oldPrimary, oldPrimary.URL(), 3)
		checkRejected := func() error {
			h := oldPrimaryNode.Health()
			for _, want := range []string{oldPrimary.Dir(), "cluster uses another copy of the database",
				", on " + newPrimary.Dir(), "`forebay database adopt`"} {
				if h.Up || !strings.Contains(h.Detail, want) {
					return fmt.Errorf("%+v does not contain %q", h, want)
				}
			}
			if !regexp.MustCompile(`this copy is behind by \d+m`).MatchString(h.Detail) {
				return fmt.Errorf("%+v does not report a lag of a minute or more", h)
			}
			return nil
		}
		time.Sleep(time.Minute + 2*fence.EpochRenewalInterval)
		eventually(t, "the old primary lags by more than the WALs retain", checkRejected)
		if _, err := oldPrimaryNode.Insert(t.Context(), oldPrimaryNode.gen.records(1)); !errors.As(err, new(*sink.UnavailableError)) {
			t.Errorf("insert into the old primary: error %v", err)
		}

		if err := oldPrimaryNode.Adopt(t.Context()); err != nil {
			t.Fatal(err)
		}
		oldPrimaryNode.insertWhenStoreIsUp(t)
		eventually(t, "the other nodes switch to the adopted database", func() error {
			a.insertWhenStoreIsUp(t)
			b.insertWhenStoreIsUp(t)
			if n := count(oldPrimary); n < 6 {
				return fmt.Errorf("the adopted database has %d messages, want at least 6", n)
			}
			return nil
		})
		for _, p := range []simulatedProcess{a, b, oldPrimaryNode} {
			eventually(t, "delivery is paused", func() error {
				if !p.Ownership().DeliveryPaused {
					return errors.New("not paused")
				}
				return nil
			})
		}
		cluster.mu.Lock()
		cluster.state.DeliveryPaused = false
		cluster.mu.Unlock()
		eventually(t, "delivery is resumed", func() error {
			if a.Ownership().DeliveryPaused {
				return errors.New("still paused")
			}
			return nil
		})
	})
}

// wantNoDatabaseCloneWarning fails the test if the store's log or health mentions a second copy of
// the database.
func (p simulatedProcess) wantNoDatabaseCloneWarning(t *testing.T) {
	t.Helper()
	for _, text := range []string{"another copy", "database adopt"} {
		if strings.Contains(p.log.String()+p.Health().Detail, text) {
			t.Errorf("got %q in the log or health, although there is only one database", text)
		}
	}
}

// TestNodeStartsWhenLatestEpochWasNeverWritten simulates a Raft leader change during which a
// fencing epoch is issued but never written to the database. A node that starts afterward must
// still use the database immediately. That is safe because the PostgreSQL server has not restarted
// since the previous epoch was written, so the database cannot be a restored backup. The node must
// not use a clone of the database, even though the clone has the same ID and the same epoch.
func TestNodeStartsWhenLatestEpochWasNeverWritten(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		db := sinktest.StartPostgres(t)
		cluster := &fakeCluster{}
		runningMember := cluster.startMember(t, db, db.URL(), 1)
		runningMember.insertWhenStoreIsUp(t)
		cluster.loseNextClaimResponse()
		databaseCopy := db.Backup()
		databaseCopy.Start()

		startingNode, cloneNode := cluster.startMember(t, db, db.URL(), 2), cluster.startMember(t, databaseCopy, databaseCopy.URL(), 3)
		time.Sleep(epochPollInterval)
		if h := startingNode.Health(); !h.Up {
			t.Errorf("the starting node does not use the database: %s", h.Detail)
		}
		for end := time.Now().Add(fence.LeaseTimeout - healthCheckInterval); time.Now().Before(end); time.Sleep(epochPollInterval) {
			if cloneNode.Health().Up {
				t.Fatal("a node uses the clone")
			}
		}
		startingNode.wantNoDatabaseCloneWarning(t)
		runningMember.wantNoDatabaseCloneWarning(t)
	})
}

// In TestNodesWaitForLeaseTimeoutIfFirstEpochIsNeverWritten, the cluster issues the first fencing
// epoch, but the epoch is never written to the database. Without an epoch in the database, the
// nodes cannot tell whether the epoch is about to be written to a clone of that database. They must
// therefore wait for fence.LeaseTimeout before they use the database. The store's health report
// must explain the wait, and must not advise shutting down the PostgreSQL server.
func TestNodesWaitForLeaseTimeoutIfFirstEpochIsNeverWritten(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		db := sinktest.StartPostgres(t)
		cluster := &fakeCluster{dropNextClaimResponse: true}
		p := cluster.startMember(t, db, db.URL(), 1)
		time.Sleep(fence.LeaseTimeout - epochPollInterval)
		if h := p.Health(); h.Up || !strings.Contains(h.Detail, "wait: the cluster decides within 15s") {
			t.Errorf("health while the epoch may still be written = %+v, want down and waiting", h)
		}
		time.Sleep(connectBackoff.Max + 2*epochPollInterval)
		if h := p.Health(); !h.Up {
			t.Errorf("health after the lease expired = %+v, want up", h)
		}
		p.wantNoDatabaseCloneWarning(t)
	})
}

// An operator who starts the old primary during a failover gets two primaries.
func TestAdviceDuringFailoverIsToWait(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		oldPrimary := sinktest.StartPostgres(t)
		newPrimary := oldPrimary.StartStandby()
		p := (&fakeCluster{}).startMember(t, oldPrimary, oldPrimary.MultiHostURL(newPrimary), 1)
		p.insertWhenStoreIsUp(t)
		oldPrimary.Kill()
		newPrimary.Promote()
		eventually(t, "the store reports the failover", func() error {
			p.wantNoDatabaseCloneWarning(t)
			if h := p.Health(); !strings.Contains(h.Detail, "do not start the old primary") {
				return fmt.Errorf("%+v", h)
			}
			return nil
		})
		p.insertWhenStoreIsUp(t)
		p.wantNoDatabaseCloneWarning(t)
	})
}
