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

// heldDisk is a disk whose next commit can be held up.
type heldDisk struct {
	hang    chan chan struct{}
	commits atomic.Int64
}

func newHeldDisk(cfg *Config) *heldDisk {
	d := &heldDisk{hang: make(chan chan struct{}, 1)}
	cfg.commit = func(txn *badger.Txn) error {
		d.commits.Add(1)
		select {
		case until := <-d.hang:
			<-until
		default:
		}
		return txn.Commit()
	}
	return d
}

// hold returns while the commit of a message hangs.
func (d *heldDisk) hold(t *testing.T, l *Log) (first <-chan message.Receipt, release func()) {
	until := make(chan struct{})
	release = sync.OnceFunc(func() { close(until) })
	t.Cleanup(release)
	d.hang <- until
	first = submit(l, testMessage(1))
	synctest.Wait()
	d.commits.Store(0)
	return first, release
}

// submit returns where the receipt will be. A second one is a panic.
func submit(l *Log, m *message.Message) <-chan message.Receipt {
	receipt := make(chan message.Receipt, 1)
	l.Submit(m, func(r message.Receipt) {
		receipt <- r
		close(receipt)
	})
	return receipt
}

// TestWhoWaitsIsAppendedTogether: the messages that have come while the log was busy take few
// commits, and each caller gets the receipt of their own.
func TestWhoWaitsIsAppendedTogether(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		cfg.MemTableSize = 4 << 20
		disk := newHeldDisk(&cfg)
		l := openTest(t, cfg)
		_, release := disk.hold(t, l)
		var receipts []<-chan message.Receipt
		for i := range 2 * maxBatchMessages {
			receipts = append(receipts, submit(l, testMessage(i)))
		}
		if n := len(l.queue.requests); n != 3 {
			t.Errorf("there are %d groups, want one of critical messages and two of others", n)
		}
		release()
		for i, receipt := range receipts {
			r := <-receipt
			e, err := l.Lookup(r.ID)
			if r.Err != nil || err != nil || !slices.Equal(e.Payload, testMessage(i).AppendEncoded(nil)) {
				t.Fatalf("message %d: got %+v, which is %q, %v", i, r, e.Payload, err)
			}
		}
		if n := disk.commits.Load(); n != 1 {
			t.Errorf("%d commits, want one", n)
		}
	})
}

// TestTheWriterWaitsForNoCaller: one who does not return from done holds up no later message, but
// Close waits for them.
func TestTheWriterWaitsForNoCaller(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := openTest(t, testConfig(t))
		called, leave := make(chan struct{}), make(chan struct{})
		var returned atomic.Bool
		l.Submit(testMessage(1), func(message.Receipt) {
			close(called)
			<-leave
			returned.Store(true)
		})
		<-called
		if r := <-submit(l, testMessage(1)); r.Err != nil {
			t.Error(r.Err)
		}
		go func() {
			l.goroutines.Wait()
			close(leave)
		}()
		closeTest(t, l)
		if !returned.Load() {
			t.Error("Close has not waited for a caller")
		}
		for range 2 { // the first does not leave its key in progress
			if r := <-submit(l, keyed(1)); !errors.Is(r.Err, message.ErrClosed) {
				t.Errorf("after Close: got %v, want ErrClosed", r.Err)
			}
		}
	})
}

// TestCriticalMessagesOvertake: they are written before a backlog of others, and a flood of them
// does not keep the others out.
func TestCriticalMessagesOvertake(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		disk := newHeldDisk(&cfg)
		l := openTest(t, cfg)
		_, release := disk.hold(t, l)
		seqs := func(p message.Priority) func() []uint64 {
			var receipts []<-chan message.Receipt
			for range 4 * maxBatchMessages {
				receipts = append(receipts, submit(l, bigMessage(int(p), 300)))
			}
			return func() (all []uint64) {
				for _, receipt := range receipts {
					all = append(all, (<-receipt).Seq)
				}
				return all
			}
		}
		waitNormal, waitCritical := seqs(message.Normal), seqs(message.Critical)
		release()
		normal, critical := waitNormal(), waitCritical()
		if critical[0] > normal[maxBatchMessages] {
			t.Errorf("the first critical message has number %d: it waited for others", critical[0])
		}
		if normal[maxBatchMessages] > critical[maxBatchMessages] {
			t.Errorf("a normal message has number %d: it had no turn", normal[maxBatchMessages])
		}
	})
}

// TestSubmitToAHungDisk: those in the commit and those who wait for the next one are told that the
// outcome is unknown, and are not called again when the disk answers.
func TestSubmitToAHungDisk(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		disk := newHeldDisk(&cfg)
		l := openTest(t, cfg)
		first, release := disk.hold(t, l)
		start := time.Now()
		time.Sleep(time.Second)
		second := submit(l, testMessage(1))
		for _, receipt := range []<-chan message.Receipt{first, second} {
			if r := <-receipt; !errors.Is(r.Err, message.ErrCommitTimeout) || time.Since(start) != l.cfg.CommitTimeout {
				t.Errorf("got %+v after %v, want ErrUnanswered after %v", r, time.Since(start), l.cfg.CommitTimeout)
			}
		}
		if r := <-submit(l, testMessage(1)); !errors.Is(r.Err, message.ErrDiskStalled) {
			t.Errorf("meanwhile: got %+v, want ErrStalled", r)
		}
		release()
		synctest.Wait()
		if r := <-submit(l, testMessage(1)); r.Err != nil || r.Seq != 3 {
			t.Errorf("afterwards: got %+v, want number 3", r)
		}
	})
}
