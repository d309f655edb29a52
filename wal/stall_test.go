package wal

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// TestHungDisk lets a commit hang: who waits for it is told that the outcome is
// unknown, who comes meanwhile is refused and leaves nothing behind, and when the
// disk answers the log goes on, with what was written and nothing else.
func TestHungDisk(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		hang := make(chan chan struct{}, 1)
		cfg.commit = func(txn *badger.Txn) error {
			select {
			case until := <-hang:
				<-until
			default:
			}
			return txn.Commit()
		}
		l := openTest(t, cfg)
		defer closeTest(t, l)
		first := mustAppend(t, l, testMessage(0))

		// A log without a limit would wait for as long as its callers.
		patience, cancel := context.WithTimeout(background(), time.Minute)
		defer cancel()
		for _, way := range []string{"one", "a batch"} {
			until := make(chan struct{})
			hang <- until
			start := time.Now()
			var err error
			if way == "one" {
				_, err = l.Append(patience, keyed(1))
			} else {
				out := make([]message.Receipt, 2)
				err = l.AppendBatch(patience, []*message.Message{testMessage(2), testMessage(3)}, out)
				for _, r := range out {
					if !errors.Is(r.Err, message.ErrCommitTimeout) || !r.ID.IsZero() {
						t.Errorf("a batch, of one message: %+v", r)
					}
				}
			}
			if !errors.Is(err, message.ErrCommitTimeout) || !l.IsStalled() {
				t.Fatalf("%s, of a disk that hangs: %v, stalled %v", way, err, l.IsStalled())
			}
			for range 100 {
				if _, err := l.Append(patience, testMessage(4)); !errors.Is(err, message.ErrDiskStalled) {
					t.Fatalf("%s, meanwhile: %v", way, err)
				}
			}
			if took := time.Since(start); took != 10*time.Second {
				t.Errorf("%s: the results came after %v, want 10s", way, took)
			}
			close(until)
			synctest.Wait()
			if l.IsStalled() {
				t.Fatalf("%s: the log is still stalled after the commit has ended", way)
			}
		}
		again, err := l.Append(patience, keyed(1))
		if err != nil || !again.Replayed {
			t.Errorf("the same again: %+v, %v; want the first, which was written after all", again, err)
		}
		got := drain(t, l)
		if len(got) != 4 || got[0].ID != first.ID || got[1].ID != again.ID {
			t.Errorf("%d messages are in the log, want the first and the three of unknown outcome", len(got))
		}
	})
}

// TestSlowDiskIsNoHungOne: work that goes on from commit to commit, each within
// the limit, is left alone; one that is late counts as such until it ends.
func TestSlowDiskIsNoHungOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newStallDetector(Config{CommitTimeout: time.Second}.withDefaults())
		for _, took := range []time.Duration{time.Second - 1, time.Second - 1, time.Minute, time.Second - 1} {
			l.beginCommit()
			time.Sleep(took)
			synctest.Wait()
			if late := took > time.Second; isClosed(l.stalled()) != late {
				t.Errorf("after %v the writer is late: %v", took, !late)
			}
			l.endCommit()
			if isClosed(l.stalled()) {
				t.Error("the writer is late after its end")
			}
			time.Sleep(time.Minute) // it rests
		}
	})
}
