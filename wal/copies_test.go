package wal

import (
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// ahead is the holder's timeline of the owner's.
const ahead = 4 * 24 * time.Hour

// copied are two logs, of which the second follows the first.
type copied struct {
	t             testing.TB
	owner, holder *Log
	mu            sync.Mutex
	changes       []byte
}

func newCopied(t testing.TB) *copied {
	c := &copied{t: t}
	cfg := testConfig(t)
	cfg.Replicate = func(changes []byte, _ message.SeqPosition) (pause time.Duration) {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.changes = append(c.changes, changes...)
		return 0
	}
	c.owner = openTest(t, cfg)
	cfg = testConfig(t)
	cfg.Node = 8
	c.holder = openTest(t, cfg)
	return c
}

func (c *copied) follow() {
	c.t.Helper()
	c.mu.Lock()
	changes := c.changes
	c.changes = nil
	c.mu.Unlock()
	if err := c.holder.ApplyReplicaChanges(c.t.Context(), 7, ahead, changes); err != nil {
		c.t.Fatal(err)
	}
}

// held returns what the holder has of the owner's messages, by its blocks.
func (c *copied) held() (all []message.Entry) {
	c.t.Helper()
	blocks, err := c.holder.ListBlocks()
	if err != nil {
		c.t.Fatal(err)
	}
	for _, last := range blocks[7] {
		entries, _, err := c.holder.ReadBlock(last)
		if err != nil {
			c.t.Fatal(err)
		}
		all = append(all, entries...)
	}
	return all
}

// TestCopies: a second log has what the first has, with its states, hands none of it out, keeps it over a start and a
// salvage, and lets it go with the first.
func TestCopies(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCopied(t)
		for i := range 40 {
			mustAppend(t, c.owner, testMessage(i))
		}
		own := mustAppend(t, c.holder, testMessage(0))
		waiting := drain(t, c.owner)
		canceled := waiting[3].ID
		if err := c.owner.UpdateState(t.Context(), canceled, []byte("canceled")); err != nil {
			t.Fatal(err)
		}
		c.follow()
		check := func(want int) {
			t.Helper()
			all := c.held()
			if len(all) != want || !slices.ContainsFunc(all, func(e message.Entry) bool { return e.ID == canceled && string(e.Progress) == "canceled" }) {
				t.Fatalf("the holder has %d messages, want %d and the state of one", len(all), want)
			}
			if e, err := c.holder.Lookup(canceled); err != nil || string(e.Progress) != "canceled" {
				t.Fatalf("look up a copy: %+v %v", e, err)
			}
			if all[0].Accepted.Node != waiting[0].Accepted.Node.Add(ahead) {
				t.Fatalf("accepted at %v, want %v later than %v", all[0].Accepted, ahead, waiting[0].Accepted)
			}
		}
		check(40)
		closeTest(t, c.holder)
		removeAll(t, c.holder.cfg.Dir, highWaterFileName)
		if _, err := Salvage(c.holder.cfg.Dir); err != nil {
			t.Fatal(err)
		}
		c.holder = openTest(t, c.holder.cfg)
		check(40)
		checkUses(t, c.holder, "waiting replicas")
		if got := drain(t, c.holder); len(got) != 1 || got[0].ID != own.ID {
			t.Errorf("the holder hands out %d messages, want its own", len(got))
		}
		if err := c.owner.Complete(t.Context(), waiting); err != nil {
			t.Fatal(err)
		}
		c.follow()
		if left := c.held(); len(left) > 0 || c.holder.contents.stateCount.Load() > 0 {
			t.Errorf("%d copies and %d states are left of what is complete", len(left), c.holder.contents.stateCount.Load())
		}
		checkUses(t, c.holder, "waiting")
	})
}

// checkUses holds the log to saying that its bytes are used for this, beside what was deleted, and for nothing else.
func checkUses(t *testing.T, l *Log, want string) {
	t.Helper()
	all := l.contents.totalBlockBytes()
	u := l.Stats().DiskUsage
	var got []string
	for _, use := range []struct {
		name  string
		bytes int64
	}{{"waiting", u.Pending}, {"retained", u.Retained}, {"replicas", u.Replicas}} {
		if use.bytes > 0 {
			got = append(got, use.name)
		}
	}
	if text := strings.Join(got, " "); text != want || u.Pending+u.Retained+u.Replicas != all {
		t.Errorf("the bytes are %+v, of %d that are not deleted; want %q", u, all, want)
	}
}

// TestKept: what the store has taken stays until it is released, also over a start, and is not handed out.
func TestKept(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		cfg.RetainCompleted = true
		l := openTest(t, cfg)
		for i := range 40 {
			mustAppend(t, l, testMessage(i))
		}
		waiting := drain(t, l)
		last := waiting[39]
		if err := l.Complete(t.Context(), waiting[:39]); err != nil {
			t.Fatal(err)
		}
		closeTest(t, l)
		l = openTest(t, cfg)
		count := func() int {
			blocks, err := l.ListBlocks()
			if err != nil {
				t.Fatal(err)
			}
			return len(blocks[7])
		}
		if got := drain(t, l); len(got) != 1 || got[0].ID != last.ID || count() != 40 {
			t.Fatalf("after a start %d messages wait and %d blocks are there, want 1 and 40", len(got), count())
		}
		checkUses(t, l, "waiting retained")
		if err := l.DeleteBlocks(t.Context(), l.TakeCompletedBlocks()); err != nil || count() != 1 || !l.ContainsSequence(last.Seq) {
			t.Fatalf("dropped %v: %d blocks are left, want that one which waits", err, count())
		}
		checkUses(t, l, "waiting")
		if err := l.Complete(t.Context(), []message.Entry{last}); err != nil {
			t.Fatal(err)
		}
		checkUses(t, l, "retained")
		if err := l.DeleteBlocks(t.Context(), l.TakeCompletedBlocks()); err != nil || count() != 0 || l.contents.totalBlockBytes() != 0 {
			t.Errorf("dropped %v: %d blocks, %d bytes", err, count(), l.contents.totalBlockBytes())
		}
	})
}

// TestPauseBetweenCommits: what comes in the pause that Config.Copy asks for makes one commit.
func TestPauseBetweenCommits(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var commits atomic.Int32
		cfg := testConfig(t)
		cfg.Replicate = func([]byte, message.SeqPosition) time.Duration {
			commits.Add(1)
			return time.Second
		}
		l := openTest(t, cfg)
		mustAppend(t, l, testMessage(0))
		start := time.Now()
		var wg sync.WaitGroup
		for range 20 {
			wg.Go(func() {
				if _, err := l.Append(t.Context(), testMessage(0)); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		if commits.Load() != 2 || time.Since(start) != time.Second {
			t.Errorf("%d commits after %v, want 2 after 1s", commits.Load(), time.Since(start))
		}
	})
}
