package sinktest

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// fairnessSuite runs its cases on either due or expired deliveries.
type fairnessSuite struct {
	queueSuite
	isExpiry bool
	inFlight []message.ID
}

// RunFairnessSuite checks that MarkDueDeliveriesReady and ListExpired share their batches as
// sink.Queue describes. openStore is as for RunQueueSuite. The store must have the NewestFormat.
func RunFairnessSuite(t *testing.T, openStore func(*testing.T, sink.StoreHooks) QueueStore) {
	sim.Run(t, func(t *testing.T) {
		hooks := &HookRecorder{}
		store := openStore(t, hooks.Hooks())
		StartStore(t, store)
		f := &fairnessSuite{queueSuite: queueSuite{storeSuite: storeSuite{store: store, hooks: hooks}, queue: store}}
		for _, kind := range []string{"due", "expired"} {
			f.isExpiry = kind == "expired"
			runCases(t, []suiteCase{
				{kind + ": a campaign gets only its part", f.testCampaignGetsOnlyItsPart},
				{kind + ": more groups than a batch holds", f.testGroupsTakeTurnsAcrossBatches},
				{kind + ": large messages", f.testLargeMessagesDoNotTakeEveryBatch},
			})
		}
		runCases(t, []suiteCase{{"attempts in flight do not fill a batch", f.testAttemptsInFlightDoNotFillBatch}})
	})
}

// add inserts count copies of m that are due, or expire, after delay. It returns their IDs.
func (f *fairnessSuite) add(
	t *testing.T, m message.Message, isRetry bool, count int, delay time.Duration,
) (ids []message.ID) {
	t.Helper()
	if f.isExpiry {
		m.TTL = time.Second + delay // enqueue gives each message an age of 1 s
	}
	var changes []sink.DeliveryChange
	for _, d := range f.enqueue(t, f.newNode(), m, "webhook:a", count) {
		c := sink.DeliveryChange{Delivery: d, State: d.Record.State, RetryDelay: delay}
		if isRetry {
			c.State = withAttempt(c.State, message.Queued, "temporary_failure")
		}
		changes, ids = append(changes, c), append(ids, d.Record.ID)
	}
	f.recordChanges(t, changes...)
	return ids
}

// takeBatches returns the IDs in each batch, until nothing is left. It fails the test unless they
// are want distinct IDs.
func (f *fairnessSuite) takeBatches(t *testing.T, limit, want int) (batches [][]message.ID) {
	t.Helper()
	for {
		var batch []*sink.Delivery
		var err error
		if f.isExpiry {
			batch, err = f.queue.ListExpired(t.Context(), limit, f.inFlight...)
		} else {
			batch, _, err = f.queue.MarkDueDeliveriesReady(t.Context(), limit)
		}
		if err != nil || len(batch) > limit {
			t.Fatalf("got %d deliveries and the error %v, want at most %d", len(batch), err, limit)
		}
		if len(batch) == 0 {
			break
		}
		var changes []sink.DeliveryChange
		for _, d := range batch {
			changes = append(changes, sink.DeliveryChange{Delivery: d, State: d.Record.State.AsCanceled()})
		}
		f.recordChanges(t, changes...)
		batches = append(batches, deliveryIDs(batch))
	}
	all := slices.Concat(batches...)
	slices.SortFunc(all, message.ID.Compare)
	if total, distinct := len(all), len(slices.Compact(all)); total != want || distinct != want {
		t.Errorf("got %d deliveries, %d of them distinct; want %d", total, distinct, want)
	}
	return batches
}

// firstBatchWith returns the number, from 1, of the first batch that has any of the IDs.
func firstBatchWith(batches [][]message.ID, ids ...message.ID) int {
	return 1 + slices.IndexFunc(batches, func(batch []message.ID) bool {
		return slices.ContainsFunc(batch, func(id message.ID) bool { return slices.Contains(ids, id) })
	})
}

func (f *fairnessSuite) testCampaignGetsOnlyItsPart(t *testing.T) {
	const limit = 20
	m := webhookMessage(f.newAccount(), "a")
	late := f.add(t, m, false, 40, 2*time.Second)
	early := f.add(t, m, false, 60, time.Second)
	critical, neighbor := m, webhookMessage(f.newAccount(), "a")
	critical.Priority = message.Critical
	others := map[string][]message.ID{
		"another account's message":      f.add(t, neighbor, false, 1, 3*time.Second),
		"a message of the same instant":  f.add(t, webhookMessage(f.newAccount(), "a"), false, 1, 2*time.Second),
		"the account's retry":            f.add(t, m, true, 1, 3*time.Second),
		"the account's critical message": f.add(t, critical, false, 1, 3*time.Second),
	}
	future := f.add(t, neighbor, false, 1, 5*time.Second)
	time.Sleep(3 * time.Second)
	batches := f.takeBatches(t, limit, 104)
	for name, ids := range others {
		checkEqual(t, "the batch of "+name, firstBatchWith(batches, ids...), 1)
	}
	if len(batches) > 104/limit+2 {
		t.Errorf("got %d batches: the campaign does not get what the others leave", len(batches))
	}
	for _, id := range early {
		if firstBatchWith(batches, id) > firstBatchWith(batches, late...) {
			t.Fatal("the campaign was not taken in order of time")
		}
	}
	time.Sleep(2 * time.Second)
	checkEqual(t, "the later batches", f.takeBatches(t, limit, 1), [][]message.ID{future})
}

func (f *fairnessSuite) testGroupsTakeTurnsAcrossBatches(t *testing.T) {
	var groups [][]message.ID
	for i := range 12 {
		groups = append(groups,
			f.add(t, webhookMessage(f.newAccount(), "a"), false, 6, time.Duration(i+1)*time.Millisecond))
	}
	time.Sleep(time.Second)
	batches := f.takeBatches(t, 4, 72)
	for i, ids := range groups {
		if n := firstBatchWith(batches, ids...); n > 3 {
			t.Errorf("account %d was first served by batch %d, although three have room for all", i, n)
		}
	}
}

// The large messages are due first, have the lowest IDs, and fill at least three batches by size.
func (f *fairnessSuite) testLargeMessagesDoNotTakeEveryBatch(t *testing.T) {
	prefix := f.newAccount()
	m, accounts, count := webhookMessage("", "a"), 12, 2
	if f.isExpiry {
		m.Metadata, accounts, count = largestMetadata().Metadata, 2, 400
	} else {
		m.Body = strings.Repeat("a", 900_000)
	}
	for i := range accounts {
		m.Account = fmt.Sprint(prefix, "-", i)
		f.add(t, m, false, count, time.Second)
	}
	time.Sleep(time.Millisecond)
	small := f.add(t, webhookMessage(prefix+"-z", "a"), false, 1, 2*time.Second)
	time.Sleep(2 * time.Second)
	batches := f.takeBatches(t, 400, accounts*count+1)
	if n := firstBatchWith(batches, small...); n > 2 || len(batches) < 3 {
		t.Errorf("the small message is in batch %d of %d, want the first or second", n, len(batches))
	}
}

func (f *fairnessSuite) testAttemptsInFlightDoNotFillBatch(t *testing.T) {
	m := webhookMessage(f.newAccount(), "a")
	inFlight := f.add(t, m, false, 5, time.Second)
	f.add(t, m, false, 5, 2*time.Second)
	time.Sleep(2 * time.Second)
	f.inFlight = inFlight
	if firstBatchWith(f.takeBatches(t, 2, 5), inFlight...) > 0 {
		t.Error("a batch has a delivery that is in flight")
	}
	time.Sleep(65 * time.Second)
	f.takeBatches(t, 2, 0)
	f.inFlight = nil
	f.takeBatches(t, 2, 5)
}
