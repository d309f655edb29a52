package wal

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/wal/compat"
	"forebay/wal/message"
)

func TestOnlyIncompleteMessagesRemainAfterReopen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := context.Background()
		cfg := testConfig(t)
		l := mustOpen(t, cfg)
		const n = 5000
		ids := make([]message.ID, n)
		var wg sync.WaitGroup
		for w := range 50 {
			wg.Go(func() {
				for i := w; i < n; i += 50 {
					r, err := l.Append(ctx, testMessage(i))
					if err != nil {
						t.Error(err)
						return
					}
					ids[i] = r.ID
				}
			})
		}
		wg.Wait()
		got, err := l.NextBatch(ctx, 1000, 0)
		if err != nil || len(got) != 1000 {
			t.Fatal(len(got), err)
		}
		if err := l.Complete(ctx, got[:600]); err != nil {
			t.Fatal(err)
		}
		done := map[message.ID]bool{}
		for _, e := range got[:600] {
			done[e.ID] = true
		}
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
		l = mustOpen(t, cfg)
		if s := l.Stats(); l.QueuedCount() != n-600 || s.LastSeq != n {
			t.Fatalf("%+v", s)
		}
		seen := map[message.ID]bool{}
		for len(seen) < n-600 {
			got, err := l.NextBatch(ctx, 700, 0)
			if err != nil {
				t.Fatal(err)
			}
			for _, e := range got {
				if seen[e.ID] || done[e.ID] {
					t.Fatalf("%s twice", e.ID)
				}
				seen[e.ID] = true
			}
			if err := l.Complete(ctx, got); err != nil {
				t.Fatal(err)
			}
		}
		if s := l.Stats(); l.QueuedCount() != 0 || l.contentSummary.totalBlockBytes() != 0 {
			t.Fatalf("%+v", s)
		}
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
	})
}

// TestLargeBacklogIsRecoveredAfterCrash reopens a crashed WAL, and logs how long the
// recovery takes.
func TestLargeBacklogIsRecoveredAfterCrash(t *testing.T) {
	t.Parallel()
	cfg := realTimeConfig(tempDir(t), 4<<20)
	l := mustOpen(t, cfg)
	n := testenv.IterationCount(20_000, 100_000)
	for range n / 2000 {
		msgs, out := make([]*message.Message, 2000), make([]message.Receipt, 2000)
		for j := range msgs {
			msgs[j] = testMessage(j)
			msgs[j].Body = strings.Repeat("b", 300)
		}
		if err := l.AppendBatch(t.Context(), msgs, out); err != nil {
			t.Fatal(err)
		}
	}
	dir := copyDirSimulatingCrash(t, cfg.Dir)
	mustClose(t, l)
	cfg.Dir = dir
	start := time.Now()
	l = mustOpen(t, cfg)
	t.Logf("%d messages recovered in %v", n, time.Since(start))
	if l.QueuedCount() != n {
		t.Fatalf("got %d queued messages after recovery", l.QueuedCount())
	}
	mustClose(t, l)
}

func TestDataOfNewerFormatIsRefusedUntilFinalized(t *testing.T) {
	cfg := realTimeConfig(tempDir(t), 0)
	cfg.Format = compat.NewTracker(compat.Range{Newest: compat.V1}) // every field is too new
	l := mustOpen(t, cfg)
	defer mustClose(t, l)
	m := testMessage(1)
	m.IdempotencyKey = "must not stay reserved"
	_, err := l.Append(t.Context(), m)
	if !errors.Is(err, compat.ErrNotFinalized) || isTemporaryAppendError(err) {
		t.Errorf("append: got %v, want an error that does not halt an ordered batch", err)
	}
	if err := cfg.Format.Raise("the test", compat.V1); err != nil {
		t.Fatal(err)
	}
	mustAppend(t, l, m)
}
