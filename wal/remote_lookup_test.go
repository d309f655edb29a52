package wal

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// blockRemoteLookups installs a remote key lookup that sends each call's keys to the returned
// channel and then blocks until release is called.
func blockRemoteLookups(t *testing.T, l *Log) (lookups <-chan []message.IdempotencyKey, release func()) {
	lookupKeys, unblock := make(chan []message.IdempotencyKey, 1000), make(chan struct{})
	release = sync.OnceFunc(func() { close(unblock) })
	t.Cleanup(release)
	l.SetRemoteIdempotencyLookup(func(keys []message.IdempotencyKey) []message.Receipt {
		lookupKeys <- keys
		<-unblock
		return nil
	})
	return lookupKeys, release
}

// TestWaitingMessagesShareOneRemoteIdempotencyLookup first uses up all slots for looking up
// idempotency keys on other nodes. Messages with a key that arrive while the slots are in use must
// share a single lookup. Messages without a key must not wait for that lookup.
func TestWaitingMessagesShareOneRemoteIdempotencyLookup(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		lookups, release := blockRemoteLookups(t, l)
		var receipts []<-chan message.Receipt
		submitKeyed := func() {
			m := messageWithIdempotencyKey(len(receipts))
			m.Priority = message.Normal
			receipts = append(receipts, submitAsync(l, m))
		}
		for range cap(l.queue.idempotencyReservations.remoteLookupSlots) {
			submitKeyed()
			<-lookups
		}
		for range 100 {
			submitKeyed()
			if r := <-submitAsync(l, testMessage(int(message.Normal))); r.Err != nil {
				t.Fatalf("without a key: %v", r.Err)
			}
		}
		release()
		for i, receipt := range receipts {
			if r := <-receipt; r.Err != nil || r.IsIdempotentReplay {
				t.Errorf("message %d: got %+v", i, r)
			}
		}
		if keys := <-lookups; len(keys) != 100 {
			t.Errorf("the next lookup has %d keys, want 100", len(keys))
		}
	})
}

func TestCriticalMessageDoesNotWaitForLookupSlotOfBacklog(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		lookups, _ := blockRemoteLookups(t, l)
		slots := cap(l.queue.idempotencyReservations.remoteLookupSlots)
		for i := range slots + 2 {
			m := messageWithIdempotencyKey(i)
			if m.Priority = message.Normal; i > slots {
				m.Priority = message.Critical
			}
			submitAsync(l, m)
			synctest.Wait()
		}
		if len(lookups) != slots+1 {
			t.Errorf("%d lookups have started, want %d and that of the critical message", len(lookups), slots)
		}
	})
}

// Callers of all append methods share one lookup, but not their failures: an ordered call that
// halts and a caller that gives up leave the other messages of the batch alone.
func TestAllAppendMethodsShareOneRemoteIdempotencyLookup(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		lookups, release := blockRemoteLookups(t, l)
		keyed := func(numbers ...int) (msgs []*message.Message) {
			for _, n := range numbers {
				m := messageWithIdempotencyKey(n)
				m.Priority = message.Normal
				msgs = append(msgs, m)
			}
			return msgs
		}
		for i := range cap(l.queue.idempotencyReservations.remoteLookupSlots) {
			submitAsync(l, keyed(100 + i)[0])
			<-lookups
		}
		canceled, cancel := context.WithCancel(t.Context())
		cancel()
		got := make([]message.Receipt, 10)
		for _, call := range []func(){
			func() { _ = l.AppendOrdered(t.Context(), keyed(0, 1, 2), got[0:3]) },
			func() { _ = l.AppendOrdered(t.Context(), keyed(3, 4), got[3:5]) },
			func() { _ = l.AppendBatch(t.Context(), keyed(5, 6), got[5:7]) },
			func() { _ = l.AppendBatch(canceled, keyed(7), got[7:8]) },
			func() { got[8], _ = l.Append(t.Context(), keyed(8)[0]) },
			func() { got[9] = <-submitAsync(l, keyed(9)[0]) },
		} {
			go call()
			synctest.Wait()
		}
		for _, m := range keyed(1, 5) { // as if concurrent appends held these keys
			l.queue.idempotencyReservations.find(m.ScopedIdempotencyKey()).state.Store(reservationStateSuperseded)
		}
		release()
		synctest.Wait()
		if keys := <-lookups; len(keys) != len(got) {
			t.Errorf("the next lookup has %d keys, want %d", len(keys), len(got))
		}
		inProgress := message.ErrIdempotencyInProgress
		want := map[int]error{1: inProgress, 2: inProgress, 5: inProgress, 7: context.Canceled}
		for i, r := range got {
			written, _ := l.LookupIdempotencyKey(keyed(i)[0].ScopedIdempotencyKey())
			if !errors.Is(r.Err, want[i]) || r.Err != context.Canceled && r.ID != written.ID {
				t.Errorf("message %d: got %+v, want ID %v and error %v", i, r, written.ID, want[i])
			}
		}
	})
}

// TestMessageIsNotWrittenIfRemoteIdempotencyLookupConflictsOrPanics checks that a message is not
// written if another node already uses its idempotency key. It also checks that a panic in the
// remote key lookup fails only the batch that was being looked up.
func TestMessageIsNotWrittenIfRemoteIdempotencyLookupConflictsOrPanics(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		at := time.UnixMilli(1e12).UTC()
		knownReceipt := message.Receipt{
			ID: message.RandomID(at, 9, message.Low), AcceptedAt: at, IsIdempotentReplay: true,
		}
		mismatchReceipt := message.Receipt{Err: message.ErrIdempotencyMismatch}
		lookupReceipts := []message.Receipt{knownReceipt, {}, mismatchReceipt}
		l.SetRemoteIdempotencyLookup(func(keys []message.IdempotencyKey) []message.Receipt {
			return lookupReceipts[:len(keys)]
		})
		out := make([]message.Receipt, 4)
		_ = l.AppendBatch(t.Context(), []*message.Message{
			testMessage(0), messageWithIdempotencyKey(1), messageWithIdempotencyKey(2), messageWithIdempotencyKey(3),
		}, out)
		if out[0].Seq != 1 || out[1] != knownReceipt || out[2].Seq != 2 || out[3] != mismatchReceipt ||
			l.QueuedCount() != 2 {
			t.Errorf("got %+v, and %d queued messages", out, l.QueuedCount())
		}
		lookupReceipts = nil
		if r := <-submitAsync(l, messageWithIdempotencyKey(1)); r.Err == nil {
			t.Errorf("after a panic: got %+v", r)
		}
		lookupReceipts = []message.Receipt{{}}
		if r := <-submitAsync(l, messageWithIdempotencyKey(1)); r.Err != nil || r.Seq != 3 {
			t.Errorf("the same key again: got %+v, want sequence number 3", r)
		}
	})
}

// TestAppendInProgressReservesIdempotencyKey checks that another node is told about an append in
// progress.
func TestAppendInProgressReservesIdempotencyKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		lookupStarted, release := blockRemoteLookups(t, l)
		pending := submitAsync(l, messageWithIdempotencyKey(1))
		<-lookupStarted
		if r := l.CheckIdempotencyKeyConflicts([]message.IdempotencyKey{
			messageWithIdempotencyKey(1).ScopedIdempotencyKey(),
		})[0]; !errors.Is(r.Err, message.ErrIdempotencyInProgress) {
			t.Errorf("before the commit: got %+v, want ErrIdempotencyInProgress", r)
		}
		release()
		receipt := <-pending
		if r := l.CheckIdempotencyKeyConflicts([]message.IdempotencyKey{
			messageWithIdempotencyKey(1).ScopedIdempotencyKey(),
		})[0]; !r.IsIdempotentReplay || r.ID != receipt.ID {
			t.Errorf("after the commit: got %+v, want a replay of %+v", r, receipt)
		}
	})
}

// TestConcurrentRetriesBothGetOriginalReceipt sends two concurrent retries of a stored message.
// Both must get the original receipt, not ErrIdempotencyInProgress.
func TestConcurrentRetriesBothGetOriginalReceipt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		first := <-submitAsync(l, messageWithIdempotencyKey(1))
		lookupStarted, release := blockRemoteLookups(t, l)
		retry1 := submitAsync(l, messageWithIdempotencyKey(1))
		<-lookupStarted
		retry2 := submitAsync(l, messageWithIdempotencyKey(1))
		release()
		for _, r := range []message.Receipt{<-retry1, <-retry2} {
			if !r.IsIdempotentReplay || r.ID != first.ID {
				t.Errorf("got %+v, want a replay of %+v", r, first)
			}
		}
		if l.QueuedCount() != 1 {
			t.Errorf("got %d queued messages, want 1", l.QueuedCount())
		}
	})
}

// TestIdempotentReplayWaitsForDiskSync covers the time between a commit and its sync. During that
// time, the idempotency record is already readable, but a power failure would still lose the
// message. Until the sync, lookups must not reveal the message's ID, and other nodes must not be
// able to take over the idempotency key.
func TestIdempotentReplayWaitsForDiskSync(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		committed, unblock := make(chan struct{}), make(chan struct{})
		key := messageWithIdempotencyKey(1).ScopedIdempotencyKey()
		blockOnce := sync.OnceFunc(func() {
			close(committed)
			<-unblock
		})
		cfg.commit = func(txn *badger.Txn) error {
			if storedValue, _ := getValue(txn, idempotencyRecordKey(key)); storedValue != nil {
				defer blockOnce()
			}
			return txn.Commit()
		}
		l := mustOpen(t, cfg)
		first := submitAsync(l, messageWithIdempotencyKey(1))
		<-committed
		if r, found := l.LookupIdempotencyKey(key); !found || !errors.Is(r.Err, message.ErrIdempotencyInProgress) {
			t.Errorf("LookupIdempotencyKey: got %+v, %v; want ErrIdempotencyInProgress", r, found)
		}
		if r := l.CheckIdempotencyKeyConflicts([]message.IdempotencyKey{key})[0]; !errors.Is(r.Err,
			message.ErrIdempotencyInProgress) {
			t.Errorf("CheckKeyConflicts: got %+v, want ErrIdempotencyInProgress", r)
		}
		close(unblock)
		want := <-first
		if r, _ := l.LookupIdempotencyKey(key); want.Err != nil || r.ID != want.ID {
			t.Errorf("after the sync: got %+v, want a replay of %+v", r, want)
		}
	})
}

// AppendOrdered continues after a permanent error, but writes nothing after a temporary error. The
// temporary error here is that an unfinished append, on this node or on another node, is using the
// message's idempotency key.
func TestAppendOrderedStopsAtTemporaryError(t *testing.T) {
	t.Parallel()
	for _, keyHolder := range []string{"this node", "another node"} {
		t.Run(keyHolder, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := mustOpen(t, testConfig(t))
				messages := []*message.Message{
					messageWithIdempotencyKey(0), messageWithIdempotencyKey(1), messageWithIdempotencyKey(2),
					messageWithIdempotencyKey(3), testMessage(4),
				}
				errorsByKey := map[string]error{messages[0].IdempotencyKey: message.ErrIdempotencyMismatch}
				if keyHolder == "another node" {
					errorsByKey[messages[2].IdempotencyKey] = message.ErrIdempotencyInProgress
				} else {
					var unfinished op
					if err := l.prepareAppend(&unfinished, messages[2]); err != nil {
						t.Fatal(err)
					}
					unfinished.reservation.state.Store(reservationStateWriting)
				}
				l.SetRemoteIdempotencyLookup(func(keys []message.IdempotencyKey) (receipts []message.Receipt) {
					for _, key := range keys {
						receipts = append(receipts, message.Receipt{Err: errorsByKey[key.Value]})
					}
					return receipts
				})
				receipts := make([]message.Receipt, len(messages))
				_ = l.AppendOrdered(t.Context(), messages, receipts)
				inProgress := message.ErrIdempotencyInProgress
				for i, want := range []error{message.ErrIdempotencyMismatch, nil, inProgress, inProgress, inProgress} {
					if !errors.Is(receipts[i].Err, want) {
						t.Errorf("message %d: got %+v, want the error %v", i, receipts[i], want)
					}
				}
				if r := mustAppend(t, l, messages[3]); r.IsIdempotentReplay || r.Seq != 2 {
					t.Errorf("the retry of a later message: got %+v, want sequence number 2", r)
				}
			})
		})
	}
}
