package wal

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"
)

// TestSelfCheckLeavesNothing: it is no message, uses up no number, and the log
// opens again as whole as before.
func TestSelfCheckLeavesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		for round := range 2 {
			l := openTest(t, cfg)
			for range 3 {
				if err := l.SelfCheck(t.Context()); err != nil {
					t.Fatalf("round %d: %v", round, err)
				}
			}
			if s := l.Stats(); s.LastSeq != 0 || l.QueuedCount() != 0 || l.contents.totalBlockBytes() != 0 {
				t.Errorf("round %d: after self-checks the log says %+v", round, s)
			}
			if err := l.Close(); err != nil {
				t.Fatal(err)
			}
		}
	})
}

// TestSelfCheckSeesAStuckWriter: the control of the watchdog.
func TestSelfCheckSeesAStuckWriter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hold, held := make(chan struct{}), make(chan struct{})
		once := sync.OnceFunc(func() { close(held); <-hold })
		cfg := testConfig(t)
		cfg.commit = func(txn *badger.Txn) error { once(); return txn.Commit() }
		l := openTest(t, cfg)
		go func() { _, _ = l.Append(context.Background(), testMessage(0)) }()
		<-held
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()
		err := l.SelfCheck(ctx)
		close(hold)
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("with a stuck writer: %v, want a deadline exceeded", err)
		}
		if err := l.SelfCheck(t.Context()); err != nil {
			t.Errorf("once it goes on: %v", err)
		}
	})
}
