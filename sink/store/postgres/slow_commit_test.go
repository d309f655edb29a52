package postgres

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/failover"
	"forebay/raftstate/fence"
	"forebay/sink"
	"forebay/sink/retry"
)

// The tests in this file cover "A slow database" in the package comment.

// watchInterval is how often these tests look at the nodes.
const watchInterval = 50 * time.Millisecond

// watch calls isDone repeatedly, and reports whether it has returned true within limit.
func watch(limit time.Duration, isDone func() bool) bool {
	for end := time.Now().Add(limit); !time.Now().After(end); time.Sleep(watchInterval) {
		if isDone() {
			return true
		}
	}
	return false
}

// maySend reports whether the node may start attempts for the deliveries in a queue.
func (f *fixture) maySend(queue sink.QueueID) bool {
	o := f.Ownership()
	return o.HasLease(time.Now()) && slices.Contains(o.Queues, queue)
}

// runWithControl runs a simulation twice. Its control lacks the protection that is being tested.
func runWithControl(t *testing.T, test func(t *testing.T, isControl bool)) {
	for name, isControl := range map[string]bool{"protected": false, "control": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) { test(t, isControl) })
		})
	}
}

func TestSlowCommitsEndNoLeaseAndPreventNoTakeover(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for _, syncTime := range []time.Duration{3 * time.Second, 8 * time.Second} {
		t.Run(syncTime.String(), func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				pg, cluster := pgtest.StartPostgres(t), &fakeCluster{}
				// As on some managed services, only the epoch identifies the database.
				pg.ExecSQL("REVOKE EXECUTE ON FUNCTION pg_control_system FROM PUBLIC")
				members := cluster.startMembers(t, pg, 3)
				var queues []sink.QueueID
				for _, m := range members {
					queues = append(queues, m.Ownership().Queues[0])
				}
				checkMembers := func() bool {
					for i, m := range members {
						if !m.maySend(queues[i]) || !m.Health().Up {
							t.Fatalf("node %d: ownership %+v, health %+v", i+1, m.Ownership(), m.Health())
						}
					}
					return false
				}
				pg.SlowDownCommits(syncTime)
				watch(txTimeout+failover.Target, checkMembers)

				members[2].stop()
				members = members[:2]
				var newOwner simulatedProcess
				if !watch(failover.QueueTakeover+2*failover.HeartbeatInterval+2*syncTime, func() bool {
					for _, m := range members {
						if m.maySend(queues[2]) {
							newOwner = m
						}
					}
					return checkMembers() || newOwner.fixture != nil
				}) {
					t.Fatal("the queue of the stopped node was not taken over")
				}
				if !newOwner.mayLackEarlierMessages(queues[2]) {
					t.Error("ordered endpoints do not wait after the takeover")
				}
				watch(2*failover.QueueLease, checkMembers)
				if newOwner.maySend(queues[2]) {
					t.Error("the empty queue was not deleted")
				}

				restarted := cluster.startMember(t, pg, pg.URL(), 3)
				if !watch(12*syncTime, func() bool { return checkMembers() || restarted.Health().Up }) {
					t.Errorf("the restarted node is not up: %+v", restarted.Health())
				}

				// The control commits its heartbeats durably.
				start := time.Now()
				members[0].confirmedAt.Store(nil)
				members[0].confirmedWhileSlowAt.Store(nil)
				mustSucceed(t, members[0].heartbeat(t.Context(), connect(t, pg.URL())))
				if elapsed := time.Since(start); elapsed < syncTime {
					t.Errorf("control: a durable heartbeat took only %v", elapsed)
				}
			})
		})
	}
}

// electingFencer is a cluster that can be without a leader for a while.
type electingFencer struct {
	*fakeCluster
	leaderAt atomic.Int64 // in Unix ns
	// Claim waits for the next leader, as on a node that has not yet noticed the loss.
	waitsForLeader bool
}

func (f *electingFencer) configure(c *Config) { c.Fencer = f }

func (f *electingFencer) loseLeaderFor(d time.Duration) {
	f.leaderAt.Store(time.Now().Add(d).UnixNano())
}

func (f *electingFencer) Claim(ctx context.Context, c fence.OwnershipClaim) (uint64, error) {
	wait := time.Until(time.Unix(0, f.leaderAt.Load()))
	if wait > 0 && (!f.waitsForLeader || retry.Sleep(ctx, wait) != nil) {
		return 0, errors.New("the cluster has no leader")
	}
	return f.fakeCluster.Claim(ctx, c)
}

// The node that fails is the Raft leader. An election takes up to 3 s, or 5 s after a split vote.
func TestElectionDuringSlowCommitsDelaysNoTakeover(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	const syncTime = 3 * time.Second
	for _, test := range []struct {
		election       time.Duration
		waitsForLeader bool
	}{{2 * time.Second, false}, {5 * time.Second, false}, {3 * time.Second, true}} {
		t.Run(fmt.Sprint(test), func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				pg, cluster := pgtest.StartPostgres(t), &fakeCluster{}
				fencer := &electingFencer{fakeCluster: cluster, waitsForLeader: test.waitsForLeader}
				var members []simulatedProcess
				var queues []sink.QueueID
				for node := range uint16(3) {
					m := cluster.startMember(t, pg, pg.URL(), node+1, fencer.configure)
					m.waitUntilUp(t)
					members, queues = append(members, m), append(queues, m.Ownership().Queues[0])
				}
				pg.SlowDownCommits(syncTime)
				time.Sleep(failover.Target + failover.HeartbeatInterval/2)
				members[2].stop()
				fencer.loseLeaderFor(test.election)
				lostAt, isTakenOver := time.Now(), false
				limit := failover.QueueTakeover + 2*failover.HeartbeatInterval + 2*syncTime
				if test.waitsForLeader {
					limit += test.election // the checks wait too, as they do on a fast database
				}
				watch(limit, func() bool {
					// A lease runs from the last confirmation, which a long election can outlast.
					elapsed := time.Since(lostAt)
					mayLapse := elapsed >= failover.QueueLease-failover.HeartbeatInterval &&
						elapsed <= test.election+failover.HeartbeatInterval
					for i, m := range members[:2] {
						if !m.maySend(queues[i]) && !mayLapse || !m.Health().Up {
							t.Fatalf("after %v, node %d: ownership %+v, health %+v",
								elapsed, i+1, m.Ownership(), m.Health())
						}
						if elapsed < test.election && m.Ownership().LeaseExpiry.After(lostAt.Add(failover.QueueLease)) {
							t.Fatalf("after %v, node %d has renewed its lease without a leader", elapsed, i+1)
						}
						isTakenOver = isTakenOver || m.maySend(queues[2])
					}
					return false
				})
				if !isTakenOver {
					t.Errorf("no takeover within %v", limit)
				}
			})
		})
	}
}

func TestElectionsDoNotChangeWhetherDatabaseCountsAsStuck(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		pg, cluster := pgtest.StartPostgres(t), &fakeCluster{}
		fencer := &electingFencer{fakeCluster: cluster}
		m := cluster.startMember(t, pg, pg.URL(), 1, fencer.configure)
		m.waitUntilUp(t)
		hasLease := func() bool { return m.Ownership().HasLease(time.Now()) }
		fencer.loseLeaderFor(txTimeout + failover.Target)
		if watch(txTimeout+2*failover.Target, func() bool { return !m.Health().Up || !hasLease() }) {
			t.Fatalf("healthy database: health %+v, lease %t", m.Health(), hasLease())
		}

		end := pg.SlowDownCommits(time.Hour)
		time.Sleep(txTimeout + failover.Target)
		fencer.loseLeaderFor(2 * time.Second)
		if watch(2*failover.Target, func() bool { return m.Health().Up || hasLease() }) {
			t.Fatalf("stuck database: health %+v, lease %t", m.Health(), hasLease())
		}

		fencer.loseLeaderFor(time.Hour)
		end()
		if !watch(failover.Target, func() bool { return m.Health().Up && hasLease() }) {
			t.Errorf("recovered database: health %+v, lease %t", m.Health(), hasLease())
		}
	})
}

// The server reports success for a commit that is canceled while it waits for a standby.
func TestCanceledHeartbeatRenewsNoLease(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		m := (*fakeCluster)(nil).startMember(t, pg, pg.URL(), 1)
		m.waitUntilUp(t)
		m.stop()
		pg.StallCommits()
		time.Sleep(failover.QueueLease)
		conn, err := connectOnce(t.Context(), m.newConnConfig())
		mustSucceed(t, err)
		defer conn.close(t.Context())
		ctx, cancel := context.WithTimeout(t.Context(), healthCheckTimeout)
		defer cancel()
		if err := m.heartbeat(ctx, conn.Conn); err == nil || m.Ownership().HasLease(time.Now()) {
			t.Errorf("error %v, ownership %+v", err, m.Ownership())
		}
	})
}

// The proxy keeps the node's first connection open, so only a time limit ends the node's wait.
func TestNodeThatStartsDuringStallFindsPromotedStandby(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for _, waitsFor := range []string{"its epoch", "another epoch", "its queue"} {
		t.Run(waitsFor, func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				primary, cluster := pgtest.StartPostgres(t), &fakeCluster{}
				standby := primary.StartStandby()
				previous := cluster.startMember(t, primary, primary.URL(), 1)
				previous.insertWhenStoreIsUp(t)
				time.Sleep(5 * failover.HeartbeatInterval / 2)
				primary.DetachStandby(standby)
				primary.StallCommits()
				const epochSQL = "SELECT epoch FROM cluster_owner"
				epoch := previous.queryInt(t, epochSQL)
				route, fencer := &proxy{from: primary}, &electingFencer{fakeCluster: cluster}
				switch waitsFor {
				case "another epoch":
					time.Sleep(2 * failover.HeartbeatInterval)
				case "its queue":
					fencer.loseLeaderFor(failover.Target)
				}
				previous.stop()

				m := cluster.startMember(t, primary, primary.URL(), 1, route.configure, fencer.configure)
				time.Sleep(txTimeout + failover.Target/2)
				if h := m.Health(); h.Up || h.FirstConnectPending ||
					!strings.Contains(h.Detail, errCommitsStalled.Error()) {
					t.Fatalf("health %+v, want down for lack of commits", h)
				}
				time.Sleep(2 * txTimeout)
				if n := m.queryInt(t, "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"); n > 1 {
					t.Errorf("%d statements have piled up", n)
				}
				standby.Promote()
				route.target.Store(standby)
				if !watch(txTimeout+failover.Target, func() bool { return m.Health().Up }) {
					t.Errorf("health %+v after the promotion", m.Health())
				}
				if n := m.queryInt(t, epochSQL); n != epoch {
					t.Errorf("the epoch of the stuck primary went from %d to %d", epoch, n)
				}
			})
		})
	}
}

// On a slow disk, creating a table takes a sync for each index.
func TestCreatingTablesMayOutlastTransactionTimeout(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		// The server's time limit runs on real time, so the test reads the limit.
		pg.ExecSQL(`CREATE FUNCTION check_timeout() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
			IF current_setting('statement_timeout')::interval < '10 min' AND EXISTS (
				SELECT FROM pg_event_trigger_ddl_commands() WHERE object_identity LIKE 'public.messages%')
			THEN RAISE 'statement_timeout is %', current_setting('statement_timeout');
			END IF; END $$`)
		pg.ExecSQL(`CREATE EVENT TRIGGER check_timeout ON ddl_command_end WHEN TAG IN ('CREATE TABLE')
			EXECUTE FUNCTION check_timeout()`)
		f := newUnstartedFixture(t, pg, pg.URL(), nil)
		f.start(t).waitUntilUp(t)
		f.gen.baseTime = time.Now().AddDate(0, 0, -10) // has no partition yet
		f.insert(t, f.gen.record("old"))

		// The node's own time limit runs on virtual time. The maintenance waits for a lock here.
		f.exec(t, "SELECT pg_advisory_lock($1)", partitionLockKey)
		time.Sleep(time.Minute + txTimeout + 2*cancelTimeout)
		if log := f.log.String(); strings.Contains(log, "level=WARN") || strings.Contains(log, "level=ERROR") {
			t.Error("a transaction has failed")
		}
	})
}

// A node sends one more heartbeat just before its queue would be taken over. The database loses that
// heartbeat, and the node loses the database. The control trusts its earlier observations.
func TestLostHeartbeatCausesNoEarlyTakeover(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for _, fault := range []string{"crash", "failover"} {
		t.Run(fault, func(t *testing.T) {
			t.Parallel()
			runWithControl(t, func(t *testing.T, isControl bool) { testLostHeartbeat(t, fault, isControl) })
		})
	}
}

func testLostHeartbeat(t *testing.T, fault string, isControl bool) {
	pg := pgtest.StartPostgres(t)
	var standby *pgtest.Postgres
	if fault == "failover" {
		standby = pg.StartStandby()
	} else { // the epochs must survive even so
		pg.ExecSQL("ALTER ROLE forebay SET synchronous_commit = off")
	}
	cluster := &fakeCluster{}
	members := cluster.startMembers(t, pg, 2)
	a, b, queue := members[0], members[1], members[0].Ownership().Queues[0]
	pg.SuspendWALWriter()
	a.setHeartbeatsStopped(true)
	var observed map[sink.QueueID]peerOwnedQueue
	watch(failover.Target, func() bool {
		b.heartbeatMu.Lock()
		defer b.heartbeatMu.Unlock()
		observed = maps.Clone(b.peerQueues)
		return observed[queue].heartbeatAge >= failover.QueueLease
	})
	const heartbeatSQL, epochSQL = "SELECT heartbeat FROM queues WHERE node = 1", "SELECT epoch FROM cluster_owner"
	mustSucceed(t, a.heartbeat(t.Context(), connect(t, pg.URL())))
	a.stop() // its lease keeps running
	heartbeat, epoch := b.queryInt(t, heartbeatSQL), b.queryInt(t, epochSQL)
	if standby != nil {
		pg.FailOver(standby)
	} else {
		pg.Kill()
		pg.Start()
	}
	if got := b.queryInt(t, heartbeatSQL); got != heartbeat-1 {
		t.Fatalf("the heartbeat went from %d to %d, want the last one to be lost", heartbeat, got)
	}
	if got := b.queryInt(t, epochSQL); got != epoch {
		t.Errorf("the epoch went from %d to %d, want none to be lost", epoch, got)
	}
	if isControl {
		cluster.update(func() { cluster.state.LastClaimMillis = 0 })
	}
	if !watch(failover.Target, func() bool {
		if isControl {
			b.heartbeatMu.Lock()
			b.peerQueues = observed
			b.heartbeatMu.Unlock()
		}
		return b.maySend(queue)
	}) {
		t.Fatalf("no takeover within %v", failover.Target)
	}
	if a.maySend(queue) != isControl {
		t.Errorf("taken over at %v; the lease ends at %v", time.Now(), a.Ownership().LeaseExpiry)
	}
}

// partitionedFencer is a node's connection to its cluster, which can be cut.
type partitionedFencer struct {
	*fakeCluster
	stateAtCut atomic.Pointer[fence.State]
	// After the cut, Claim still confirms the database.
	keepsConfirming bool
}

func (f *partitionedFencer) State() fence.State {
	if state := f.stateAtCut.Load(); state != nil {
		return *state
	}
	return f.fakeCluster.State()
}

func (f *partitionedFencer) Claim(ctx context.Context, c fence.OwnershipClaim) (uint64, error) {
	switch {
	case f.stateAtCut.Load() == nil:
		return f.fakeCluster.Claim(ctx, c)
	case f.keepsConfirming:
		return 0, fence.ErrEpochUnconfirmed
	}
	return 0, errors.New("the cluster has no leader")
}

// proxy leads the connections for one server to another, from the time that target is set. Like
// most proxies, it leaves open connections alone.
type proxy struct {
	sink.Network
	from   *pgtest.Postgres
	target atomic.Pointer[pgtest.Postgres]
}

func (p *proxy) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	if target := p.target.Load(); target != nil {
		address = strings.Replace(address, p.from.Dir(), target.Dir(), 1)
	}
	return p.Network.DialContext(ctx, network, address)
}

func (p *proxy) configure(c *Config) { p.Network, c.Network = c.Network, p }

// A partition leaves one node with a primary whose synchronous standby is then promoted. That primary
// still takes asynchronous commits. The control does not notice that it has lost its cluster.
func TestDeposedPrimaryRenewsNoLease(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	runWithControl(t, func(t *testing.T, isControl bool) {
		primary, cluster := pgtest.StartPostgres(t), &fakeCluster{}
		standby := primary.StartStandby()
		fencer := &partitionedFencer{fakeCluster: cluster, keepsConfirming: isControl}
		a := cluster.startMember(t, primary, primary.URL(), 1, func(c *Config) { c.Fencer = fencer })
		a.insertWhenStoreIsUp(t)
		route := &proxy{from: primary}
		b := cluster.startMember(t, primary, primary.URL(), 2, route.configure)
		b.insertWhenStoreIsUp(t)
		time.Sleep(5 * failover.HeartbeatInterval / 2)
		queue := a.Ownership().Queues[0]

		fencer.stateAtCut.Store(new(cluster.State()))
		primary.StallCommits()
		standby.Promote()
		route.target.Store(standby)
		sim.NetworkOf(t).Partition("node2", primary.Host())
		// The node and the primary have failed together, so the two waits add up.
		if !watch(2*failover.Target, func() bool { return b.maySend(queue) }) {
			t.Fatal("the queue was not taken over")
		}
		if got := watch(failover.Target, func() bool { return a.maySend(queue) }); got != isControl {
			t.Errorf("both nodes may send from the queue: %t, want %t", got, isControl)
		}
		const ownerSQL = "SELECT node FROM queues WHERE queue = $1 AND NOT pg_is_in_recovery()"
		if node := a.queryInt(t, ownerSQL, queue); node != 1 {
			t.Errorf("on the old primary, the queue belongs to node %d, want 1", node)
		}
	})
}

func TestStandbyReplacesPrimaryThatHasLostIt(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	testFailoverFromStuckPrimary(t, (*pgtest.Postgres).StallCommits)
}

// testFailoverFromStuckPrimary keeps a primary from committing, while it still responds. The standby
// then has every acknowledged commit, and must take its place however late it is promoted. In the
// control, epochs become visible without being durable, and the standby looks stale.
func testFailoverFromStuckPrimary(t *testing.T, stall func(*pgtest.Postgres)) {
	for _, test := range []struct {
		stuckFor  time.Duration
		isControl bool
	}{
		{0, false},
		{txTimeout / 2, false},
		{fence.MaxFailoverLag + failover.Target, false},
		{fence.MaxFailoverLag + failover.Target, true},
	} {
		t.Run(fmt.Sprintf("stuck for %v, control %t", test.stuckFor, test.isControl), func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				primary, cluster := pgtest.StartPostgres(t, pgtest.WithFsync()), &fakeCluster{}
				standby := primary.StartStandby()
				routes := []*proxy{{from: primary}, {from: primary}}
				var members []simulatedProcess
				for i, route := range routes {
					m := cluster.startMember(t, primary, primary.URL(), uint16(i+1), route.configure)
					m.insertWhenStoreIsUp(t)
					members = append(members, m)
				}
				time.Sleep(5 * failover.HeartbeatInterval / 2)
				primary.DetachStandby(standby)
				stall(primary)
				conn, epoch := connect(t, primary.URL()), members[0].queryInt(t, "SELECT epoch FROM cluster_owner")
				if test.isControl {
					for _, m := range members {
						m.stop()
					}
					tracker := &epochTracker{ownershipManager: members[0].ownershipManager}
					watch(test.stuckFor, func() bool {
						mustSucceed(t, tracker.checkNewConn(t.Context(), conn.PgConn()))
						_, err := conn.Exec(t.Context(), "UPDATE cluster_owner SET epoch = $1 WHERE "+asyncCommitSQL,
							tracker.epoch)
						mustSucceed(t, err)
						time.Sleep(failover.Target / 2)
						return false
					})
					standby.Promote()
					routes[0].target.Store(standby)
					node := cluster.startMember(t, primary, primary.URL(), 3, routes[0].configure)
					time.Sleep(failover.Target)
					if h := node.Health(); h.Up || !strings.Contains(h.Detail, "this copy is behind by") {
						t.Errorf("control: health %+v, want the standby to be rejected", h)
					}
					return
				}

				time.Sleep(test.stuckFor)
				for _, m := range members {
					h, hasLease := m.Health(), m.Ownership().HasLease(time.Now())
					if test.stuckFor > txTimeout &&
						(h.Up || hasLease || h.Detail != describeWithRemedy(errCommitsStalled)) {
						t.Errorf("health %+v, lease %t; want down for lack of commits", h, hasLease)
					}
				}
				standby.Promote()
				promotedAt := time.Now()
				for _, route := range routes {
					route.target.Store(standby)
				}
				for _, m := range members {
					m.insertWhenStoreIsUp(t)
					watch(failover.Target, func() bool { return m.Ownership().HasLease(time.Now()) })
				}
				if elapsed := time.Since(promotedAt); elapsed > failover.Target || cluster.State().DeliveryPaused {
					t.Errorf("recovered after %v, with the state %+v", elapsed, cluster.State())
				}
				if n := members[0].queryInt(t, "SELECT epoch FROM cluster_owner"); n != epoch {
					t.Errorf("the epoch of the stuck primary went from %d to %d", epoch, n)
				}
				if n := (&fixture{url: standby.URL()}).queryInt(t, "SELECT count(*) FROM messages"); n != 4 {
					t.Errorf("the standby has %d messages, want 4", n)
				}
			})
		})
	}
}
