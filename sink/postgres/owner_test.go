package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/testenv"
	"forebay/appliance/testenv/sim"
	"forebay/sink"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// newNode starts a store that is a node with a queue.
func newNode(t *testing.T, pg *sinktest.Postgres, url string, number uint16) *world {
	t.Helper()
	w := downWorld(t, pg, url, func(c *Config) { c.Node, c.AttemptTimeout = number, 10*time.Second })
	w.n.number = number
	sinktest.StartStore(t, w.Store)
	return w
}

// setSilent stops or resumes the beats of a node, as if its process were frozen.
func (w *world) setSilent(silent bool) {
	w.queueOwner.heartbeatMu.Lock()
	defer w.queueOwner.heartbeatMu.Unlock()
	w.queueOwner.hasLeft = silent
}

// letters are messages that have to be sent.
func (n *node) letters(count int) []message.Record {
	batch := n.records(count)
	for i := range batch {
		batch[i].Channel, batch[i].Destination = message.ChannelWebhook, "webhook:a.example:443"
	}
	return batch
}

// ready returns the deliveries that a node finds in its queues.
func (w *world) ready(t *testing.T) (all []*sink.Delivery) {
	t.Helper()
	for _, q := range w.Ownership().Queues {
		flows, err := w.ScanFlows(context.Background(), sink.Flow{Queue: q, Priority: message.Normal}, 100)
		for _, f := range flows {
			found, errRead := w.ReadFlows(context.Background(), []sink.Cursor{{Flow: f, Limit: 10_000}})
			all, err = append(all, found...), errors.Join(err, errRead)
		}
		if err != nil {
			t.Fatalf("scan queue %d: %v", q, err)
		}
	}
	return all
}

// ends records the end of deliveries.
func (w *world) ends(t *testing.T, all []*sink.Delivery) {
	t.Helper()
	var changes []sink.Change
	for _, d := range all {
		changes = append(changes, sink.Change{Delivery: d, State: message.State{Status: message.Delivered, Attempts: make([]message.Attempt, 1)}})
	}
	if err := w.RecordChanges(context.Background(), changes); err != nil {
		t.Fatalf("record: %v", err)
	}
}

// testTakeOver: the queue of a node that falls silent goes to another, not before the last
// attempt of the silent one must have ended. When that wakes up, it goes on with a new
// queue, and what it still records does not disturb the new owner.
func testTakeOver(t *testing.T, pg *sinktest.Postgres) {
	url := pg.NewDatabase()
	a, b := newNode(t, pg, url, 1), newNode(t, pg, url, 2)
	batch := a.n.letters(20)
	batch[19].SendAt = batch[19].AcceptedAt().Add(time.Hour)
	a.insert(t, batch...)
	of := a.ready(t)
	if len(of) != 19 || len(b.ready(t)) != 0 {
		t.Fatalf("%d ready at their node, %d at the other", len(of), len(b.ready(t)))
	}
	lost := a.Ownership().Queues[0]

	a.setSilent(true)
	until := a.Ownership().LeaseExpiry
	eventually(t, "take-over", func() error {
		if !slices.Contains(b.Ownership().Queues, lost) {
			return fmt.Errorf("%v", b.Ownership().Queues)
		}
		return nil
	})
	// The other node needs one beat to see the last beat of the silent one.
	if delay := time.Since(until.Add(a.cfg.AttemptTimeout)); delay < 0 || delay > heartbeatInterval+healthCheckInterval {
		t.Errorf("taken over %v after the last attempt had to end, want within a beat", delay)
	}
	if got := b.ready(t); len(got) != 19 {
		t.Fatalf("%d ready at the new owner, want 19", len(got))
	}
	if _, node, err := b.FindDelivery(context.Background(), batch[19].ID); err != nil || node != 2 {
		t.Errorf("the scheduled message is at node %d, error %v", node, err)
	}
	a.setSilent(false) // it does not know yet

	late := sink.Change{Delivery: of[0], State: of[0].Record.State, RetryDelay: time.Hour}
	late.State.Attempts = make([]message.Attempt, 1)
	if err := a.RecordChanges(context.Background(), []sink.Change{late}); err != nil {
		t.Fatalf("record late: %v", err)
	}
	if r, err := a.Get(context.Background(), "", of[0].Record.ID); err != nil || len(r.Attempts) != 1 {
		t.Errorf("the late attempt is not in the message: %d attempts, error %v", len(r.Attempts), err)
	}
	a.insert(t, a.n.letters(5)...)
	if now := a.Ownership().Queues; len(now) != 1 || now[0] == lost || len(a.ready(t)) != 5 {
		t.Errorf("the node that woke up has queues %v with %d deliveries, want a new one with 5", now, len(a.ready(t)))
	}
	got := b.ready(t)
	if len(got) != 19 {
		t.Errorf("%d ready at the new owner after the late record, want 19", len(got))
	}
	// An adopted queue goes when it is empty.
	scheduled, _, err := b.FindDelivery(context.Background(), batch[19].ID)
	if err != nil {
		t.Fatalf("find: %v", err)
	}
	b.ends(t, got)
	if n := b.number(t, "SELECT count(*) FROM queues"); n != 3 {
		t.Errorf("%d queues, want 3: one still has a scheduled message", n)
	}
	b.ends(t, []*sink.Delivery{scheduled})
	eventually(t, "the empty queue", func() error {
		if queues := b.Ownership().Queues; len(queues) != 1 {
			return fmt.Errorf("%v", queues)
		}
		return nil
	})
}

// testStarts: a start gets back what its node had, and of several at once each
// delivery has one owner.
func testStarts(t *testing.T, pg *sinktest.Postgres) {
	url := pg.NewDatabase()
	first := newNode(t, pg, url, 1)
	batch := first.n.letters(10)
	first.insert(t, batch...)
	queue := first.Ownership().Queues[0]
	again := newNode(t, pg, url, 1)
	if got := again.Ownership().Queues; !slices.Equal(got, []sink.QueueID{queue}) || len(again.ready(t)) != 10 {
		t.Fatalf("the new start has queues %v with %d deliveries, want %d with 10", got, len(again.ready(t)), queue)
	}
	var concurrent []process
	for range 4 {
		concurrent = append(concurrent, downWorld(t, pg, url, func(c *Config) { c.Node = 1 }).begin(t))
	}
	for _, p := range concurrent {
		p.isUp(t)
		p.stop()
	}
	last := newNode(t, pg, url, 1)
	time.Sleep(heartbeatInterval + healthCheckInterval) // the earlier starts notice their loss with the next beat
	synctest.Wait()
	if n := len(first.Ownership().Queues) + len(again.Ownership().Queues); n != 2 || slices.Equal(first.Ownership().Queues, again.Ownership().Queues) {
		t.Errorf("queues %v and %v of starts that have lost theirs", first.Ownership().Queues, again.Ownership().Queues)
	}
	if got := last.ready(t); len(got) != 10 || len(first.ready(t))+len(again.ready(t)) != 0 {
		t.Errorf("the last start has %d deliveries, the others %d and %d", len(got), len(first.ready(t)), len(again.ready(t)))
	}
}

// testInsertAgainstTakeOver: while a node inserts, its queue is taken from it again and
// again. Nothing comes into a queue behind its new owner's back.
func testInsertAgainstTakeOver(t *testing.T, pg *sinktest.Postgres) {
	url := pg.NewDatabase()
	a, b := newNode(t, pg, url, 1), newNode(t, pg, url, 2)
	taken := make(map[sink.QueueID]int) // how many deliveries each had when it was taken over
	conn := connect(t, url)
	takeOver := func() {
		var writers sync.WaitGroup
		defer writers.Wait()
		const writerCount, insertCount = 4, 3
		inserted := make(chan struct{}, writerCount*insertCount)
		for range writerCount {
			writers.Go(func() {
				for range insertCount {
					if _, err := a.Insert(t.Context(), a.n.letters(5)); err != nil {
						t.Errorf("insert: %v", err)
					}
					inserted <- struct{}{}
				}
			})
		}
		<-inserted // the node has a queue again, and the other inserts are in flight
		queue := a.Ownership().Queues[0]
		tag, err := conn.Exec(t.Context(), takeOverQueuesSQL+"queue = $5 AND owner = $6 FOR UPDATE)", append(b.queueOwner.queueArgs(), int32(queue), a.queueOwner.processID)...)
		if err != nil || tag.RowsAffected() != 1 {
			t.Fatalf("take over queue %d: %d rows, error %v", queue, tag.RowsAffected(), err)
		}
		var count int
		if err := conn.QueryRow(t.Context(), "SELECT count(*) FROM deliveries WHERE queue = $1", int32(queue)).Scan(&count); err != nil {
			t.Fatalf("count deliveries: %v", err)
		}
		taken[queue] = count
	}
	for range testenv.Rounds(6, 100) {
		takeOver()
	}
	for queue, n := range taken {
		if now := a.number(t, "SELECT count(*) FROM deliveries WHERE queue = $1", int32(queue)); now != n {
			t.Errorf("queue %d had %d deliveries when it was taken over, and has %d", queue, n, now)
		}
	}
	if n := a.number(t, "SELECT count(*) FROM deliveries JOIN queues USING (queue)"); n != int(a.n.seq) {
		t.Errorf("%d deliveries have an owner, want %d", n, a.n.seq)
	}
}

// testLostAgain: whenever a node has made a new queue, it has lost that, too. Its inserts fail as long as this goes on.
func testLostAgain(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) { c.Node = 7 })
	w.exec(t, `CREATE FUNCTION lose() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.queue := NULL; RETURN NEW; END $$;
		CREATE TRIGGER lose BEFORE INSERT ON deliveries FOR EACH ROW EXECUTE FUNCTION lose()`)
	batch := w.n.letters(1)
	if _, err := w.Insert(t.Context(), batch); !errors.As(err, new(*sink.UnavailableError)) {
		t.Errorf("insert: error %v, want that the store is down", err)
	}
	w.exec(t, "DROP TRIGGER lose ON deliveries")
	w.insert(t, batch...)
}

// testTimeoutChanges: how long an attempt may take, and so when others take over, is what is in force.
func testTimeoutChanges(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) { c.Node = 7 })
	tuning := w.Store.Settings()
	tuning.AttemptTimeout = 5 * time.Minute
	if err := w.Store.Configure(tuning); err != nil {
		t.Fatal(err)
	}
	if err := w.queueOwner.heartbeat(t.Context(), connect(t, w.url)); err != nil {
		t.Fatal(err)
	}
	if n := w.number(t, "SELECT timeout_ms FROM queues WHERE node = 7"); n != 300_000 {
		t.Errorf("others wait for attempts of %d ms, want 300,000", n)
	}
}

// TestSilence: only time in which the database was asked counts as silence.
func TestSilence(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) { c.Node = 1 })
		w.queueOwner.heartbeatMu.Lock() // of the store's own steps
		defer w.queueOwner.heartbeatMu.Unlock()
		w.exec(t, "INSERT INTO queues (created_by, node, data_dir_id, owner, timeout_ms) VALUES (2, 2, 'node-2', $1, 5000)", [16]byte{1})
		conn := connect(t, w.url)
		look := func(after time.Duration) int {
			for queue, s := range w.queueOwner.peerQueues { // as if it was longer ago
				s.observedAt = s.observedAt.Add(-after)
				w.queueOwner.peerQueues[queue] = s
			}
			if err := w.queueOwner.takeOverStaleQueuesLocked(context.Background(), conn); err != nil {
				t.Fatalf("look at others: %v", err)
			}
			return len(w.Ownership().Queues) - 1
		}
		for i, step := range []struct {
			after time.Duration
			beat  bool
			want  int
		}{{0, false, 0}, {time.Hour, false, 0}, {5 * time.Second, false, 0}, {5 * time.Second, true, 0}, {5 * time.Second, false, 0},
			{5 * time.Second, false, 0}, {5 * time.Second, false, 0}, {4 * time.Second, false, 0}, {2 * time.Second, false, 1}} {
			if step.beat {
				w.exec(t, "UPDATE queues SET heartbeat = heartbeat + 1 WHERE node = 2")
			}
			if got := look(step.after); got != step.want {
				t.Errorf("step %d: %d taken over, want %d", i, got, step.want)
			}
		}
	})
}

// testWithoutQueue: a tool's store takes no deliveries, and takes nobody's queue.
func testWithoutQueue(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, nil)
	var down *sink.UnavailableError
	if _, err := w.Insert(context.Background(), w.n.letters(1)); err == nil || errors.As(err, &down) {
		t.Errorf("insert a delivery without a queue: error %v", err)
	}
	if n := w.number(t, "SELECT count(*) FROM queues"); n != 0 {
		t.Errorf("%d queues, want none", n)
	}
}
