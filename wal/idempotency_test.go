package wal

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

func TestIdempotencyKeyLifeCycle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		clock := newMovedClock(&cfg)
		l := openTest(t, cfg)
		first := mustAppend(t, l, keyed(1))
		again := mustAppend(t, l, keyed(1))
		if !again.Replayed || again.ID != first.ID {
			t.Fatalf("replay: %+v, want %s", again, first.ID)
		}
		other := keyed(1)
		other.Fingerprint[3]++
		if _, err := l.Append(t.Context(), other); !errors.Is(err, message.ErrIdempotencyMismatch) {
			t.Fatalf("another payload: %v", err)
		}
		elsewhere := keyed(1)
		elsewhere.Account = "another"
		for _, test := range []struct {
			m     *message.Message
			found bool
			err   error
		}{{keyed(1), true, nil}, {other, true, message.ErrIdempotencyMismatch}, {keyed(2), false, nil}, {elsewhere, false, nil}, {&message.Message{Account: "a"}, false, nil}} {
			r, found := l.LookupIdempotencyKey(test.m.ScopedIdempotencyKey())
			err := r.Err
			if found != test.found || !errors.Is(err, test.err) || r.Replayed != (found && err == nil) || r.Replayed && r.ID != first.ID {
				t.Errorf("Repeat of %q of %s: %+v, %v, %v", test.m.IdempotencyKey, test.m.Account, r, found, err)
			}
		}
		if r := mustAppend(t, l, elsewhere); r.Replayed {
			t.Fatal("the key of one account answers another")
		}
		if err := l.Complete(t.Context(), drain(t, l)); err != nil { // the key outlives its message
			t.Fatal(err)
		}
		closeTest(t, l)
		l = openTest(t, cfg)
		if r := mustAppend(t, l, keyed(1)); !r.Replayed || r.ID != first.ID {
			t.Fatalf("replay after restart: %+v, want %s", r, first.ID)
		}
		clock.advance(24*time.Hour - time.Second)
		if r := mustAppend(t, l, keyed(1)); !r.Replayed {
			t.Fatal("the key expired too early")
		}
		clock.advance(2 * time.Second)
		second := mustAppend(t, l, keyed(1))
		if second.Replayed {
			t.Fatal("the key did not expire")
		}
		if r := mustAppend(t, l, keyed(1)); !r.Replayed || r.ID != second.ID {
			t.Fatalf("replay of the second message: %+v, want %s", r, second.ID)
		}
		closeTest(t, l)
	})
}

// claims counts the idempotency keys on disk.
func claims(t *testing.T, l *Log) (n int) {
	t.Helper()
	err := l.db.View(func(txn *badger.Txn) error {
		return each(txn, prefixIdempotency, func(_, _ []byte) error { n++; return nil })
	})
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// TestKeysLeaveTheDisk some time after they have expired: Badger drops them.
func TestKeysLeaveTheDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := openTest(t, testConfig(t))
		mustAppend(t, l, keyed(1))
		err := l.db.View(func(txn *badger.Txn) error {
			item, err := txn.Get(idempotencyRecordKey(keyed(1).ScopedIdempotencyKey()))
			if err == nil {
				if life := time.Until(time.Unix(int64(item.ExpiresAt()), 0)); life != 24*time.Hour+defaultIdempotencySlack {
					t.Errorf("it stays for %v", life)
				}
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		closeTest(t, l)
	})
}

func TestManyAppendsOfOneKeyGiveOneID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := openTest(t, testConfig(t))
		var ids sync.Map
		var wg sync.WaitGroup
		for range 200 {
			wg.Go(func() {
				for {
					r, err := l.Append(context.Background(), keyed(1))
					if err == nil {
						ids.Store(r.ID, true)
						return
					}
					if !errors.Is(err, message.ErrIdempotencyInProgress) {
						t.Error(err)
						return
					}
					time.Sleep(time.Millisecond) // as a client does that is told to come again
				}
			})
		}
		wg.Wait()
		n := 0
		ids.Range(func(any, any) bool { n++; return true })
		if s := l.Stats(); n != 1 || s.LastSeq != 1 {
			t.Fatalf("%d ids, %d messages", n, s.LastSeq)
		}
		closeTest(t, l)
	})
}

// TestAWaiterThatGivesUpLetsNoSecondMessageThrough holds the commit back while
// the client of the first message goes away and another comes with its key.
func TestAWaiterThatGivesUpLetsNoSecondMessageThrough(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		entered, leave := make(chan struct{}, 10), make(chan struct{})
		cfg.commit = func(txn *badger.Txn) error {
			entered <- struct{}{}
			<-leave
			return txn.Commit()
		}
		l := openTest(t, cfg)
		ctx, cancel := context.WithCancel(t.Context())
		gaveUp := make(chan error, 1)
		go func() {
			_, err := l.Append(ctx, keyed(1))
			gaveUp <- err
		}()
		<-entered
		cancel()
		if err := <-gaveUp; !errors.Is(err, context.Canceled) {
			t.Fatal(err)
		}
		if _, err := l.Append(t.Context(), keyed(1)); !errors.Is(err, message.ErrIdempotencyInProgress) {
			t.Fatalf("while the first is being written: %v", err)
		}
		out := make([]message.Receipt, 2)
		if err := l.AppendBatch(t.Context(), []*message.Message{keyed(1), keyed(1)}, out); err != nil || !errors.Is(out[0].Err, message.ErrIdempotencyInProgress) || !errors.Is(out[1].Err, message.ErrIdempotencyInProgress) {
			t.Fatalf("in a batch: %v, %+v", err, out)
		}
		close(leave)
		synctest.Wait()
		r := mustAppend(t, l, keyed(1))
		if !r.Replayed || l.Stats().LastSeq != 1 {
			t.Fatalf("%+v, %d messages", r, l.Stats().LastSeq)
		}
		closeTest(t, l)
	})
}

// TestKeyAndMessageAreWrittenTogether cuts the log file behind every one of its
// bytes in turn: what opens has both or neither.
func TestKeyAndMessageAreWrittenTogether(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := tinyConfig(t)
		l := openTest(t, cfg)
		synctest.Wait() // the high-water mark stays at zero until time passes
		for i := range 3 {
			mustAppend(t, l, keyed(i))
		}
		dir := crashCopy(t, cfg.Dir)
		closeTest(t, l)
		mem := dbDir(dir) + "/00001.mem"
		data := readFile(t, mem)
		n := len(badgerfile.TrimTrailingZeros(data))
		from := bytes.Index(data, []byte("key 1"))
		for cut := from - 40; cut < n; cut += 11 {
			cfg.Dir = crashCopy(t, dir)
			torn := append(bytes.Clone(data[:cut]), make([]byte, len(data)-cut)...)
			writeFile(t, dbDir(cfg.Dir)+"/00001.mem", torn)
			writeFile(t, cfg.Dir+"/"+highWaterFileName, readFile(t, dir+"/"+highWaterFileName))
			l := openTest(t, cfg)
			messages, keys := l.QueuedCount(), claims(t, l)
			closeTest(t, l)
			if messages != keys {
				t.Fatalf("cut at %d of %d: %d messages, %d keys", cut, n, messages, keys)
			}
		}
	})
}

func TestKeysAreNotMixedUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := openTest(t, testConfig(t))
		for _, pair := range [][2]string{{"a", "b c"}, {"a b", "c"}, {"a", "b"}, {"ab", "b"}} {
			m := testMessage(0)
			m.Account, m.IdempotencyKey = pair[0], pair[1]
			if r, err := l.Append(t.Context(), m); err != nil || r.Replayed {
				t.Fatalf("%q: %+v, %v", pair, r, err)
			}
		}
		m := testMessage(0)
		m.IdempotencyKey = fmt.Sprintf("%3000d", 1)
		if _, err := l.Append(t.Context(), m); !errors.Is(err, message.ErrTooLarge) {
			t.Fatalf("a key of 3,000 bytes: %v", err)
		}
		closeTest(t, l)
	})
}

// TestExpiredKeysFreeTheLog: idempotency keys that have expired give back their space, though nothing
// else is in the log, and nothing new comes.
func TestExpiredKeysFreeTheLog(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := tinyConfig(t)
		cfg.MaxDiskBytes, cfg.IdempotencyTTL, cfg.idempotencySlack, cfg.reclaimInterval = 16<<20, time.Minute, time.Nanosecond, time.Hour // the test calls reclaim
		l := openTest(t, cfg)
		defer closeTest(t, l)
		merged := func() (used int64) {
			r := upkeepOf(l)
			r.roundsSinceCompaction = expiredKeyCompactionRounds
			for range 2 { // the memtable is filled, then all is merged
				_, err := l.space.measure(false)
				if err == nil {
					err = r.reclaimSpace(t.Context())
				}
				if err != nil {
					t.Fatal(err)
				}
				synctest.Wait() // Badger makes a table of the memtable
			}
			used, err := allocatedBytes(cfg.Dir)
			if err != nil {
				t.Fatal(err)
			}
			return used
		}
		first, long := time.Now(), strings.Repeat("k", 1000)
		for i := 0; i < 8000; {
			batch, out := make([]*message.Message, 500), make([]message.Receipt, 500)
			for j := range batch {
				batch[j] = keyed(i + j)
				batch[j].IdempotencyKey += long
			}
			_ = l.AppendBatch(t.Context(), batch, out)
			if err := l.Complete(t.Context(), drain(t, l)); err != nil {
				t.Fatal(err)
			}
			if out[0].Err == nil {
				i += len(batch)
			} else if !errors.Is(out[0].Err, message.ErrWALFull) || time.Since(first) > cfg.IdempotencyTTL {
				t.Fatal(out[0].Err)
			} else {
				merged() // the messages themselves take as much
			}
		}
		if used := merged(); used < 10<<20 {
			t.Fatalf("%d KiB are used by keys that have not expired: nothing is proved", used>>10)
		}
		time.Sleep(cfg.IdempotencyTTL + time.Second) // Badger counts in seconds
		limits := l.Limits()
		limits.MaxDiskBytes = 1 << 20 // whatever is left, space is short
		l.Configure(limits)
		if used := merged(); used > 5<<20 {
			t.Errorf("%d KiB are used by a log whose keys have all expired", used>>10)
		}
	})
}
