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

// patience bounds every wait for something that must happen.
const patience = 30 * time.Second

// Option tells StoreSuite about something that not every store has or shows.
type Option func(*suite)

// IdempotencyTTL says for how long the store was told to honour a claim on an
// idempotency key, at most 10 minutes, and has the suite test that a claim ends.
func IdempotencyTTL(d time.Duration) Option { return func(s *suite) { s.claimTTL = d } }

// Poison says how to make a record one that the store refuses for its own
// fault, and has the suite test that such a record is set aside alone.
func Poison(spoil func(*message.Record)) Option { return func(s *suite) { s.spoil = spoil } }

// ended checks how often the store has said that each of the messages has ended.
func (s *suite) ended(t tb, times int, all ...message.Record) {
	t.Helper()
	s.heard.mu.Lock()
	defer s.heard.mu.Unlock()
	for _, r := range all {
		if n := s.heard.ended[r.ID]; n != times {
			t.Errorf("%s has ended %d times, want %d", r.ID, n, times)
		}
	}
}

// StoreSuite holds a store to what sink.Store promises. open returns a new, empty store
// with these hooks that does not run yet; the suite runs and closes it. Everything
// is tested against one store, which therefore also holds what is none of the
// current test's business, as a real one does.
//
// The suite runs in a simulation, whose t is passed to open.
func StoreSuite(t *testing.T, open func(*testing.T, sink.Hooks) QueueStore, opts ...Option) {
	sim.Run(t, func(t *testing.T) {
		heard := &Heard{}
		s := &suite{store: open(t, sink.Hooks{OnFinal: heard.end}), heard: heard}
		for _, o := range opts {
			o(s)
		}
		Start(t, s.store)
		runCases(t, []suiteCase{
			{"fields", s.testFields},
			{"long fields", s.testLongFields},
			{"progress", s.testProgress},
			{"known", s.testKnown},
			{"empty batch", s.testEmptyBatch},
			{"get", s.testGet},
			{"newer channel", s.testNewerChannel},
			{"claims", s.testClaims},
			{"claims in one batch", s.testClaimsInOneBatch},
			{"claims race", s.testClaimsRace},
			{"claim ends", s.testClaimEnds},
			{"set aside", s.testSetAside},
			{"list pages", s.testListPages},
			{"list filters", s.testListFilters},
			{"list outlines", s.testListOutlines},
			{"list rare", s.testListRare},
			{"list due", s.testListDue},
			{"list of every account", s.testListEveryAccount},
			{"update", s.testUpdate},
			{"reports", s.testReports},
			{"early reports", s.testEarlyReports},
			{"reports race", s.testReportsRace},
			{"unreported", s.testUnreported},
			{"named", s.testNamed},
			{"usage", s.testUsage},
			{"life model", s.testLifeModel},
			{"count", s.testCount},
			{"missing", s.testMissing},
			{"erase", s.testErase},
			{"first since", s.testFirstSince},
			{"concurrent inserts", s.testConcurrentInserts},
			{"canceled", s.testCanceled},
			{"health", s.testHealth},
			{"model", s.testModel},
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

// Start runs the store until the test ends, then closes it, and returns when
// it is up.
func Start(t *testing.T, store sink.Store) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- store.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-ended; err != nil && !errors.Is(err, context.Canceled) {
			t.Errorf("run store: %v", err)
		}
		if err := store.Close(); err != nil {
			t.Errorf("close store: %v", err)
		}
	})
	deadline := time.NewTimer(patience)
	defer deadline.Stop()
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for !store.Health().Up {
		select {
		case <-tick.C:
		case err := <-ended:
			ended <- err
			t.Fatalf("run store: ended before it was up: %v", err)
		case <-deadline.C:
			t.Fatalf("store is not up after %v: %s", patience, store.Health().Detail)
		}
	}
}

// suite is one store under test and what makes each test's data its own.
type suite struct {
	store    QueueStore
	heard    *Heard
	claimTTL time.Duration
	spoil    func(*message.Record)

	nodes    atomic.Uint32
	accounts atomic.Uint32
}

// tb is what *testing.T and *rapid.T have in common.
type tb interface {
	Helper()
	Errorf(format string, args ...any)
	Fatalf(format string, args ...any)
}

// account returns an account's name that no other test has.
func (s *suite) account() string { return fmt.Sprintf("account-%d", s.accounts.Add(1)) }

// node returns an appliance that no other test has.
func (s *suite) node() *node {
	return &node{number: uint16(s.nodes.Add(1)), ms: uint64(time.Now().Add(-30 * time.Minute).UnixMilli())}
}

// node issues ids and sequence numbers as an appliance does.
type node struct {
	number  uint16
	ms      uint64
	counter uint16
	seq     uint64
}

// wait lets d pass on the node's clock.
func (n *node) wait(d time.Duration) {
	n.ms += uint64(d.Milliseconds())
	n.counter = 0
}

// accept makes a record of m, in the same millisecond as the one before while
// that has numbers left.
func (n *node) accept(m message.Message) message.Record {
	n.seq++
	if n.counter++; n.counter > 4095 {
		n.wait(time.Millisecond)
	}
	id := message.NewID(n.ms, n.counter, n.number, m.Priority, n.seq*2654435761)
	return message.Record{ID: id, Seq: n.seq, Message: m, State: message.State{Status: message.Accepted}}
}

// insert inserts a batch that must not fail.
func (s *suite) insert(t tb, batch ...message.Record) []sink.InsertResult {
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
func (s *suite) get(t tb, account string, id message.ID) message.Record {
	t.Helper()
	got, err := s.store.Get(context.Background(), account, id)
	if err != nil {
		t.Fatalf("get %s of %q: %v", id, account, err)
	}
	return got
}

// equal compares what the store gave with what it should have given. A time is
// the same in any zone; an empty list is as good as none.
func equal(t tb, what string, got, want any) {
	t.Helper()
	if diff := cmp.Diff(want, got, cmpopts.EquateEmpty()); diff != "" {
		t.Errorf("%s (-want +got):\n%s", what, diff)
	}
}

// checkStored holds a result to what becomes of a record that is stored as
// itself or as a duplicate: a record that nobody has worked on becomes stored
// or queued, one that is further along stays where it is.
func checkStored(
	t tb, in message.Record, got sink.InsertResult, outcome sink.InsertOutcome, duplicateOf message.ID,
) {
	t.Helper()
	if got.Outcome != outcome {
		t.Errorf("outcome of %s = %v, want %v", in.ID, got.Outcome, outcome)
	}
	want := in.State
	switch {
	case outcome == sink.InsertDuplicate:
		want.Status, want.DuplicateOf = message.Duplicate, duplicateOf
	case in.Status == message.Accepted && (in.Channel == message.ChannelArchive || in.IsEvent()):
		want.Status = message.Stored
	case in.Status == message.Accepted:
		want.Status = message.Queued
	}
	want.StoredAt = got.State.StoredAt // checked by itself
	equal(t, "state of "+in.ID.String(), got.State, want)
	checkStoredAt(t, got.State.StoredAt)
}

func checkStoredAt(t tb, at time.Time) {
	t.Helper()
	// Virtual time only passes during a call while it waits for a lock.
	if age := time.Since(at); age < 0 || age > time.Second {
		t.Errorf("stored at %v, that is %v ago", at, age)
	}
	if !at.Equal(at.Truncate(time.Millisecond)) {
		t.Errorf("stored at %v, want whole milliseconds", at)
	}
}
