package wal

import (
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// holdQuestions has the log ask, and gives no answer before release.
func holdQuestions(t *testing.T, l *Log) (asked <-chan []message.IdempotencyKey, release func()) {
	questions, until := make(chan []message.IdempotencyKey, 1000), make(chan struct{})
	release = sync.OnceFunc(func() { close(until) })
	t.Cleanup(release)
	l.SetRemoteKeyLookup(func(keys []message.IdempotencyKey) []message.Receipt {
		questions <- keys
		<-until
		return nil
	})
	return questions, release
}

// TestAGroupIsOneQuestion: messages that come while no more may ask share a question. Those without
// a key wait for none.
func TestAGroupIsOneQuestion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := openTest(t, testConfig(t))
		asked, release := holdQuestions(t, l)
		var receipts []<-chan message.Receipt
		another := func() {
			m := keyed(len(receipts))
			m.Priority = message.Normal
			receipts = append(receipts, submit(l, m))
		}
		for range cap(l.queue.keys.lookupSlots) {
			another()
			<-asked
		}
		for range 100 {
			another()
			if r := <-submit(l, testMessage(int(message.Normal))); r.Err != nil {
				t.Fatalf("without a key: %v", r.Err)
			}
		}
		release()
		for i, receipt := range receipts {
			if r := <-receipt; r.Err != nil || r.Replayed {
				t.Errorf("message %d: got %+v", i, r)
			}
		}
		if keys := <-asked; len(keys) != 100 {
			t.Errorf("the next question has %d keys, want 100", len(keys))
		}
	})
}

// TestAnswersOfOthers: what they know is not written, and a panic costs only its own question.
func TestAnswersOfOthers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := openTest(t, testConfig(t))
		at := time.UnixMilli(1e12).UTC()
		known := message.Receipt{ID: message.RandomID(at, 9, message.Low), AcceptedAt: at, Replayed: true}
		refused := message.Receipt{Err: message.ErrIdempotencyMismatch}
		answers := []message.Receipt{known, {}, refused}
		l.SetRemoteKeyLookup(func(keys []message.IdempotencyKey) []message.Receipt { return answers[:len(keys)] })
		out := make([]message.Receipt, 4)
		_ = l.AppendBatch(t.Context(), []*message.Message{testMessage(0), keyed(1), keyed(2), keyed(3)}, out)
		if out[0].Seq != 1 || out[1] != known || out[2].Seq != 2 || out[3] != refused || l.QueuedCount() != 2 {
			t.Errorf("got %+v, and %d messages in the log", out, l.QueuedCount())
		}
		answers = nil
		if r := <-submit(l, keyed(1)); r.Err == nil {
			t.Errorf("after a panic: got %+v", r)
		}
		answers = []message.Receipt{{}}
		if r := <-submit(l, keyed(1)); r.Err != nil || r.Seq != 3 {
			t.Errorf("the same key again: got %+v, want number 3", r)
		}
	})
}

// TestContest: a message that waits keeps another node away, or gives way to it.
func TestContest(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := openTest(t, testConfig(t))
		asked, release := holdQuestions(t, l)
		stays := submit(l, keyed(1))
		<-asked
		yields := submit(l, keyed(2))
		<-asked
		if r := l.CheckKeyConflicts([]message.IdempotencyKey{keyed(1).ScopedIdempotencyKey()}, false)[0]; !errors.Is(r.Err, message.ErrIdempotencyInProgress) {
			t.Errorf("without yield: got %+v, want ErrInProgress", r)
		}
		if r := l.CheckKeyConflicts([]message.IdempotencyKey{keyed(2).ScopedIdempotencyKey()}, true)[0]; r != (message.Receipt{}) {
			t.Errorf("with yield: got %+v, want nothing", r)
		}
		release()
		first := <-stays
		if r := <-yields; !errors.Is(r.Err, message.ErrIdempotencyInProgress) || l.QueuedCount() != 1 {
			t.Errorf("the one that gave way: got %+v, and %d messages in the log", r, l.QueuedCount())
		}
		if r := l.CheckKeyConflicts([]message.IdempotencyKey{keyed(1).ScopedIdempotencyKey()}, true)[0]; !r.Replayed || r.ID != first.ID {
			t.Errorf("when it is written: got %+v, want %+v again", r, first)
		}
	})
}

// TestRepeatsAtTheSameTime: a repeat that is on its way does not make another one "in progress".
func TestRepeatsAtTheSameTime(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := openTest(t, testConfig(t))
		first := <-submit(l, keyed(1))
		asked, release := holdQuestions(t, l)
		one := submit(l, keyed(1))
		<-asked
		other := submit(l, keyed(1))
		release()
		for _, r := range []message.Receipt{<-one, <-other} {
			if !r.Replayed || r.ID != first.ID {
				t.Errorf("got %+v, want %+v again", r, first)
			}
		}
		if l.QueuedCount() != 1 {
			t.Errorf("%d messages in the log, want 1", l.QueuedCount())
		}
	})
}

// TestNoRepeatBeforeTheSync: between commit and sync a claim can be read, but a power cut would
// take its message. So nobody gets its ID, and it is too late to give way.
func TestNoRepeatBeforeTheSync(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		committed, goOn := make(chan struct{}), make(chan struct{})
		key := keyed(1).ScopedIdempotencyKey()
		hold := sync.OnceFunc(func() {
			close(committed)
			<-goOn
		})
		cfg.commit = func(txn *badger.Txn) error {
			if claim, _ := getValue(txn, idempotencyRecordKey(key)); claim != nil {
				defer hold()
			}
			return txn.Commit()
		}
		l := openTest(t, cfg)
		first := submit(l, keyed(1))
		<-committed
		if r, found := l.LookupIdempotencyKey(key); !found || !errors.Is(r.Err, message.ErrIdempotencyInProgress) {
			t.Errorf("Repeat: got %+v, %v; want ErrInProgress", r, found)
		}
		if r := l.CheckKeyConflicts([]message.IdempotencyKey{key}, true)[0]; !errors.Is(r.Err, message.ErrIdempotencyInProgress) {
			t.Errorf("Contest: got %+v, want ErrInProgress", r)
		}
		close(goOn)
		want := <-first
		if r, _ := l.LookupIdempotencyKey(key); want.Err != nil || r.ID != want.ID {
			t.Errorf("after the sync: got %+v, want %+v again", r, want)
		}
	})
}
