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

// TestHungDiskTimesOutAndRejectsAppends blocks a commit. The appends in that commit must fail with
// ErrCommitTimeout, and new appends must be rejected without side effects. When the disk recovers,
// the WAL must resume with exactly the messages that were committed.
func TestHungDiskTimesOutAndRejectsAppends(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		hangNextCommit := make(chan chan struct{}, 1)
		cfg.commit = func(txn *badger.Txn) error {
			select {
			case unblock := <-hangNextCommit:
				<-unblock
			default:
			}
			return txn.Commit()
		}
		l := mustOpen(t, cfg)
		defer mustClose(t, l)
		first := mustAppend(t, l, testMessage(0))

		// Without a commit timeout, the appends would block until this context expires.
		ctx, cancel := context.WithTimeout(backgroundCtx(), time.Minute)
		defer cancel()
		for _, mode := range []string{"Append", "AppendBatch"} {
			unblock := make(chan struct{})
			hangNextCommit <- unblock
			start := time.Now()
			var err error
			if mode == "Append" {
				_, err = l.Append(ctx, messageWithIdempotencyKey(1))
			} else {
				out := make([]message.Receipt, 2)
				err = l.AppendBatch(ctx, []*message.Message{testMessage(2), testMessage(3)}, out)
				for _, r := range out {
					if !errors.Is(r.Err, message.ErrCommitTimeout) || !r.ID.IsZero() {
						t.Errorf("got receipt %+v in the batch, want ErrCommitTimeout and no ID", r)
					}
				}
			}
			if !errors.Is(err, message.ErrCommitTimeout) || !l.IsStalled() {
				t.Fatalf("%s: got %v, stalled %v; want ErrCommitTimeout and a stalled WAL", mode, err, l.IsStalled())
			}
			for range 100 {
				if _, err := l.Append(ctx, testMessage(4)); !errors.Is(err, message.ErrDiskStalled) {
					t.Fatalf("%s: append during the stall: got %v, want ErrDiskStalled", mode, err)
				}
			}
			if elapsed := time.Since(start); elapsed != 4*time.Second {
				t.Errorf("%s: the results came after %v, want 4s", mode, elapsed)
			}
			close(unblock)
			synctest.Wait()
			if l.IsStalled() {
				t.Fatalf("%s: the WAL is still stalled after the commit finished", mode)
			}
		}
		replay, err := l.Append(ctx, messageWithIdempotencyKey(1))
		if err != nil || !replay.IsIdempotentReplay {
			t.Errorf("retry: got %+v, %v; want a replay of the append that timed out", replay, err)
		}
		got := dequeueAll(t, l)
		if len(got) != 4 || got[0].ID != first.ID || got[1].ID != replay.ID {
			t.Errorf("the WAL has %d messages, want the first and the three that timed out", len(got))
		}
	})
}

// TestSlowDiskIsNotReportedAsStalled checks that Config.CommitTimeout applies to each commit
// separately. The WAL counts as stalled from the moment a commit exceeds the timeout until that
// commit finishes.
func TestSlowDiskIsNotReportedAsStalled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		detector := newStallDetector(Config{CommitTimeout: time.Second}.withDefaults())
		for _, commitDuration := range []time.Duration{time.Second - 1, time.Second - 1, time.Minute, time.Second - 1} {
			detector.beginCommit()
			time.Sleep(commitDuration)
			synctest.Wait()
			if wantStalled := commitDuration > time.Second; isClosed(detector.commitTimeoutSignal()) != wantStalled {
				t.Errorf("after %v: got stalled = %v", commitDuration, !wantStalled)
			}
			detector.endCommit()
			if isClosed(detector.commitTimeoutSignal()) {
				t.Error("still stalled after endCommit")
			}
			time.Sleep(time.Minute) // idle time between commits must not count as a stall
		}
	})
}
