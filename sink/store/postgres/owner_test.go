package postgres

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/failover"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// startNode starts a store that has a node number, and therefore its own delivery queue.
func startNode(t *testing.T, pg *pgtest.Postgres, url string, number uint16) *fixture {
	t.Helper()
	f := newUnstartedFixture(t, pg, url, func(c *Config) { c.Node, c.Format = number, sinktest.NewestFormat() })
	f.gen.nodeNumber = number
	sinktest.StartStore(t, f.Store)
	return f
}

// waitForTakeover waits until the node owns the queue.
func (f *fixture) waitForTakeover(t *testing.T, queue sink.QueueID) {
	t.Helper()
	eventually(t, "takeover", func() error {
		if queues := f.Ownership().Queues; !slices.Contains(queues, queue) {
			return fmt.Errorf("the node owns the queues %v", queues)
		}
		return nil
	})
}

// setHeartbeatsStopped stops or resumes the heartbeats of a node, to simulate a frozen process.
func (f *fixture) setHeartbeatsStopped(stopped bool) {
	f.ownershipManager.heartbeatMu.Lock()
	defer f.ownershipManager.heartbeatMu.Unlock()
	f.ownershipManager.queuesReleased = stopped
}

// webhookRecords returns webhook messages, which the store queues for delivery.
func (g *recordGenerator) webhookRecords(count int) []message.Record {
	batch := g.records(count)
	for i := range batch {
		batch[i].Channel, batch[i].Destination = message.ChannelWebhook, "webhook:a.example:443"
	}
	return batch
}

// readyDeliveries returns the ready deliveries in the queues that the node owns.
func (f *fixture) readyDeliveries(t *testing.T) (deliveries []*sink.Delivery) {
	t.Helper()
	for _, q := range f.Ownership().Queues {
		subqueues, err := f.ScanSubqueues(context.Background(), sink.Subqueue{Queue: q, Priority: message.Normal}, 100)
		for _, subqueue := range subqueues {
			found, _, errRead := f.ReadSubqueues(context.Background(),
				[]sink.SubqueueCursor{{Subqueue: subqueue, Limit: 10_000}}, math.MaxInt)
			deliveries, err = append(deliveries, found...), errors.Join(err, errRead)
		}
		if err != nil {
			t.Fatalf("scan queue %d: %v", q, err)
		}
	}
	return deliveries
}

// markDelivered records the deliveries as delivered.
func (f *fixture) markDelivered(t *testing.T, deliveries []*sink.Delivery) {
	t.Helper()
	var changes []sink.DeliveryChange
	for _, d := range deliveries {
		changes = append(changes, sink.DeliveryChange{
			Delivery: d, State: message.State{Status: message.Delivered, Attempts: make([]message.Attempt, 1)},
		})
	}
	if err := f.RecordChanges(context.Background(), changes); err != nil {
		t.Fatalf("record: %v", err)
	}
}

// testFrozenNodeQueueIsTakenOver freezes a node so that it stops sending heartbeats. Another node
// must take over the frozen node's delivery queue, but only once the frozen node's lease
// has expired. When the frozen node resumes, it must continue with a new queue.
// Recording the outcomes of its earlier attempts must not reschedule deliveries in the old queue.
func testFrozenNodeQueueIsTakenOver(t *testing.T, pg *pgtest.Postgres) {
	url := pg.NewDatabase()
	a, b := startNode(t, pg, url, 1), startNode(t, pg, url, 2)
	batch := a.gen.webhookRecords(20)
	batch[19].SendAt = batch[19].AcceptedAt().Add(time.Hour)
	a.insert(t, batch...)
	deliveries := a.readyDeliveries(t)
	if len(deliveries) != 19 || len(b.readyDeliveries(t)) != 0 {
		t.Fatalf("the owner has %d ready deliveries and the other node %d, want 19 and 0",
			len(deliveries), len(b.readyDeliveries(t)))
	}
	lostQueue := a.Ownership().Queues[0]

	a.setHeartbeatsStopped(true)
	leaseExpiry := a.Ownership().LeaseExpiry
	b.waitForTakeover(t, lostQueue)
	// The new owner needs up to one interval to see the last heartbeat, and one to see that it is old.
	if delay := time.Since(leaseExpiry); delay <= 0 ||
		delay > failover.QueueTakeover-failover.QueueLease+2*failover.HeartbeatInterval {
		t.Errorf("taken over %v after the lease expired, want within two heartbeat intervals", delay)
	}
	if got := b.readyDeliveries(t); len(got) != 19 {
		t.Fatalf("%d ready at the new owner, want 19", len(got))
	}
	if node, err := b.FindQueueOwner(context.Background(), batch[19].ID); err != nil || node != 2 {
		t.Errorf("the scheduled message is at node %d, error %v", node, err)
	}
	// The frozen node resumes its heartbeats, but does not know yet that its queue was taken over.
	a.setHeartbeatsStopped(false)

	lateChange := sink.DeliveryChange{Delivery: deliveries[0], State: deliveries[0].Record.State, RetryDelay: time.Hour}
	lateChange.State.Attempts = make([]message.Attempt, 1)
	if err := a.RecordChanges(context.Background(), []sink.DeliveryChange{lateChange}); err != nil {
		t.Fatalf("record late: %v", err)
	}
	if r, err := a.Get(context.Background(), "", deliveries[0].Record.ID); err != nil || len(r.Attempts) != 1 {
		t.Errorf("the late attempt was not recorded: %d attempts, error %v", len(r.Attempts), err)
	}
	a.insert(t, a.gen.webhookRecords(5)...)
	if queues := a.Ownership().Queues; len(queues) != 1 || queues[0] == lostQueue || len(a.readyDeliveries(t)) != 5 {
		t.Errorf("the resumed node has queues %v with %d deliveries, want a new queue with 5",
			queues, len(a.readyDeliveries(t)))
	}
	got := b.readyDeliveries(t)
	if len(got) != 19 {
		t.Errorf("%d ready at the new owner after the late record, want 19", len(got))
	}
	// A queue that was taken over is deleted once it is empty.
	scheduled, _, err := b.FindOwnedDeliveries(context.Background(), []message.ID{batch[19].ID})
	if err != nil || len(scheduled) != 1 {
		t.Fatalf("find: got %d deliveries, %v", len(scheduled), err)
	}
	b.markDelivered(t, got)
	if n := b.queryInt(t, "SELECT count(*) FROM queues"); n != 3 {
		t.Errorf("%d queues, want 3: one still has a scheduled message", n)
	}
	b.markDelivered(t, scheduled)
	eventually(t, "the empty queue is deleted", func() error {
		if queues := b.Ownership().Queues; len(queues) != 1 {
			return fmt.Errorf("%v", queues)
		}
		return nil
	})
}

// freezeInInsert stops the node in a transaction that holds the locks of an insert.
func (f *fixture) freezeInInsert(t *testing.T) {
	t.Helper()
	f.setHeartbeatsStopped(true)
	conn := connect(t, f.url)
	if err := f.beginTx(t.Context(), conn, pgx.ReadCommitted, time.Hour); err != nil {
		t.Fatal(err)
	}
	_, err := conn.Exec(t.Context(), "SELECT FROM queues WHERE owner = $1 FOR KEY SHARE", f.processID)
	if err == nil {
		_, err = conn.Exec(t.Context(), "LOCK claims IN ROW EXCLUSIVE MODE")
	}
	if err != nil {
		t.Fatal(err)
	}
}

// testFrozenNodeLosesItsLocks checks that a node's open transaction delays neither the takeover of
// its queue nor the node's next process. The transactions of other nodes must continue.
func testFrozenNodeLosesItsLocks(t *testing.T, pg *pgtest.Postgres) {
	checkFrozenNodeLosesItsLocks(t, pg, pg.NewDatabase())
}

func TestFrozenNodeWithSecondRoleLosesItsLocks(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		checkFrozenNodeLosesItsLocks(t, pg, createSecondRole(pg))
	})
}

// createSecondRole returns the URL of a role that acts as the database's owner, as the manual
// prescribes for a rotation between two roles. The owner has no rights over that role's sessions.
func createSecondRole(pg *pgtest.Postgres) (url string) {
	pg.ExecSQL("CREATE ROLE forebay_clone LOGIN IN ROLE forebay; ALTER ROLE forebay_clone SET role = forebay")
	return pg.URL() + "&user=forebay_clone"
}

func checkFrozenNodeLosesItsLocks(t *testing.T, pg *pgtest.Postgres, url string) {
	const countLocksSQL = `SELECT count(*) FROM pg_locks WHERE relation = 'claims'::regclass
		AND database = (SELECT oid FROM pg_database WHERE datname = current_database())`
	a, b := startNode(t, pg, url, 1), startNode(t, pg, url, 2)
	healthyTx := connect(t, url)
	if err := b.beginTx(t.Context(), healthyTx, pgx.ReadCommitted, time.Hour); err != nil {
		t.Fatal(err)
	}
	a.freezeInInsert(t)
	if b.queryInt(t, countLocksSQL) == 0 {
		t.Fatal("the frozen node holds no lock")
	}
	start := time.Now()
	b.waitForTakeover(t, a.Ownership().Queues[0])
	if elapsed, locks := time.Since(start), b.queryInt(t, countLocksSQL); elapsed > failover.Target || locks > 0 {
		t.Errorf("taken over after %v, with %d locks left", elapsed, locks)
	}
	if _, err := healthyTx.Exec(t.Context(), "COMMIT"); err != nil {
		t.Errorf("the transaction of the healthy node failed: %v", err)
	}

	b.freezeInInsert(t)
	start = time.Now()
	restarted := startNode(t, pg, url, 2)
	if elapsed := time.Since(start); elapsed >= failover.QueueLease ||
		!slices.Contains(restarted.Ownership().Queues, b.Ownership().Queues[0]) {
		t.Errorf("the next process has the queues %v after %v", restarted.Ownership().Queues, elapsed)
	}
}

func testReleasedQueueIsTakenOverAtNextCheck(t *testing.T, pg *pgtest.Postgres) {
	url := pg.NewDatabase()
	a, b := startNode(t, pg, url, 1), startNode(t, pg, url, 2)
	if err := a.ReleaseQueues(t.Context()); err != nil {
		t.Fatal(err)
	}
	time.Sleep(failover.HeartbeatInterval)
	synctest.Wait()
	if queues := b.Ownership().Queues; !slices.Contains(queues, a.Ownership().Queues[0]) {
		t.Errorf("the other node has the queues %v, without the released one", queues)
	}
}

// testRestartReclaimsQueue checks that a restarted node takes back its own delivery queue. It also
// starts several processes concurrently, and checks that each delivery ends up with exactly one
// owner.
func testRestartReclaimsQueue(t *testing.T, pg *pgtest.Postgres) {
	url := pg.NewDatabase()
	firstProcess := startNode(t, pg, url, 1)
	batch := firstProcess.gen.webhookRecords(10)
	firstProcess.insert(t, batch...)
	queue := firstProcess.Ownership().Queues[0]
	restartedNode := startNode(t, pg, url, 1)
	if got := restartedNode.Ownership().Queues; !slices.Equal(got, []sink.QueueID{queue}) ||
		len(restartedNode.readyDeliveries(t)) != 10 {
		t.Fatalf("the restarted node has queues %v with %d deliveries, want %d with 10",
			got, len(restartedNode.readyDeliveries(t)), queue)
	}
	var concurrentProcesses []simulatedProcess
	for range 4 {
		concurrentProcesses = append(concurrentProcesses,
			newUnstartedFixture(t, pg, url, func(c *Config) { c.Node = 1 }).start(t))
	}
	for _, p := range concurrentProcesses {
		p.waitUntilUp(t)
		p.stop()
	}
	newestProcess := startNode(t, pg, url, 1)
	// The two older processes, firstProcess and restartedNode, have lost their delivery queues to a
	// newer process. Wait until they notice the loss at their next heartbeat.
	time.Sleep(2 * failover.HeartbeatInterval)
	synctest.Wait()
	if n := len(firstProcess.Ownership().Queues) + len(restartedNode.Ownership().Queues); n != 2 ||
		slices.Equal(firstProcess.Ownership().Queues, restartedNode.Ownership().Queues) {
		t.Errorf("the processes that lost their queue have queues %v and %v, want a new queue each",
			firstProcess.Ownership().Queues, restartedNode.Ownership().Queues)
	}
	if got := newestProcess.readyDeliveries(t); len(got) != 10 ||
		len(firstProcess.readyDeliveries(t))+len(restartedNode.readyDeliveries(t)) != 0 {
		t.Errorf("the last process has %d deliveries and the others %d and %d, want 10, 0 and 0",
			len(got), len(firstProcess.readyDeliveries(t)), len(restartedNode.readyDeliveries(t)))
	}
}

// testInsertDuringTakeover repeatedly takes over a node's delivery queue while the node is
// inserting messages. Once a queue has been taken over, no new delivery may enter that queue.
func testInsertDuringTakeover(t *testing.T, pg *pgtest.Postgres) {
	url := pg.NewDatabase()
	a, b := startNode(t, pg, url, 1), startNode(t, pg, url, 2)
	countAtTakeover := make(map[sink.QueueID]int) // the number of deliveries in each queue at its takeover
	conn := connect(t, url)
	takeOver := func() {
		var writers sync.WaitGroup
		defer writers.Wait()
		const writerCount, insertCount = 4, 3
		inserted := make(chan struct{}, writerCount*insertCount)
		for range writerCount {
			writers.Go(func() {
				for range insertCount {
					if _, err := a.Insert(t.Context(), a.gen.webhookRecords(5)); err != nil {
						t.Errorf("insert: %v", err)
					}
					inserted <- struct{}{}
				}
			})
		}
		// The previous takeover left the first node without a delivery queue, but a successful
		// insert means that the node owns a queue again. Wait only for the first insert, so that
		// the other inserts are still in flight during this takeover.
		<-inserted
		queue := a.Ownership().Queues[0]
		tag, err := conn.Exec(t.Context(), takeOverQueuesSQL+"queue = $5 AND owner = $6 FOR UPDATE)",
			append(b.ownershipManager.queueStatementArgs(), int32(queue), a.ownershipManager.processID)...)
		if err != nil || tag.RowsAffected() != 1 {
			t.Fatalf("take over queue %d: %d rows, error %v", queue, tag.RowsAffected(), err)
		}
		var count int
		if err := conn.QueryRow(t.Context(), "SELECT count(*) FROM deliveries WHERE queue = $1", int32(queue)).
			Scan(&count); err != nil {
			t.Fatalf("count deliveries: %v", err)
		}
		countAtTakeover[queue] = count
	}
	for range testenv.IterationCount(6, 100) {
		takeOver()
	}
	for queue, n := range countAtTakeover {
		if got := a.queryInt(t, "SELECT count(*) FROM deliveries WHERE queue = $1", int32(queue)); got != n {
			t.Errorf("queue %d had %d deliveries when it was taken over, and has %d", queue, n, got)
		}
	}
	if n := a.queryInt(t, "SELECT count(*) FROM deliveries JOIN queues USING (queue)"); n != int(a.gen.seq) {
		t.Errorf("%d deliveries have an owner, want %d", n, a.gen.seq)
	}
}

// testInsertFailsWhileNodeKeepsLosingQueueOwnership simulates a node that loses ownership of each
// new delivery queue immediately. For as long as that continues, the node's inserts must fail with
// an error that says the store is unavailable.
func testInsertFailsWhileNodeKeepsLosingQueueOwnership(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	f.exec(t,
		`CREATE FUNCTION lose() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.queue := NULL; RETURN NEW; END $$;
		CREATE TRIGGER lose BEFORE INSERT ON deliveries FOR EACH ROW EXECUTE FUNCTION lose()`)
	batch := f.gen.webhookRecords(1)
	if _, err := f.Insert(t.Context(), batch); !errors.As(err, new(*sink.UnavailableError)) {
		t.Errorf("insert: got error %v, want UnavailableError", err)
	}
	f.exec(t, "DROP TRIGGER lose ON deliveries")
	f.insert(t, batch...)
}

// testHeartbeatPublishesAttemptTimeout checks that a heartbeat writes Settings.AttemptTimeout to
// the queues table. Other nodes use that value to decide when they may take over the queue.
func testHeartbeatPublishesAttemptTimeout(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	settings := f.Store.Settings()
	settings.AttemptTimeout = 5 * time.Minute
	if err := f.Store.Configure(settings); err != nil {
		t.Fatal(err)
	}
	if err := f.ownershipManager.heartbeat(t.Context(), connect(t, f.url)); err != nil {
		t.Fatal(err)
	}
	if n := f.queryInt(t, "SELECT timeout_ms FROM queues WHERE node = 7"); n != 300_000 {
		t.Errorf("timeout_ms = %d, want 300000", n)
	}
}

// TestOnlyObservedSilenceCausesQueueTakeover reads another node's heartbeat after each of a list of
// gaps. The last read of each list, and no earlier one, must take over the queue.
func TestOnlyObservedSilenceCausesQueueTakeover(t *testing.T) {
	testenv.SkipIfShort(t)
	const s, heartbeat = time.Second, -1
	repeat := func(count int) []time.Duration { return slices.Repeat([]time.Duration{s}, count) }
	sim.Run(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		for _, test := range []struct {
			name                                      string
			gaps                                      []time.Duration
			isReachable, hasReachedServer, isReplaced bool
		}{
			{name: "silence", gaps: repeat(5)},
			{name: "a heartbeat restarts the count",
				gaps: slices.Concat(repeat(4), []time.Duration{heartbeat}, repeat(5))},
			{name: "a stall counts as 1.5 s", gaps: []time.Duration{s, 3 * s, s, s}},
			{name: "an outage restarts the count",
				gaps: slices.Concat(repeat(4), []time.Duration{time.Hour}, repeat(5))},
			{name: "a running node has lost the database", gaps: repeat(5), isReachable: true, hasReachedServer: true},
			{name: "a running node is late after a failover", gaps: repeat(15 + 5), isReachable: true},
			{name: "a node was replaced during an outage", gaps: repeat(5), isReachable: true, isReplaced: true},
		} {
			f := newFixtureOnServer(t, pg, func(c *Config) {
				c.Node = 1
				if test.isReplaced {
					c.Node, c.DataDirID = 2, "new disk"
				}
				c.IsReachable = func(node uint16) bool { return node == 2 && test.isReachable }
			})
			f.setHeartbeatsStopped(true) // only the test reads the heartbeats
			f.exec(t, `INSERT INTO queues (created_by, node, data_dir_id, owner, timeout_ms, server_id)
				SELECT 2, 2, 'node-2', $1, 5000, CASE WHEN $2 THEN server_id ELSE 'old' END FROM queues`, [16]byte{1},
				test.hasReachedServer)
			conn := connect(t, f.url)
			for i, gap := range slices.Concat([]time.Duration{0}, test.gaps) {
				if gap == heartbeat {
					f.exec(t, "UPDATE queues SET heartbeat = heartbeat + 1 WHERE node = 2")
				}
				// Move the previous read into the past, which is cheaper than sleeping.
				for queue, peer := range f.peerQueues {
					peer.observedAt = peer.observedAt.Add(-max(gap, 0))
					f.peerQueues[queue] = peer
				}
				f.heartbeatMu.Lock()
				err := f.takeOverStaleQueuesLocked(t.Context(), conn, nil)
				f.heartbeatMu.Unlock()
				if err != nil {
					t.Fatal(err)
				}
				if got, want := len(f.Ownership().Queues) > 1, i == len(test.gaps); got != want {
					t.Errorf("%s: read %d: taken over: %v, want %v", test.name, i, got, want)
				}
			}
		}
	})
}

// testStoreWithoutNodeIDCreatesNoDeliveryQueue opens a store without a node number, as command-line
// tools do. The store must create no delivery queue, and must refuse to insert messages that need
// delivery.
func testStoreWithoutNodeIDCreatesNoDeliveryQueue(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	var unavailable *sink.UnavailableError
	if _, err := f.Insert(context.Background(), f.gen.webhookRecords(1)); err == nil || errors.As(err, &unavailable) {
		t.Errorf("insert a delivery without a queue: error %v", err)
	}
	if n := f.queryInt(t, "SELECT count(*) FROM queues"); n != 0 {
		t.Errorf("%d queues, want none", n)
	}
}

func TestBusyNodeKeepsLeaseWhileMonitorCannotConnect(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.Node, c.MaxPoolSize = 1, 1 })
		f.insert(t, f.gen.records(1)...)
		f.pg.ExecSQL("ALTER ROLE forebay CONNECTION LIMIT 1")
		f.pg.ExecSQL(`SELECT pg_terminate_backend(pid) FROM (SELECT pid FROM pg_stat_activity
			WHERE usename = 'forebay' ORDER BY backend_start LIMIT 1) AS monitor`)
		for end := time.Now().Add(2 * failover.QueueLease); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
			f.insert(t, f.gen.records(1)...)
			if time.Now().After(f.Ownership().LeaseExpiry) {
				t.Fatal("the lease has expired")
			}
		}
		if n := f.queryInt(t, "SELECT count(*) FROM pg_stat_activity WHERE usename = 'forebay'"); n != 1 {
			t.Errorf("the store has %d connections, want only that of the pool", n)
		}
	})
}
