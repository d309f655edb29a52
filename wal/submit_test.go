package wal

import (
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// blockingDisk is a commit hook that counts commits and can block the next one.
type blockingDisk struct {
	requestsToBlockNextCommit chan chan struct{}
	commitCount               atomic.Int64
}

func newBlockingDisk(cfg *Config) *blockingDisk {
	d := &blockingDisk{requestsToBlockNextCommit: make(chan chan struct{}, 1)}
	cfg.commit = func(txn *badger.Txn) error {
		d.commitCount.Add(1)
		select {
		case unblock := <-d.requestsToBlockNextCommit:
			<-unblock
		default:
		}
		return txn.Commit()
	}
	return d
}

// blockCommit submits a message and waits until the message's commit is blocked. Call release to
// let the commit proceed.
func (d *blockingDisk) blockCommit(t *testing.T, l *Log) (blockedReceipt <-chan message.Receipt, release func()) {
	unblock := make(chan struct{})
	release = sync.OnceFunc(func() { close(unblock) })
	t.Cleanup(release)
	d.requestsToBlockNextCommit <- unblock
	blockedReceipt = submitAsync(l, testMessage(1))
	synctest.Wait()
	d.commitCount.Store(0)
	return blockedReceipt, release
}

// submitAsync calls Log.Submit and returns a channel that delivers the receipt. The callback panics
// if the WAL calls it twice.
func submitAsync(l *Log, m *message.Message) <-chan message.Receipt {
	receipt := make(chan message.Receipt, 1)
	l.Submit(m, func(r message.Receipt) {
		receipt <- r
		close(receipt)
	})
	return receipt
}

// TestWaitingMessagesShareOneCommit checks that messages submitted while the writer is busy are
// committed together, and that each caller gets its own receipt.
func TestWaitingMessagesShareOneCommit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		cfg.MemTableSize = 4 << 20
		disk := newBlockingDisk(&cfg)
		l := mustOpen(t, cfg)
		_, release := disk.blockCommit(t, l)
		var receipts []<-chan message.Receipt
		for i := range 2 * maxBatchMessages {
			receipts = append(receipts, submitAsync(l, testMessage(i)))
		}
		if n := len(l.queue.requests); n != 3 {
			t.Errorf("got %d batches, want one of critical messages and two of other messages", n)
		}
		release()
		for i, receipt := range receipts {
			r := <-receipt
			e, err := l.LookupMessage(r.ID)
			if r.Err != nil || err != nil || !slices.Equal(e.Payload, testMessage(i).AppendEncoded(nil)) {
				t.Fatalf("message %d: got %+v, which is %q, %v", i, r, e.Payload, err)
			}
		}
		if n := disk.commitCount.Load(); n != 1 {
			t.Errorf("%d commits, want one", n)
		}
	})
}

// The messages of one call stay together, and never make a shared batch exceed its limit. One
// critical message does not let the others of its call overtake a backlog.
func TestAppendBatchJoinsOnlyBatchWithRoom(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		disk := newBlockingDisk(&cfg)
		l := mustOpen(t, cfg)
		_, release := disk.blockCommit(t, l)
		defer release()
		for _, size := range []int{2, maxBatchMessages - 1, 3} {
			msgs := slices.Repeat([]*message.Message{testMessage(int(message.Normal))}, size)
			msgs[0] = testMessage(int(message.Critical))
			go l.AppendBatch(t.Context(), msgs, make([]message.Receipt, size))
			synctest.Wait()
		}
		var sizes []int
		for _, r := range l.queue.requests {
			if !r.hasCriticalPriority {
				sizes = append(sizes, len(r.ops))
			}
		}
		if want := []int{5, maxBatchMessages - 1}; !slices.Equal(sizes, want) {
			t.Errorf("got non-critical batches of %v messages, want %v", sizes, want)
		}
	})
}

// TestBlockedCallbackDoesNotBlockWriter checks that a blocked Submit callback delays no later
// message, but does delay Close.
func TestBlockedCallbackDoesNotBlockWriter(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		callbackStarted, unblock := make(chan struct{}), make(chan struct{})
		var callbackReturned atomic.Bool
		l.Submit(testMessage(1), func(message.Receipt) {
			close(callbackStarted)
			<-unblock
			callbackReturned.Store(true)
		})
		<-callbackStarted
		if r := <-submitAsync(l, testMessage(1)); r.Err != nil {
			t.Error(r.Err)
		}
		go func() {
			l.goroutines.Wait()
			close(unblock)
		}()
		mustClose(t, l)
		if !callbackReturned.Load() {
			t.Error("Close returned before the callback")
		}
		for range 2 { // The second round checks that the first rejection released the idempotency key.
			if r := <-submitAsync(l, messageWithIdempotencyKey(1)); !errors.Is(r.Err, message.ErrClosed) {
				t.Errorf("after Close: got %v, want ErrClosed", r.Err)
			}
		}
	})
}

// TestCriticalMessagesAreWrittenAheadOfBacklog checks that critical messages are written before
// other waiting messages, and that a flood of critical messages does not starve the others.
func TestCriticalMessagesAreWrittenAheadOfBacklog(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		disk := newBlockingDisk(&cfg)
		l := mustOpen(t, cfg)
		_, release := disk.blockCommit(t, l)
		submitAtPriority := func(p message.Priority) func() []uint64 {
			var receipts []<-chan message.Receipt
			for range 4 * maxBatchMessages {
				receipts = append(receipts, submitAsync(l, bigMessage(int(p), 300)))
			}
			return func() (sequenceNumbers []uint64) {
				for _, receipt := range receipts {
					sequenceNumbers = append(sequenceNumbers, (<-receipt).Seq)
				}
				return sequenceNumbers
			}
		}
		waitNormal, waitCritical := submitAtPriority(message.Normal), submitAtPriority(message.Critical)
		release()
		normalSeqs, criticalSeqs := waitNormal(), waitCritical()
		if criticalSeqs[0] > normalSeqs[maxBatchMessages] {
			t.Errorf("the first critical message has sequence number %d: it waited behind the backlog", criticalSeqs[0])
		}
		if normalSeqs[maxBatchMessages] > criticalSeqs[maxBatchMessages] {
			t.Errorf("a normal message has sequence number %d: it was starved", normalSeqs[maxBatchMessages])
		}
	})
}

// TestSubmitToHungDiskTimesOutExactlyOnce blocks a commit. The messages in that commit and the
// messages queued behind it must get ErrCommitTimeout. Their callbacks must not be called again
// when the disk recovers.
func TestSubmitToHungDiskTimesOutExactlyOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		disk := newBlockingDisk(&cfg)
		l := mustOpen(t, cfg)
		firstReceipt, release := disk.blockCommit(t, l)
		start := time.Now()
		time.Sleep(time.Second)
		second := submitAsync(l, testMessage(1))
		for _, receipt := range []<-chan message.Receipt{firstReceipt, second} {
			if r := <-receipt; !errors.Is(r.Err, message.ErrCommitTimeout) || time.Since(start) != l.cfg.CommitTimeout {
				t.Errorf("got %+v after %v, want ErrCommitTimeout after %v", r, time.Since(start), l.cfg.CommitTimeout)
			}
		}
		if r := <-submitAsync(l, testMessage(1)); !errors.Is(r.Err, message.ErrDiskStalled) {
			t.Errorf("during the stall: got %+v, want ErrDiskStalled", r)
		}
		release()
		synctest.Wait()
		if r := <-submitAsync(l, testMessage(1)); r.Err != nil || r.Seq != 3 {
			t.Errorf("after the stall: got %+v, want sequence number 3", r)
		}
	})
}
