package wal

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/wal/message"
)

// fakeClock is a manually controlled clock for Config.readClock.
type fakeClock struct {
	mu       sync.Mutex
	wallTime time.Time
	elapsed  time.Duration
}

func newFakeClock(cfg *Config) *fakeClock {
	c := &fakeClock{wallTime: time.Now().Truncate(time.Millisecond)}
	cfg.readClock = c.read
	return c
}

func (c *fakeClock) read() (time.Time, time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.wallTime, c.elapsed
}

// advance moves both the wall clock and the monotonic clock forward.
func (c *fakeClock) advance(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wallTime, c.elapsed = c.wallTime.Add(d), c.elapsed+d
}

// stepWallClock moves only the wall clock.
func (c *fakeClock) stepWallClock(by time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wallTime = c.wallTime.Add(by)
}

// TestMonotonicClockAdvancesByElapsedTimeOnly mixes elapsed time, arbitrary wall clock steps and
// restarts. The WAL's monotonic clock (timeline) must advance by exactly the elapsed time.
func TestMonotonicClockAdvancesByElapsedTimeOnly(t *testing.T) {
	testenv.CheckProperty(t, func(r *rapid.T) {
		c := &fakeClock{wallTime: time.UnixMilli(rapid.Int64Range(1<<40, 1<<42).Draw(r, "wall"))}
		tl := resumeMonotonicTimeline(c.read, message.ClockReading{})
		start, elapsed := tl.now().Node, time.Duration(0)
		for range rapid.IntRange(1, 30).Draw(r, "events") {
			d := time.Duration(rapid.Int64Range(0, 1e9).Draw(r, "ms")) * time.Millisecond
			switch rapid.SampledFrom([]string{"passes", "set", "restart", "restart with the clock set back"}).
				Draw(r, "event") {
			case "passes":
				c.advance(d)
				elapsed += d
			case "set":
				c.stepWallClock(d - 500_000*time.Second)
			case "restart":
				previousReading := tl.now()
				c.advance(d)
				elapsed += d
				// The system's monotonic clock starts from an arbitrary value in a new process.
				c.elapsed = time.Duration(rapid.Int64Range(0, 1e9).Draw(r, "elapsed")) * time.Millisecond
				tl = resumeMonotonicTimeline(c.read, previousReading)
			case "restart with the clock set back":
				previousReading := tl.now()
				c.stepWallClock(-d)
				tl = resumeMonotonicTimeline(c.read, previousReading)
			}
			now := tl.now()
			if got := now.Node.Sub(start); got != elapsed {
				r.Fatalf("the timeline advanced by %v, want %v", got, elapsed)
			}
			if now.Wall != max(c.wallTime.UnixMilli(), 1) {
				r.Fatalf("got wall clock %d, want %d", now.Wall, c.wallTime.UnixMilli())
			}
		}
	})
}

// TestTimeIndexSurvivesRestartAndStaysBounded checks that the time index survives a restart, and
// that old entries are thinned out to keep the index's size bounded.
func TestTimeIndexSurvivesRestartAndStaysBounded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		clock := newFakeClock(&cfg)
		l := mustOpen(t, cfg)
		checkFirstSeq := func(ago time.Duration, want uint64) {
			t.Helper()
			if got := l.FirstSequenceSince(clock.wallTime.Add(-ago)); got != want {
				t.Errorf("since %v: %d, want %d", ago, got, want)
			}
		}
		checkFirstSeq(time.Hour, 1) // the WAL is empty, so expect the sequence number that the next message will get
		mustAppend(t, l, testMessage(0))
		mustAppend(t, l, testMessage(1))
		clock.advance(time.Hour)
		mustAppend(t, l, testMessage(2))
		mustClose(t, l)
		l = mustOpen(t, cfg)
		checkFirstSeq(24*time.Hour, 1)
		checkFirstSeq(time.Hour, 1)
		checkFirstSeq(59*time.Minute, 3)
		checkFirstSeq(-time.Second, 4)
		mustClose(t, l)
		w := contentSummary{}
		for i := range int64(10_000) {
			w.addTimeIndexEntry(seqTimestamp{uint64(i + 1), i * timeIndexInterval.Milliseconds()})
		}
		if n := len(w.timeIndex); n > maxSeqTimestamps || n < maxSeqTimestamps/2 || w.timeIndex[0].Seq != 1 ||
			w.timeIndex[n-1].Seq != 10_000 {
			t.Errorf("got %d index entries from %+v to %+v", n, w.timeIndex[0], w.timeIndex[n-1])
		}
	})
}

// TestStorePositionSurvivesRestart checks that the position passed to SetStoreChangeCounter
// survives restarts, and that commits after a restart do not reset it. The node needs that position
// at startup to detect that the embedded store has lost its newest file.
func TestStorePositionSurvivesRestart(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		l := mustOpen(t, cfg)
		l.SetStoreChangeCounter(7)
		for range 3 {
			if err := l.CheckWriterAlive(backgroundCtx()); err != nil {
				t.Fatal(err)
			}
			if got := l.StoreChangeCounter(); got != 7 {
				t.Fatalf("got store position %d, want 7", got)
			}
			if err := l.Close(); err != nil {
				t.Fatal(err)
			}
			l = mustOpen(t, cfg)
		}
	})
}
