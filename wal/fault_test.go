package wal

import (
	"errors"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/dgraph-io/badger/v4"

	"forebay/appliance/test/testenv"
	"forebay/wal/message"
)

// TestNoAcknowledgedMessageIsLostWhenAnyCommitFails makes the n-th commit fail, for n = 1, 2, 3 and
// so on, until the workload finishes in fewer than n commits. It injects three kinds of failure:
// the commit writes nothing, the commit writes everything, or Badger only logs a failed sync.
func TestNoAcknowledgedMessageIsLostWhenAnyCommitFails(t *testing.T) {
	t.Parallel()
	for _, failureMode := range []string{"nothing written", "all written", "only logged"} {
		t.Run(failureMode, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				for n := int64(1); ; n++ {
					if !runWithFailingCommit(t, failureMode, n) {
						t.Logf("the workload has fewer than %d commits", n)
						break
					}
				}
			})
		})
	}
}

// runWithFailingCommit runs the workload with a failure injected into the n-th commit, and checks
// that no acknowledged message is lost. It reports whether that commit was reached.
func runWithFailingCommit(t *testing.T, failureMode string, n int64) (commitReached bool) {
	t.Helper()
	cfg := tinyMemTableConfig(t)
	injectedErr := errors.New("input/output error")
	var log atomic.Pointer[Log]
	var commits, fatals atomic.Int64
	cfg.OnFatal = func(error) { fatals.Add(1) }
	ready := make(chan struct{})
	cfg.commit = func(txn *badger.Txn) error {
		<-ready
		if commits.Add(1) != n {
			return txn.Commit()
		}
		switch failureMode {
		case "nothing written":
			txn.Discard()
			return injectedErr
		case "all written":
			return errors.Join(txn.Commit(), injectedErr)
		default:
			log.Load().db.Opts().Logger.Errorf("Error while curlf sync: %v", injectedErr)
			return txn.Commit()
		}
	}
	l := mustOpen(t, cfg)
	log.Store(l)
	close(ready)
	ackedMessages, err := runMixedWorkload(l)
	if commitReached = commits.Load() >= n; !commitReached {
		if err != nil {
			t.Fatal(err)
		}
	} else {
		if !errors.Is(err, ErrFailed) || !strings.Contains(err.Error(), injectedErr.Error()) {
			t.Fatalf("n = %d: %v", n, err)
		}
		if _, err := l.Append(backgroundCtx(), testMessage(0)); !errors.Is(err, ErrFailed) {
			t.Fatalf("append after the failure: %v", err)
		}
		if err := l.Complete(backgroundCtx(),
			[]message.Entry{{ID: message.NewID(1, 1, 7, 0, 0), Seq: 1}}); !errors.Is(err, ErrFailed) {
			t.Fatalf("complete after the failure: %v", err)
		}
		if got := commits.Load(); got != n {
			t.Fatalf("got %d commits, want none after the failed commit %d", got, n)
		}
		// Wait for OnFatal. It runs on one of the WAL's goroutines, possibly after callers have
		// already seen the failure.
		synctest.Wait()
		if fatals.Load() == 0 {
			t.Fatalf("n = %d: OnFatal was not called", n)
		}
	}
	if err := l.Close(); commitReached != errors.Is(err, ErrFailed) {
		t.Fatalf("close: %v", err)
	}
	if got := fatals.Load(); commitReached && got != 1 {
		t.Fatalf("OnFatal was called %d times, want once", got)
	}
	cfg.commit = nil
	l = mustOpen(t, cfg)
	defer mustClose(t, l)
	for id := range ackedMessages {
		if _, err := l.LookupMessage(id); err != nil {
			t.Fatalf("n = %d: acknowledged message %s is missing: %v", n, id, err)
		}
	}
	return commitReached
}

// runMixedWorkload exercises each kind of write. It returns the IDs that were acknowledged and
// never passed to Complete.
func runMixedWorkload(l *Log) (map[message.ID]bool, error) {
	ackedIDs := map[message.ID]bool{}
	for i := range testenv.IterationCount(2, 4) {
		r, err := l.Append(backgroundCtx(), messageWithIdempotencyKey(i))
		if err != nil {
			return ackedIDs, err
		}
		ackedIDs[r.ID] = true
		msgs := []*message.Message{testMessage(1), testMessage(2), testMessage(3)}
		out := make([]message.Receipt, len(msgs))
		if err := l.AppendBatch(backgroundCtx(), msgs, out); err != nil {
			return ackedIDs, err
		}
		for _, r := range out {
			ackedIDs[r.ID] = true
		}
		got, err := l.NextBatch(backgroundCtx(), 3, 0)
		if err != nil {
			return ackedIDs, err
		}
		delete(ackedIDs, got[0].ID)
		if err := l.Complete(backgroundCtx(), got[:1]); err != nil {
			return ackedIDs, err
		}
		if err := l.putState(backgroundCtx(), got[1].ID, []byte("state")); err != nil {
			return ackedIDs, err
		}
	}
	return ackedIDs, nil
}

// TestFailedCommitFailsAllWaiters checks that every caller that shares a failed commit gets
// ErrFailed.
func TestFailedCommitFailsAllWaiters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		var commits atomic.Int64
		cfg.commit = func(txn *badger.Txn) error {
			if commits.Add(1) == 3 {
				txn.Discard()
				return errors.New("input/output error")
			}
			return txn.Commit()
		}
		l := mustOpen(t, cfg)
		var ackedMessages sync.Map
		var wg sync.WaitGroup
		for w := range 50 {
			wg.Go(func() {
				for i := 0; ; i++ {
					r, err := l.Append(backgroundCtx(), messageWithIdempotencyKey(w*1000+i))
					if err != nil {
						if !errors.Is(err, ErrFailed) {
							t.Error(err)
						}
						return
					}
					ackedMessages.Store(r.ID, true)
				}
			})
		}
		wg.Wait()
		if err := l.Close(); !errors.Is(err, ErrFailed) {
			t.Fatal(err)
		}
		cfg.commit = nil
		l = mustOpen(t, cfg)
		ackedMessages.Range(func(id, _ any) bool {
			if _, err := l.LookupMessage(id.(message.ID)); err != nil {
				t.Errorf("acknowledged message %s is missing: %v", id, err)
			}
			return true
		})
		mustClose(t, l)
	})
}

// TestErrorLoggedByBadgerIsFatalForWAL checks that a failed compaction, which Badger only logs, is
// treated as a failed write.
func TestErrorLoggedByBadgerIsFatalForWAL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		fatalErr := make(chan error, 1)
		cfg.OnFatal = func(err error) { fatalErr <- err }
		l := mustOpen(t, cfg)
		l.db.Opts().Logger.Warningf("While running doCompact: %v", "too many open files")
		if err := <-fatalErr; !regexp.MustCompile("doCompact.*too many").MatchString(err.Error()) {
			t.Fatal(err)
		}
		if err := l.Close(); !errors.Is(err, ErrFailed) {
			t.Fatal(err)
		}
	})
}
