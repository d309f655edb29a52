// Package sinktest is the conformance suite for sink.Store and sink.Queue, which both stores must
// pass.
//
// The files of this package are:
//
//	sink.Store suite   suite.go, insert.go, list.go, lifecycle.go, reports.go, verify.go, model.go,
//	                   scheduled_suppressions.go, stops.go
//	sink.Queue suite   queue.go, queue_model.go, queue_record.go, events.go, suppressions.go,
//	                   bulk.go, envelopes.go
//	retention          retention.go
//	cost per account   isolation.go
//	memory             memory.go
//	suite helpers      generators.go, hook_recorder.go
package sinktest

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// waitTimeout is how long the suites wait for a condition before failing.
const waitTimeout = 30 * time.Second

// Option enables cases of RunStoreSuite that need store-specific setup.
type Option func(*storeSuite)

// WithIdempotencyTTL enables the test of idempotency key expiry. d is the TTL that the store was
// configured with, and must be at most 10 minutes.
func WithIdempotencyTTL(d time.Duration) Option { return func(s *storeSuite) { s.idempotencyTTL = d } }

// WithUnstorableRecord enables the test that checks quarantining. The function makeUnstorable must
// give a record contents that the store rejects.
func WithUnstorableRecord(makeUnstorable func(*message.Record)) Option {
	return func(s *storeSuite) { s.makeUnstorable = makeUnstorable }
}

// checkOnMessageFinalCalls checks that the store has called StoreListener.OnMessageFinal exactly
// want times for each record.
func (s *storeSuite) checkOnMessageFinalCalls(t testingT, want int, records ...message.Record) {
	t.Helper()
	s.hooks.mu.Lock()
	defer s.hooks.mu.Unlock()
	for _, r := range records {
		if n := s.hooks.finalHookCountsByID[r.ID]; n != want {
			t.Errorf("OnFinal was called for %s %d times, want %d", r.ID, n, want)
		}
	}
}

// NewestFormat returns the tracker of a cluster that may write every field, as RunStoreSuite does.
func NewestFormat() *compat.Tracker {
	newest := compat.Supported().Newest
	return compat.NewTracker(compat.Range{Oldest: newest, Newest: newest})
}

// RunStoreSuite runs the conformance suite for sink.Store. open must return a new, empty store that
// uses the given hooks. open must not start the store, because the suite runs and closes the store
// itself. All test cases share one store, so each case also sees unrelated data, as in production.
//
// The suite runs in a simulation (sim.Run), and open receives the simulation's *testing.T.
func RunStoreSuite(t *testing.T, open func(*testing.T, sink.StoreHooks) QueueStore, opts ...Option) {
	sim.Run(t, func(t *testing.T) {
		hooks := &HookRecorder{}
		s := &storeSuite{hooks: hooks, store: open(t, sink.StoreHooks{
			Router: Router{}, Listener: Listener{Final: hooks.recordOnMessageFinalCall}})}
		for _, o := range opts {
			o(s)
		}
		StartStore(t, s.store)
		runCases(t, []suiteCase{
			{"fields round-trip", s.testFieldsRoundTrip},
			{"long fields", s.testLongFields},
			{"insert keeps state", s.testInsertKeepsStateOfAlreadyProcessedRecord},
			{"reinsert is idempotent", s.testReinsertIsIdempotent},
			{"empty batch", s.testEmptyBatch},
			{"get", s.testGet},
			{"unknown channel", s.testUnknownChannel},
			{"idempotency keys", s.testIdempotencyKeys},
			{"idempotency keys in one batch", s.testIdempotencyKeysInOneBatch},
			{"idempotency key race", s.testIdempotencyKeyRace},
			{"idempotency key expiry", s.testIdempotencyKeyExpiry},
			{"poison record is quarantined", s.testUnstorableRecordIsQuarantined},
			{"list pages", s.testListPages},
			{"list oldest first", s.testListOldestFirst},
			{"list filters", s.testListFilters},
			{"list without content", s.testListWithoutContent},
			{"list webhook filters", s.testListWebhookFilters},
			{"list sparse matches", s.testListSparseMatches},
			{"list due scheduled messages", s.testDueScheduledMessageIsListedAsQueued},
			{"list pending messages", s.testListPending},
			{"count by client_ref", s.testCountByClientRef},
			{"list all accounts", s.testListAllAccounts},
			{"update", s.testUpdate},
			{"reports", s.testDeliveryReportMatching},
			{"early reports", s.testReportsArrivingBeforeProviderID},
			{"the delivery's price is kept", s.testPriceOfDeliveryIsKept},
			{"report races with outcome", s.testReportRacesWithOutcome},
			{"unreported messages become final", s.testMessagesWithoutReportBecomeFinal},
			{"find by provider ID", s.testFindByProviderID},
			{"suppression scopes", s.testSuppressionScopes},
			{"suppression lists are separate", s.testSuppressionListsAreSeparate},
			{"entries of one address", s.testEntriesOfOneAddress},
			{"START never lifts a later STOP", s.testStartNeverLiftsLaterStop},
			{"stop positions are compare-and-set", s.testStopPositionsAreCompareAndSet},
			{"list steps apply in order", s.testListStepsApplyInOrder},
			{"repeated START lifts nothing", s.testRepeatedStartLiftsNothing},
			{"replayed entries change nothing", s.testReplayedEntriesChangeNothing},
			{"largest advance is atomic", s.testLargestAdvanceIsAtomic},
			{"unstorable step is skipped", s.testUnstorableStepIsSkipped},
			{"suppress pending by the resulting list", s.testSuppressPendingUsesResultingList},
			{"list senders", s.testListSenders},
			{"STOP on WhatsApp", s.testStopOnWhatsApp},
			{"usage", s.testUsage},
			{"lifecycle model", s.testLifecycleModel},
			{"count", s.testCountInRange},
			{"missing sequence numbers", s.testMissingSequenceNumbers},
			{"erase", s.testErase},
			{"list by any To address", s.testListByAnyToAddress},
			{"first sequence number since", s.testFirstSequenceSince},
			{"concurrent inserts", s.testConcurrentInserts},
			{"canceled context", s.testCanceledContext},
			{"health", s.testHealthStatusIsUp},
			{"store model", s.testStoreModel},
		})
	})
	sim.Run(t, func(t *testing.T) { runNewestFormatQueueCases(t, open) })
}

// suiteCase is one named test of a conformance suite.
type suiteCase struct {
	name string
	run  func(*testing.T)
}

// runCases runs the cases in order and stops at the first failure. It logs each case's name instead
// of using subtests, because the cases share one simulation and a simulation does not support
// subtests.
func runCases(t *testing.T, cases []suiteCase) {
	for _, c := range cases {
		t.Logf("case %q", c.name)
		c.run(t)
		// Stop, because the rapid library cannot run in a test that has already failed.
		if t.Failed() {
			return
		}
	}
}

// StartStore runs the store in the background and waits until it is up. The store is stopped and
// closed when the test ends.
func StartStore(t *testing.T, store sink.Store) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	runErr := make(chan error, 1)
	go func() { runErr <- store.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-runErr; err != nil && !errors.Is(err, context.Canceled) {
			t.Errorf("run store: %v", err)
		}
		if err := store.Close(); err != nil {
			t.Errorf("close store: %v", err)
		}
	})
	deadline := time.NewTimer(waitTimeout)
	defer deadline.Stop()
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for !store.Health().Up {
		select {
		case <-tick.C:
		case err := <-runErr:
			runErr <- err
			t.Fatalf("run store: returned before the store was up: %v", err)
		case <-deadline.C:
			t.Fatalf("store is not up after %v: %s", waitTimeout, store.Health().Detail)
		}
	}
}

// storeSuite holds the store under test. Its counters give each test case its own node IDs and
// account names.
type storeSuite struct {
	store          QueueStore
	hooks          *HookRecorder
	idempotencyTTL time.Duration
	makeUnstorable func(*message.Record)

	nodeCount    atomic.Uint32
	accountCount atomic.Uint32
}

// testingT is what *testing.T and *rapid.T have in common.
type testingT interface {
	Helper()
	Errorf(format string, args ...any)
	Fatalf(format string, args ...any)
}

// newAccount returns an account name that no other test case uses.
func (s *storeSuite) newAccount() string { return fmt.Sprintf("account-%d", s.accountCount.Add(1)) }

// newNode returns a fakeNode with an ID that no other test case uses.
func (s *storeSuite) newNode() *fakeNode {
	return &fakeNode{id: uint16(s.nodeCount.Add(1)), clockMillis: uint64(time.Now().Add(-30 * time.Minute).UnixMilli())}
}

// fakeNode assigns message IDs and sequence numbers as a real node does.
type fakeNode struct {
	id          uint16
	clockMillis uint64
	counter     uint16
	seq         uint64
}

// advanceClock advances the node's clock by d.
func (n *fakeNode) advanceClock(d time.Duration) {
	n.clockMillis += uint64(d.Milliseconds())
	n.counter = 0
}

// acceptMessage returns a record for m with the next sequence number and a new ID. The node's clock
// stands still until all IDs for the current millisecond are used up, and then advances by one
// millisecond.
func (n *fakeNode) acceptMessage(m message.Message) message.Record {
	n.seq++
	if n.counter++; n.counter > 4095 {
		n.advanceClock(time.Millisecond)
	}
	id := message.NewID(n.clockMillis, n.counter, n.id, m.Priority, n.seq*2654435761)
	return message.Record{ID: id, Seq: n.seq, Message: m, State: message.State{Status: message.Accepted}}
}

// insert stores a batch of messages, and fails the test if the store returns an error.
func (s *storeSuite) insert(t testingT, batch ...message.Record) []sink.InsertResult {
	t.Helper()
	results, err := s.store.Insert(context.Background(), batch)
	if err != nil {
		t.Fatalf("insert %d records: %v", len(batch), err)
	}
	if len(results) != len(batch) {
		t.Fatalf("insert %d records: %d results", len(batch), len(results))
	}
	return results
}

// get calls Store.Get and fails the test on an error.
func (s *storeSuite) get(t testingT, account string, id message.ID) message.Record {
	t.Helper()
	got, err := s.store.Get(context.Background(), account, id)
	if err != nil {
		t.Fatalf("get %s of %q: %v", id, account, err)
	}
	return got
}

// checkEqual reports a diff if got and want differ. Times are compared regardless of time zone, and
// empty slices and maps equal nil.
func checkEqual(t testingT, label string, got, want any) {
	t.Helper()
	if reflect.DeepEqual(got, want) { // much faster than cmp.Diff
		return
	}
	if diff := cmp.Diff(want, got, cmpopts.EquateEmpty()); diff != "" {
		t.Errorf("%s (-want +got):\n%s", label, diff)
	}
}

// checkInsertResult checks the result of inserting a new record or a duplicate. A new record with
// the status "accepted" must become "stored" or "queued". A new record with a later status must
// keep its state.
func checkInsertResult(
	t testingT, input message.Record, got sink.InsertResult, outcome sink.InsertOutcome, duplicateOf message.ID,
) {
	t.Helper()
	if got.Outcome != outcome {
		t.Errorf("outcome of %s = %v, want %v", input.ID, got.Outcome, outcome)
	}
	want := input.State
	switch {
	case outcome == sink.InsertDuplicateKey:
		want.Status, want.DuplicateOf = message.Duplicate, duplicateOf
	case input.Status == message.Accepted && (input.Channel == message.ChannelArchive || input.IsEvent()):
		want.Status = message.Stored
	case input.Status == message.Accepted:
		want.Status = message.Queued
	}
	want.StoredAt = got.State.StoredAt // checked separately below
	checkEqual(t, "state of "+input.ID.String(), got.State, want)
	checkStoredAt(t, got.State.StoredAt)
}

func checkStoredAt(t testingT, at time.Time) {
	t.Helper()
	// StoredAt may be up to one second old, because a store call can spend virtual time waiting for
	// a lock. Apart from such waits, the call takes no virtual time.
	if age := time.Since(at); age < 0 || age > time.Second {
		t.Errorf("StoredAt is %v, which is %v ago; want the current time", at, age)
	}
	if !at.Equal(at.Truncate(time.Millisecond)) {
		t.Errorf("stored at %v, want whole milliseconds", at)
	}
}
