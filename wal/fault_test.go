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

	"forebay/appliance/testenv"
	"forebay/wal/message"
)

// TestEveryCommitFailsInTurn lets the n-th commit fail, for n = 1, 2, 3 … until
// the work is done before it: in three ways, for a commit that failed may have
// written nothing, or everything, and a failed sync may only be logged.
func TestEveryCommitFailsInTurn(t *testing.T) {
	t.Parallel()
	for _, way := range []string{"nothing written", "all written", "only logged"} {
		t.Run(way, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				for n := int64(1); ; n++ {
					if !failCommit(t, way, n) {
						t.Logf("passes from n = %d", n)
						break
					}
				}
			})
		})
	}
}

// failCommit reports whether the n-th commit was reached.
func failCommit(t *testing.T, way string, n int64) (reached bool) {
	t.Helper()
	cfg := tinyConfig(t)
	boom := errors.New("input/output error")
	var log atomic.Pointer[Log]
	var commits, fatals atomic.Int64
	cfg.OnFatal = func(error) { fatals.Add(1) }
	ready := make(chan struct{})
	cfg.commit = func(txn *badger.Txn) error {
		<-ready
		if commits.Add(1) != n {
			return txn.Commit()
		}
		switch way {
		case "nothing written":
			txn.Discard()
			return boom
		case "all written":
			return errors.Join(txn.Commit(), boom)
		default:
			log.Load().db.Opts().Logger.Errorf("Error while curlf sync: %v", boom)
			return txn.Commit()
		}
	}
	l := openTest(t, cfg)
	log.Store(l)
	close(ready)
	acked, err := someWork(l)
	if reached = commits.Load() >= n; !reached {
		if err != nil {
			t.Fatal(err)
		}
	} else {
		if !errors.Is(err, ErrFailed) || !strings.Contains(err.Error(), boom.Error()) {
			t.Fatalf("n = %d: %v", n, err)
		}
		if _, err := l.Append(background(), testMessage(0)); !errors.Is(err, ErrFailed) {
			t.Fatalf("append after the failure: %v", err)
		}
		if err := l.Complete(background(), []message.Entry{{ID: message.NewID(1, 1, 7, 0, 0), Seq: 1}}); !errors.Is(err, ErrFailed) {
			t.Fatalf("complete after the failure: %v", err)
		}
		if got := commits.Load(); got != n {
			t.Fatalf("%d commits, the %d. failed", got, n)
		}
		// A goroutine of the log calls it, perhaps after others have met the failure.
		synctest.Wait()
		if fatals.Load() == 0 {
			t.Fatalf("n = %d: Fatal was not called", n)
		}
	}
	if err := l.Close(); reached != errors.Is(err, ErrFailed) {
		t.Fatalf("close: %v", err)
	}
	if got := fatals.Load(); reached && got != 1 {
		t.Fatalf("Fatal was called %d times", got)
	}
	cfg.commit = nil
	l = openTest(t, cfg)
	defer closeTest(t, l)
	for id := range acked {
		if _, err := l.Lookup(id); err != nil {
			t.Fatalf("n = %d: %s was acknowledged: %v", n, id, err)
		}
	}
	return reached
}

// someWork does a little of everything and returns what was acknowledged and
// not asked to be completed.
func someWork(l *Log) (map[message.ID]bool, error) {
	acked := map[message.ID]bool{}
	for i := range testenv.Rounds(2, 4) {
		r, err := l.Append(background(), keyed(i))
		if err != nil {
			return acked, err
		}
		acked[r.ID] = true
		ms := []*message.Message{testMessage(1), testMessage(2), testMessage(3)}
		out := make([]message.Receipt, len(ms))
		if err := l.AppendBatch(background(), ms, out); err != nil {
			return acked, err
		}
		for _, r := range out {
			acked[r.ID] = true
		}
		got, err := l.NextBatch(background(), 3, 0)
		if err != nil {
			return acked, err
		}
		delete(acked, got[0].ID)
		if err := l.Complete(background(), got[:1]); err != nil {
			return acked, err
		}
		if err := l.UpdateState(background(), got[1].ID, []byte("state")); err != nil {
			return acked, err
		}
	}
	return acked, nil
}

// TestErrorsOfAFailedCommitReachEveryWaiter: many wait for one commit.
func TestErrorsOfAFailedCommitReachEveryWaiter(t *testing.T) {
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
		l := openTest(t, cfg)
		var acked sync.Map
		var wg sync.WaitGroup
		for w := range 50 {
			wg.Go(func() {
				for i := 0; ; i++ {
					r, err := l.Append(background(), keyed(w*1000+i))
					if err != nil {
						if !errors.Is(err, ErrFailed) {
							t.Error(err)
						}
						return
					}
					acked.Store(r.ID, true)
				}
			})
		}
		wg.Wait()
		if err := l.Close(); !errors.Is(err, ErrFailed) {
			t.Fatal(err)
		}
		cfg.commit = nil
		l = openTest(t, cfg)
		acked.Range(func(id, _ any) bool {
			if _, err := l.Lookup(id.(message.ID)); err != nil {
				t.Errorf("%s was acknowledged: %v", id, err)
			}
			return true
		})
		closeTest(t, l)
	})
}

// TestBadgersComplaintsFailTheLog: an error line of Badger's is a failed write.
func TestBadgersComplaintsFailTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		failed := make(chan error, 1)
		cfg.OnFatal = func(err error) { failed <- err }
		l := openTest(t, cfg)
		l.db.Opts().Logger.Warningf("While running doCompact: %v", "too many open files")
		if err := <-failed; !regexp.MustCompile("doCompact.*too many").MatchString(err.Error()) {
			t.Fatal(err)
		}
		if err := l.Close(); !errors.Is(err, ErrFailed) {
			t.Fatal(err)
		}
	})
}
