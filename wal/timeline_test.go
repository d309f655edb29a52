package wal

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"forebay/wal/message"
)

// movedClock is a clock that only the test moves.
type movedClock struct {
	mu      sync.Mutex
	wall    time.Time
	elapsed time.Duration
}

func newMovedClock(cfg *Config) *movedClock {
	c := &movedClock{wall: time.Now().Truncate(time.Millisecond)}
	cfg.clock = c.read
	return c
}

func (c *movedClock) read() (time.Time, time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.wall, c.elapsed
}

// advance lets time pass.
func (c *movedClock) advance(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wall, c.elapsed = c.wall.Add(d), c.elapsed+d
}

// set moves the wall clock alone.
func (c *movedClock) set(by time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wall = c.wall.Add(by)
}

// TestTheTimelineMeasuresWhatPassed lets time pass, sets the wall clock as it likes and
// restarts: the timeline has advanced by the time that passed, to the ms.
func TestTheTimelineMeasuresWhatPassed(t *testing.T) {
	rapid.Check(t, func(r *rapid.T) {
		c := &movedClock{wall: time.UnixMilli(rapid.Int64Range(1<<40, 1<<42).Draw(r, "wall"))}
		line := resumeTimeline(c.read, message.ClockReading{})
		begun, passed := line.now().Node, time.Duration(0)
		for range rapid.IntRange(1, 30).Draw(r, "events") {
			d := time.Duration(rapid.Int64Range(0, 1e9).Draw(r, "ms")) * time.Millisecond
			switch rapid.SampledFrom([]string{"passes", "set", "restart", "restart with the clock set back"}).Draw(r, "event") {
			case "passes":
				c.advance(d)
				passed += d
			case "set":
				c.set(d - 500_000*time.Second)
			case "restart":
				last := line.now()
				c.advance(d)
				passed += d
				c.elapsed = time.Duration(rapid.Int64Range(0, 1e9).Draw(r, "elapsed")) * time.Millisecond // another process, another origin
				line = resumeTimeline(c.read, last)
			case "restart with the clock set back":
				last := line.now()
				c.set(-d)
				line = resumeTimeline(c.read, last)
			}
			now := line.now()
			if got := now.Node.Sub(begun); got != passed {
				r.Fatalf("the timeline has advanced by %v, and %v have passed", got, passed)
			}
			if now.Wall != max(c.wall.UnixMilli(), 1) {
				r.Fatalf("the wall clock is read as %d, it says %d", now.Wall, c.wall.UnixMilli())
			}
		}
	})
}

// TestFirstSince: the log itself knows which numbers there must be since a time, also after another start, and
// after years of which it keeps less and less.
func TestFirstSince(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		clock := newMovedClock(&cfg)
		l := openTest(t, cfg)
		first := func(ago time.Duration, want uint64) {
			t.Helper()
			if got := l.FirstSequenceSince(clock.wall.Add(-ago)); got != want {
				t.Errorf("since %v: %d, want %d", ago, got, want)
			}
		}
		first(time.Hour, 1) // there is none yet
		mustAppend(t, l, testMessage(0))
		mustAppend(t, l, testMessage(1))
		clock.advance(time.Hour)
		mustAppend(t, l, testMessage(2))
		closeTest(t, l)
		l = openTest(t, cfg)
		first(24*time.Hour, 1)
		first(time.Hour, 1)
		first(59*time.Minute, 3)
		first(-time.Second, 4)
		closeTest(t, l)
		w := contents{}
		for i := range int64(10_000) {
			w.addTimeIndexEntry(timeIndexEntry{uint64(i + 1), i * timeIndexInterval.Milliseconds()})
		}
		if n := len(w.timeIndex); n > maxTimeIndexEntries || n < maxTimeIndexEntries/2 || w.timeIndex[0].Seq != 1 || w.timeIndex[n-1].Seq != 10_000 {
			t.Errorf("%d moments from %+v to %+v", n, w.timeIndex[0], w.timeIndex[n-1])
		}
	})
}

// TestStorePosition: what the log knows of the store outlives a restart, and commits before the store is open again. Otherwise a start
// could not see that the store has lost its newest file.
func TestStorePosition(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		l := openTest(t, cfg)
		l.SetStorePosition(7)
		for range 3 {
			if err := l.SelfCheck(background()); err != nil {
				t.Fatal(err)
			}
			if got := l.StorePosition(); got != 7 {
				t.Fatalf("the store had come to %d, want 7", got)
			}
			if err := l.Close(); err != nil {
				t.Fatal(err)
			}
			l = openTest(t, cfg)
		}
	})
}
