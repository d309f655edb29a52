// Package sinktest has what the tests of the sink share: the conformance suites of sink.Store and
// sink.Queue, and the services that messages go to: PostgreSQL, mail servers, stand-ins for
// WhatsApp and for receivers of webhooks.
//
// Where a change belongs:
//
//	the suite of sink.Store             suite.go, insert.go, list.go, life.go, reports.go
//	the suite of sink.Queue             queue.go, queue_model.go, queue_record.go, events.go
//	PostgreSQL, a pooler, a mail server postgres.go, postgres_process.go, pgbouncer.go, exim.go
//	stand-ins, and what they answer     whatsapp*.go, smtp.go, webhook.go, rules.go
package sinktest

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"forebay/appliance/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// waitTimeout bounds every wait for something that must happen.
const waitTimeout = 30 * time.Second

// Option tells RunStoreSuite about something that not every store has or shows.
type Option func(*storeSuite)

// WithIdempotencyTTL says for how long the store was told to honour a claim on an
// idempotency key, at most 10 minutes, and has the suite test that a claim ends.
func WithIdempotencyTTL(d time.Duration) Option { return func(s *storeSuite) { s.idempotencyTTL = d } }

// WithPoison says how to make a record one that the store refuses for its own
// fault, and has the suite test that such a record is set aside alone.
func WithPoison(poison func(*message.Record)) Option {
	return func(s *storeSuite) { s.poison = poison }
}

// checkFinalHookCalls checks how often the store has said that each of the messages has ended.
func (s *storeSuite) checkFinalHookCalls(t testingT, want int, records ...message.Record) {
	t.Helper()
	s.hooks.mu.Lock()
	defer s.hooks.mu.Unlock()
	for _, r := range records {
		if n := s.hooks.finalCounts[r.ID]; n != want {
			t.Errorf("%s has ended %d times, want %d", r.ID, n, want)
		}
	}
}

// RunStoreSuite holds a store to what sink.Store promises. open returns a new, empty store
// with these hooks that does not run yet; the suite runs and closes it. Everything
// is tested against one store, which therefore also holds what is none of the
// current test's business, as a real one does.
//
// The suite runs in a simulation, whose t is passed to open.
func RunStoreSuite(t *testing.T, open func(*testing.T, sink.Hooks) QueueStore, opts ...Option) {
	sim.Run(t, func(t *testing.T) {
		hooks := &HookRecorder{}
		s := &storeSuite{store: open(t, sink.Hooks{OnFinal: hooks.recordFinal}), hooks: hooks}
		for _, o := range opts {
			o(s)
		}
		StartStore(t, s.store)
		runCases(t, []suiteCase{
			{"fields", s.testFieldsRoundTrip},
			{"long fields", s.testLongFields},
			{"progress", s.testInsertKeepsState},
			{"known", s.testReinsertIsIdempotent},
			{"empty batch", s.testEmptyBatch},
			{"get", s.testGet},
			{"newer channel", s.testUnknownChannel},
			{"claims", s.testIdempotencyKeys},
			{"claims in one batch", s.testIdempotencyKeysInOneBatch},
			{"claims race", s.testIdempotencyKeyRace},
			{"claim ends", s.testIdempotencyKeyExpiry},
			{"set aside", s.testPoisonRecordIsQuarantined},
			{"list pages", s.testListPages},
			{"list filters", s.testListFilters},
			{"list outlines", s.testListWithoutContent},
			{"list rare", s.testListSparseMatches},
			{"list due", s.testListDueScheduled},
			{"list of every account", s.testListAllAccounts},
			{"update", s.testUpdate},
			{"reports", s.testReports},
			{"early reports", s.testEarlyReports},
			{"reports race", s.testReportsRace},
			{"unreported", s.testUnreportedBecomeFinal},
			{"named", s.testFindByProviderID},
			{"usage", s.testUsage},
			{"life model", s.testLifecycleModel},
			{"count", s.testCount},
			{"missing", s.testMissingSequenceNumbers},
			{"erase", s.testErase},
			{"first since", s.testFirstSince},
			{"concurrent inserts", s.testConcurrentInserts},
			{"canceled", s.testCanceledContext},
			{"health", s.testHealth},
			{"model", s.testStoreModel},
		})
	})
}

// suiteCase is one named test of a conformance suite.
type suiteCase struct {
	name string
	run  func(*testing.T)
}

// runCases runs the cases in order until one fails. They share a store and therefore a simulation,
// which cannot have subtests, so the log names each case.
func runCases(t *testing.T, cases []suiteCase) {
	for _, c := range cases {
		t.Logf("case %q", c.name)
		c.run(t)
		if t.Failed() { // rapid refuses to run in a test that has failed
			return
		}
	}
}

// StartStore runs the store until the test ends, then closes it, and returns when
// it is up.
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
			t.Fatalf("run store: ended before it was up: %v", err)
		case <-deadline.C:
			t.Fatalf("store is not up after %v: %s", waitTimeout, store.Health().Detail)
		}
	}
}

// storeSuite is one store under test and what makes each test's data its own.
type storeSuite struct {
	store          QueueStore
	hooks          *HookRecorder
	idempotencyTTL time.Duration
	poison         func(*message.Record)

	nodeCount    atomic.Uint32
	accountCount atomic.Uint32
}

// testingT is what *testing.T and *rapid.T have in common.
type testingT interface {
	Helper()
	Errorf(format string, args ...any)
	Fatalf(format string, args ...any)
}

// newAccount returns an account's name that no other test has.
func (s *storeSuite) newAccount() string { return fmt.Sprintf("account-%d", s.accountCount.Add(1)) }

// newNode returns an appliance that no other test has.
func (s *storeSuite) newNode() *fakeNode {
	return &fakeNode{id: uint16(s.nodeCount.Add(1)), clockMillis: uint64(time.Now().Add(-30 * time.Minute).UnixMilli())}
}

// fakeNode issues ids and sequence numbers as an appliance does.
type fakeNode struct {
	id          uint16
	clockMillis uint64
	counter     uint16
	seq         uint64
}

// advanceClock lets d pass on the node's clock.
func (n *fakeNode) advanceClock(d time.Duration) {
	n.clockMillis += uint64(d.Milliseconds())
	n.counter = 0
}

// accept makes a record of m, in the same millisecond as the one before while
// that has numbers left.
func (n *fakeNode) accept(m message.Message) message.Record {
	n.seq++
	if n.counter++; n.counter > 4095 {
		n.advanceClock(time.Millisecond)
	}
	id := message.NewID(n.clockMillis, n.counter, n.id, m.Priority, n.seq*2654435761)
	return message.Record{ID: id, Seq: n.seq, Message: m, State: message.State{Status: message.Accepted}}
}

// insert inserts a batch that must not fail.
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

// get returns a record that must be there.
func (s *storeSuite) get(t testingT, account string, id message.ID) message.Record {
	t.Helper()
	got, err := s.store.Get(context.Background(), account, id)
	if err != nil {
		t.Fatalf("get %s of %q: %v", id, account, err)
	}
	return got
}

// checkEqual compares what the store gave with what it should have given. A time is
// the same in any zone; an empty list is as good as none.
func checkEqual(t testingT, label string, got, want any) {
	t.Helper()
	if diff := cmp.Diff(want, got, cmpopts.EquateEmpty()); diff != "" {
		t.Errorf("%s (-want +got):\n%s", label, diff)
	}
}

// checkStored holds a result to what becomes of a record that is stored as
// itself or as a duplicate: a record that nobody has worked on becomes stored
// or queued, one that is further along stays where it is.
func checkStored(
	t testingT, input message.Record, got sink.InsertResult, outcome sink.InsertOutcome, duplicateOf message.ID,
) {
	t.Helper()
	if got.Outcome != outcome {
		t.Errorf("outcome of %s = %v, want %v", input.ID, got.Outcome, outcome)
	}
	want := input.State
	switch {
	case outcome == sink.InsertDuplicate:
		want.Status, want.DuplicateOf = message.Duplicate, duplicateOf
	case input.Status == message.Accepted && (input.Channel == message.ChannelArchive || input.IsEvent()):
		want.Status = message.Stored
	case input.Status == message.Accepted:
		want.Status = message.Queued
	}
	want.StoredAt = got.State.StoredAt // checked by itself
	checkEqual(t, "state of "+input.ID.String(), got.State, want)
	checkStoredAt(t, got.State.StoredAt)
}

func checkStoredAt(t testingT, at time.Time) {
	t.Helper()
	// Virtual time only passes during a call while it waits for a lock.
	if age := time.Since(at); age < 0 || age > time.Second {
		t.Errorf("stored at %v, that is %v ago", at, age)
	}
	if !at.Equal(at.Truncate(time.Millisecond)) {
		t.Errorf("stored at %v, want whole milliseconds", at)
	}
}
