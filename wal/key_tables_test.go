package wal

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/wal/message"
)

// longKeyBytes is the length of the keys in these tests. Long keys fill tables quickly.
const longKeyBytes = 1000

// keyedTraffic appends and drains messages with long idempotency keys.
type keyedTraffic struct {
	t *testing.T
	// ascending makes each key sort after the previous one, like keys that begin with the time.
	ascending bool
	count     int
}

func (k *keyedTraffic) message(i int) *message.Message {
	m, r := messageWithIdempotencyKey(i), rand.New(rand.NewPCG(uint64(i), 0))
	start := r.IntN(len(randomHex()) - longKeyBytes)
	prefix := r.Uint64()
	if k.ascending {
		prefix = uint64(i)
	}
	m.IdempotencyKey = fmt.Sprintf("%016x%s", prefix, randomHex()[start:start+longKeyBytes-16])
	return m
}

// send sends batches of 250 messages, with a pause after each. All must be accepted.
func (k *keyedTraffic) send(l *Log, batches int, pause time.Duration) {
	k.t.Helper()
	for range batches {
		batch := make([]*message.Message, 250)
		for i := range batch {
			batch[i] = k.message(k.count + i)
		}
		err := l.AppendBatch(k.t.Context(), batch, make([]message.Receipt, len(batch)))
		if err == nil {
			err = l.Complete(k.t.Context(), dequeueAll(k.t, l))
		}
		if err != nil {
			k.t.Fatalf("after %d keys: %v; %+v", k.count, err, l.Stats())
		}
		k.count += len(batch)
		time.Sleep(pause)
	}
}

// TestIdempotencyKeysDoNotCountTowardDiskLimit writes more keys than the limit allows for messages.
// The limit must still apply to the backlog, and to keys beyond MaxExemptKeyBytes.
func TestIdempotencyKeysDoNotCountTowardDiskLimit(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := tinyMemTableConfig(t)
		cfg.MaxDiskBytes = 8 << 20
		l := mustOpen(t, cfg)
		traffic := keyedTraffic{t: t}
		traffic.send(l, 40, time.Second)
		time.Sleep(spaceReclaimDuration)
		checkUsage := func(when string) {
			l.contentSummary.totalBlockBytes() // wait for the initial scan
			s, want := l.Stats(), int64(traffic.count*longKeyBytes)
			got := s.DiskUsage.IdempotencyKeyBytes
			if got < want || got > want*3/2 || s.CountedBytes != s.DiskBytes-got ||
				s.DiskUsage.ReclaimableBytes != s.CountedBytes {
				t.Errorf("%s: got %+v for keys of %d bytes", when, s, want)
			}
		}
		checkUsage("before a restart")
		mustClose(t, l)
		l = mustOpen(t, cfg)
		defer mustClose(t, l)
		checkUsage("after a restart")

		limits := l.Limits()
		limits.MaxExemptKeyBytes = 1 << 20
		l.Configure(limits)
		time.Sleep(spaceReclaimDuration)
		if !l.IsFull() {
			t.Errorf("keys beyond MaxExemptKeyBytes do not count: %+v", l.Stats())
		}
		l.Configure(cfg.Limits)
		time.Sleep(spaceReclaimDuration)

		// These messages share their tables with keys.
		for i := traffic.count; ; i++ {
			m := traffic.message(i)
			m.Body = bigMessage(i, 10_000).Body
			if _, err := l.Append(t.Context(), m); errors.Is(err, message.ErrWALFull) {
				break
			} else if err != nil {
				t.Fatal(err)
			}
			if l.contentSummary.totalBlockBytes() > int64(cfg.MaxDiskBytes) {
				t.Fatalf("the backlog exceeds the limit: %+v", l.Stats())
			}
			time.Sleep(100 * time.Millisecond)
		}
	})
}

// TestDiskUsageLevelsOffWithExpiringKeys sends steady traffic for three TTLs, and then none.
// The WAL is never low on space.
func TestDiskUsageLevelsOffWithExpiringKeys(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	for name, ascending := range map[string]bool{"random": false, "ascending": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				const ttlSeconds = 30
				cfg := tinyMemTableConfig(t)
				cfg.IdempotencyTTL, cfg.expiredKeyRetention = ttlSeconds*time.Second, time.Second
				l := mustOpen(t, cfg)
				defer mustClose(t, l)
				traffic := keyedTraffic{t: t, ascending: ascending}
				traffic.send(l, 3*ttlSeconds, time.Second)
				liveKeys := traffic.count / 3
				if got := l.Stats().DiskBytes; got > int64(3*liveKeys*longKeyBytes) {
					t.Errorf("%d KiB on disk for %d live keys", got>>10, liveKeys)
				}
				time.Sleep(2 * defaultSpaceReclaimInterval) // tables now mix live and expired keys
				for i := traffic.count - liveKeys/4; i < traffic.count; i++ {
					m := traffic.message(i)
					key := message.IdempotencyKey{Account: m.Account, Value: m.IdempotencyKey}
					if _, found := l.LookupIdempotencyKey(key); !found {
						t.Fatalf("key %d of %d is lost", i, traffic.count)
					}
				}
				time.Sleep(cfg.IdempotencyTTL + 6*defaultSpaceReclaimInterval)
				// What may remain: level 0, the base level, and less than a purge is worth.
				got := l.Stats().DiskUsage.IdempotencyKeyBytes
				if got > 2*levelZeroCompactionThreshold*cfg.MemTableSize {
					t.Errorf("expired keys still take %d KiB", got>>10)
				}
			})
		})
	}
}

// With a low limit on open files, keys can fill the WAL. It must then free even a few expired keys,
// although nothing is written any more.
func TestFullWALFreesExpiredKeys(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := tinyMemTableConfig(t)
		cfg.IdempotencyTTL, cfg.expiredKeyRetention = time.Minute, time.Second
		cfg.spaceReclaimInterval = time.Second
		l := mustOpen(t, cfg)
		defer mustClose(t, l)
		traffic := keyedTraffic{t: t}
		traffic.send(l, 2, time.Second)
		limits := l.Limits()
		limits.MaxExemptKeyBytes, limits.MaxDiskBytes = 1, 1
		l.Configure(limits)
		time.Sleep(cfg.IdempotencyTTL / 2)
		if got := l.Stats().DiskUsage.IdempotencyKeyBytes; got < 2*250*longKeyBytes {
			t.Fatalf("the unexpired keys take only %d KiB", got>>10)
		}
		time.Sleep(cfg.IdempotencyTTL)
		if got := l.Stats().DiskUsage.IdempotencyKeyBytes; got > tinyMemTableSize/4 {
			t.Errorf("expired keys still take %d KiB", got>>10)
		}
	})
}

// TestIdempotencyKeysDoNotCauseFullCompactions checks a WAL that is low on space. The keys in the
// tables of level 0 must not be mistaken for deleted messages.
func TestIdempotencyKeysDoNotCauseFullCompactions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := tinyMemTableConfig(t)
		cfg.spaceReclaimInterval = time.Hour
		l := mustOpen(t, cfg)
		defer mustClose(t, l)
		traffic := keyedTraffic{t: t}
		for i := range 1500 { // not drained, so that nothing is deleted
			mustAppend(t, l, traffic.message(i))
		}
		synctest.Wait()
		l.spaceMonitor.setFull(true)
		r := newTestMaintenanceRunner(l)
		if err := r.reclaimDiskSpace(t.Context()); err != nil || r.deletesFlushed {
			t.Errorf("a compaction was started for %d bytes: %v", l.messageTableBytes(), err)
		}
	})
}

func TestFullCompactionMustBeWorthRewritingKeys(t *testing.T) {
	const mib, gib = 1 << 20, 1 << 30
	for _, c := range []struct {
		keyBytes, deadBytes, freeBytes int64
		lowSpace, want                 bool
		countedBytes                   int64
	}{
		{0, 200 * mib, 50 * gib, false, true, 0},
		{5 * gib, 1100 * mib, 50 * gib, false, false, 0},
		{5 * gib, 1200 * mib, 50 * gib, false, true, 0},
		{5 * gib, 1000 * mib, 50 * gib, true, false, 0},
		{40 * gib, 2 * gib, 50 * gib, true, true, 0}, // a fifth of MaxDiskBytes
		{5 * gib, 200 * mib, gib, true, false, 0},
		{5 * gib, 210 * mib, gib, true, true, 0},            // a fifth of MinFreeDiskBytes
		{9 * gib, 300 * mib, 50 * gib, true, true, 9 * gib}, // a fifth of what the keys leave
	} {
		l := &Log{cfg: Config{MemTableSize: 4 * mib}}
		l.limits.Store(&Limits{MaxDiskBytes: 10 * gib, MinFreeDiskBytes: gib})
		l.spaceMonitor = newDiskSpaceMonitor(l)
		l.spaceMonitor.size.Store(&dirSize{total: c.keyBytes, keys: c.keyBytes, counted: c.countedBytes})
		l.spaceMonitor.freeBytes.Store(c.freeBytes)
		keyCost := newTestMaintenanceRunner(l).keyRewriteCost()
		if got := shouldCompact(l.cfg, c.deadBytes, 0, keyCost, c.lowSpace); got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

// TestFullCompactionEndsUnderTraffic frees the space of a drained backlog while new keys arrive
// faster than a compaction can move them to the last level.
func TestFullCompactionEndsUnderTraffic(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := tinyMemTableConfig(t)
		cfg.spaceReclaimInterval = time.Hour
		l := mustOpen(t, cfg)
		defer mustClose(t, l)
		traffic := keyedTraffic{t: t}
		traffic.send(l, 60, time.Second)
		for i := range 700 {
			mustAppend(t, l, bigMessage(i, 25_000))
		}
		time.Sleep(spaceReclaimDuration)
		if err := l.Complete(t.Context(), dequeueAll(t, l)); err != nil {
			t.Fatal(err)
		}
		done, r := make(chan struct{}), newTestMaintenanceRunner(l)
		go func() {
			defer close(done)
			for range 2 { // the first round flushes the memtable, the second compacts
				time.Sleep(time.Millisecond)
				if err := r.reclaimDiskSpace(t.Context()); err != nil {
					t.Error(err)
				}
			}
		}()
		for i := 0; i < 100 && !isClosed(done); i++ {
			traffic.send(l, 1, 50*time.Millisecond)
		}
		if !isClosed(done) {
			t.Error("the compaction is still running")
		}
		<-done
		if got := l.messageTableBytes(); got > 4<<20 {
			t.Errorf("deleted messages still take %d KiB", got>>10)
		}
	})
}
