package postgres

import (
	"math"
	"testing"
	"time"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/failover"
	"forebay/sink"
)

func TestOrderedReadFindsPredecessorsInOtherQueues(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		a, b := startNode(t, pg, pg.URL(), 1), startNode(t, pg, pg.URL(), 2)
		acceptedByB := b.gen.webhookRecords(maxPredecessorsPerQueue)
		b.gen.nodeNumber = 1 // one generator, so that the following IDs are higher
		ofOtherAccount := b.gen.webhookRecords(1)[0]
		ofOtherAccount.Account = "other"
		acceptedByA := b.gen.webhookRecords(3)
		a.insert(t, acceptedByA[1])
		key := a.readyDeliveries(t)[0].Subqueue()
		expect := func(otherQueue string, want bool) {
			t.Helper()
			if got := a.firstHasPredecessor(t, key); got != want {
				t.Errorf("the other queue has %s: got %t, want %t", otherQueue, got, want)
			}
		}
		b.insert(t, acceptedByA[2])
		expect("a later message", false)
		b.insert(t, acceptedByB[0])
		expect("as many later messages as earlier ones of another node", false)
		b.insert(t, acceptedByB[1])
		expect("mostly earlier messages of another node", true)
		b.insert(t, acceptedByB[2:]...)
		expect("too many earlier messages to search", true)
		b.markDelivered(t, b.readyDeliveries(t))
		expect("no messages", false)
		b.insert(t, ofOtherAccount)
		expect("an earlier message of another account", false)
		b.insert(t, append(b.gen.webhookRecords(2), acceptedByA[0])...)
		expect("an earlier message of the same node", true)
	})
}

// The node is back before another node has taken over its queue.
func TestOrderSurvivesQuickRestartThatMovesAccount(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		a, b := startNode(t, pg, pg.URL(), 1), startNode(t, pg, pg.URL(), 2)
		accept := func(f *fixture, count int) {
			a.gen.nodeNumber = f.cfg.Node // one generator, so that the IDs increase
			f.insert(t, a.gen.webhookRecords(count)...)
		}
		accept(a, 1)
		accept(b, 1)
		a.setHeartbeatsStopped(true)
		accept(startNode(t, pg, pg.URL(), 1), 5)
		if !b.firstHasPredecessor(t, b.readyDeliveries(t)[0].Subqueue()) {
			t.Error("the message does not wait for the one from before the restart")
		}
	})
}

func TestOrderedReadWaitsAfterTakeoverFromSilentNode(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		a, b := startNode(t, pg, pg.URL(), 1), startNode(t, pg, pg.URL(), 2)
		a.insert(t, a.gen.webhookRecords(1)...)
		key := a.readyDeliveries(t)[0].Subqueue()
		a.setHeartbeatsStopped(true)
		b.waitForTakeover(t, key.Queue)
		time.Sleep(time.Until(b.lastTakeoverAt.Load().Add(failover.OrderedDelay - 1)))
		if !b.firstHasPredecessor(t, key) {
			t.Error("the message does not wait for the rest of the silent node's WAL")
		}
		time.Sleep(time.Nanosecond)
		if b.firstHasPredecessor(t, key) {
			t.Error("the message still waits after the delay")
		}
	})
}

// firstHasPredecessor reads the first delivery of an ordered subqueue.
func (f *fixture) firstHasPredecessor(t *testing.T, key sink.Subqueue) bool {
	t.Helper()
	cursors := []sink.SubqueueCursor{{Subqueue: key, Limit: 1, Ordered: true}}
	found, _, err := f.ReadSubqueues(t.Context(), cursors, math.MaxInt)
	if err != nil {
		t.Fatal(err)
	}
	return found[0].HasPredecessorElsewhere
}
