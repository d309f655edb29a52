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

	"github.com/jackc/pgx/v5/pgconn"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/failover"
	"forebay/raftstate/fence"
	"forebay/sink"
	"forebay/sink/retry"
)

// fakeCluster is an in-memory Fencer that all nodes of a test cluster share.
type fakeCluster struct {
	mu    sync.Mutex // guards the fields below
	state fence.State
	// If set, the next claim is granted, but its node never finds out, as if the node had crashed.
	dropNextClaimResponse bool
	// The response to the next granted claim takes this long, as it does while a disk stalls.
	nextClaimDelay time.Duration
	nextStateDelay time.Duration   // the next call of State first pauses for this long
	claimTimes     []time.Duration // of the granted claims
}

func (cluster *fakeCluster) State() fence.State {
	var delay time.Duration
	cluster.update(func() { delay, cluster.nextStateDelay = cluster.nextStateDelay, 0 })
	time.Sleep(delay)
	cluster.mu.Lock()
	defer cluster.mu.Unlock()
	return cluster.state
}

func (cluster *fakeCluster) update(f func()) {
	cluster.mu.Lock()
	defer cluster.mu.Unlock()
	f()
}

func (cluster *fakeCluster) Claim(ctx context.Context, c fence.OwnershipClaim) (uint64, error) {
	epoch, delay, err := cluster.apply(c)
	if delay > 0 && retry.Sleep(ctx, delay) != nil && delay > healthCheckTimeout {
		return 0, errors.New("the outcome is unknown")
	}
	return epoch, err
}

func (cluster *fakeCluster) apply(c fence.OwnershipClaim) (epoch uint64, delay time.Duration, err error) {
	cluster.mu.Lock()
	defer cluster.mu.Unlock()
	now := time.Since(sim.StartTime)
	epoch, rejection := cluster.state.Apply(uint64(now.Milliseconds()), c)
	if rejection != "" {
		return 0, 0, rejection
	}
	cluster.claimTimes = append(cluster.claimTimes, now)
	if cluster.dropNextClaimResponse {
		cluster.dropNextClaimResponse, cluster.state.LastConnectionID = false, 0
		return 0, 0, errors.New("the outcome is unknown")
	}
	delay, cluster.nextClaimDelay = cluster.nextClaimDelay, 0
	return epoch, delay, nil
}

// observeClaims waits for d. It returns the number of claims that were granted meanwhile, and the
// longest time without one.
func (cluster *fakeCluster) observeClaims(d time.Duration) (count int, longestGap time.Duration) {
	cluster.update(func() { cluster.claimTimes = cluster.claimTimes[len(cluster.claimTimes)-1:] })
	time.Sleep(d)
	cluster.update(func() {
		count = len(cluster.claimTimes) - 1
		times := append(cluster.claimTimes, time.Since(sim.StartTime))
		for i := range times[1:] {
			longestGap = max(longestGap, times[i+1]-times[i])
		}
	})
	return count, longestGap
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
func (cluster *fakeCluster) startMember(
	t *testing.T, pg *pgtest.Postgres, url string, node uint16,
	configure ...func(*Config),
) simulatedProcess {
	f := newUnstartedFixture(t, pg, url, func(c *Config) {
		c.Node, c.DataDirID = node, fmt.Sprint("home of ", node)
		c.Network = sim.NetworkOf(t).Host(fmt.Sprint("node", node))
		// As in production, the connection timeout is longer than epochWaitTimeout.
		c.ConnectionTimeout = healthCheckDialTimeout
		if cluster != nil {
			c.Fencer = cluster
		}
		c.WaitForClusterID = func(context.Context) string { return "g" }
		for _, change := range configure {
			change(c)
		}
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
		db := pgtest.StartPostgres(t)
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
		db := pgtest.StartPostgres(t)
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
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		oldPrimary := pgtest.StartPostgres(t)
		newPrimary := oldPrimary.StartStandby()
		count := func(pg *pgtest.Postgres) int {
			return (&fixture{url: pg.URL()}).queryInt(t, "SELECT count(*) FROM messages")
		}
		cluster := &fakeCluster{}
		a, b := cluster.startMember(t, oldPrimary, oldPrimary.MultiHostURL(newPrimary), 1),
			cluster.startMember(t, oldPrimary, oldPrimary.MultiHostURL(newPrimary), 2)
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
		if oldPrimaryCount, newPrimaryCount := count(oldPrimary), count(newPrimary); oldPrimaryCount != 2 ||
			newPrimaryCount != 6 {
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
		time.Sleep(time.Minute + 2*failover.HeartbeatInterval)
		eventually(t, "the old primary lags by more than the WALs retain", checkRejected)
		if _, err := oldPrimaryNode.Insert(t.Context(), oldPrimaryNode.gen.records(1)); !errors.As(err,
			new(*sink.UnavailableError)) {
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

// TestNodeStartsWhenLatestEpochWasNeverWritten simulates a crash, because of which a
// fencing epoch is issued but never written to the database. A node that starts afterward must
// still use the database immediately. That is safe because the PostgreSQL server has not restarted
// since the previous epoch was written, so the database cannot be a restored backup. The node must
// not use a clone of the database, even though the clone has the same ID and the same epoch.
func TestNodeStartsWhenLatestEpochWasNeverWritten(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		db := pgtest.StartPostgres(t)
		cluster := &fakeCluster{}
		runningMember := cluster.startMember(t, db, db.URL(), 1)
		runningMember.insertWhenStoreIsUp(t)
		cluster.loseNextClaimResponse()
		databaseCopy := db.Backup()
		databaseCopy.Start()

		startingNode, cloneNode := cluster.startMember(t, db, db.URL(), 2),
			cluster.startMember(t, databaseCopy, databaseCopy.URL(), 3)
		time.Sleep(epochPollInterval)
		if h := startingNode.Health(); !h.Up {
			t.Errorf("the starting node does not use the database: %s", h.Detail)
		}
		for end := time.Now().Add(failover.DatabaseLease - healthCheckInterval); time.Now().
			Before(end); time.Sleep(epochPollInterval) {
			if cloneNode.Health().Up {
				t.Fatal("a node uses the clone")
			}
		}
		startingNode.wantNoDatabaseCloneWarning(t)
		runningMember.wantNoDatabaseCloneWarning(t)
	})
}

// In TestNodesWaitForLeaseIfFirstEpochIsNeverWritten, the cluster issues the first fencing
// epoch, but the epoch is never written to the database. Without an epoch in the database, the
// nodes cannot tell whether the epoch is about to be written to a clone of that database. They must
// therefore wait for failover.DatabaseLease before they use the database. The store's health report
// must explain the wait, and must not advise shutting down the PostgreSQL server.
func TestNodesWaitForLeaseIfFirstEpochIsNeverWritten(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		db := pgtest.StartPostgres(t)
		cluster := &fakeCluster{dropNextClaimResponse: true}
		p := cluster.startMember(t, db, db.URL(), 1)
		time.Sleep(failover.DatabaseLease - epochPollInterval)
		if h := p.Health(); h.Up || !strings.Contains(h.Detail, "wait: the cluster decides within seconds") {
			t.Errorf("health while the epoch may still be written = %+v, want down and waiting", h)
		}
		time.Sleep(connectBackoff.Max + 2*epochPollInterval)
		if h := p.Health(); !h.Up {
			t.Errorf("health after the lease expired = %+v, want up", h)
		}
		p.wantNoDatabaseCloneWarning(t)
	})
}

// startMembers starts n stores whose health checks are out of phase, and waits for a steady state.
func (cluster *fakeCluster) startMembers(t *testing.T, db *pgtest.Postgres, n uint16) (members []simulatedProcess) {
	for node := range n {
		members = append(members, cluster.startMember(t, db, db.URL(), node+1))
		members[node].insertWhenStoreIsUp(t)
		time.Sleep(failover.HeartbeatInterval * 3 / 10)
	}
	time.Sleep(2 * failover.HeartbeatInterval)
	return members
}

// Each renewal is a Raft entry, so their number must not grow with the number of nodes.
func TestLeaseIsRenewedOncePerHeartbeatInterval(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		cluster := &fakeCluster{}
		members := cluster.startMembers(t, pgtest.StartPostgres(t), 3)
		for running := len(members); running > 0; running-- {
			count, gap := cluster.observeClaims(10 * failover.HeartbeatInterval)
			if count != 10 || gap != failover.HeartbeatInterval {
				t.Errorf("%d nodes: got %d claims, at most %v apart, want 10, one per interval", running, count, gap)
			}
			members[running-1].stop() // the node that made the last claim, and thus renews the lease
			if _, gap := cluster.observeClaims(3 * failover.HeartbeatInterval); running > 1 &&
				gap > 2*failover.HeartbeatInterval {
				t.Errorf("after one of %d nodes stopped: no claim for %v", running, gap)
			}
		}
	})
}

// If the lease expired, a node that reaches only a promoted standby could switch the cluster to it.
func TestStalledClaimDoesNotLetLeaseExpire(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for _, nodes := range []uint16{1, 3} {
		t.Run(fmt.Sprint(nodes, " nodes"), func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				cluster := &fakeCluster{}
				cluster.startMembers(t, pgtest.StartPostgres(t), nodes)
				// The response arrives at the deadline, or just after it.
				for _, stall := range []time.Duration{failover.MaxStall, failover.MaxStall + time.Nanosecond} {
					cluster.update(func() { cluster.nextClaimDelay = stall })
					if _, gap := cluster.observeClaims(2 * failover.DatabaseLease); gap < failover.MaxStall ||
						gap > failover.MaxStall+failover.HeartbeatInterval {
						t.Errorf("stall of %v: no claim for %v", stall, gap)
					}
				}
			})
		})
	}
}

// Other nodes confirm later epochs while a node is paused in the middle of a check.
func TestPausedNodeDoesNotMistakeDatabaseForStaleCopy(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		cluster := &fakeCluster{}
		p := cluster.startMembers(t, pgtest.StartPostgres(t), 2)[0]
		conn, err := pgconn.ConnectConfig(t.Context(), &p.connConfig.Load().Config)
		mustSucceed(t, err)
		defer conn.Close(t.Context())
		tracker := &epochTracker{ownershipManager: p.ownershipManager, connectionID: 2}
		for _, check := range []pgconn.ValidateConnectFunc{p.checkDatabaseNotStale, tracker.recheckConn} {
			cluster.update(func() { cluster.nextStateDelay = failover.MaxStall })
			mustSucceed(t, check(t.Context(), conn))
		}
	})
}

// An operator who starts the old primary during a failover gets two primaries.
func TestAdviceDuringFailoverIsToWait(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		oldPrimary := pgtest.StartPostgres(t)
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
