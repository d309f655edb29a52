package wal

import (
	"bytes"
	"context"
	"errors"
	"fmt"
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
		clock := newFakeClock(&cfg)
		l := mustOpen(t, cfg)
		first := mustAppend(t, l, messageWithIdempotencyKey(1))
		replay := mustAppend(t, l, messageWithIdempotencyKey(1))
		if !replay.IsIdempotentReplay || replay.ID != first.ID {
			t.Fatalf("replay: %+v, want %s", replay, first.ID)
		}
		mismatchedMessage := messageWithIdempotencyKey(1)
		mismatchedMessage.Fingerprint[3]++
		if _, err := l.Append(t.Context(), mismatchedMessage); !errors.Is(err, message.ErrIdempotencyMismatch) {
			t.Fatalf("different payload: got %v, want ErrIdempotencyMismatch", err)
		}
		otherAccount := messageWithIdempotencyKey(1)
		otherAccount.Account = "another"
		for _, test := range []struct {
			m         *message.Message
			wantFound bool
			err       error
		}{
			{messageWithIdempotencyKey(1), true, nil}, {mismatchedMessage, true, message.ErrIdempotencyMismatch},
			{messageWithIdempotencyKey(2), false, nil}, {otherAccount, false, nil},
			{&message.Message{Account: "a"}, false, nil},
		} {
			r, found := l.LookupIdempotencyKey(test.m.ScopedIdempotencyKey())
			err := r.Err
			if found != test.wantFound || !errors.Is(err, test.err) ||
				r.IsIdempotentReplay != (found && err == nil) || r.IsIdempotentReplay && r.ID != first.ID {
				t.Errorf("LookupIdempotencyKey(%q) for account %s: %+v, %v, %v",
					test.m.IdempotencyKey, test.m.Account, r, found, err)
			}
		}
		if r := mustAppend(t, l, otherAccount); r.IsIdempotentReplay {
			t.Fatal("an idempotency key matched across accounts")
		}
		// The idempotency key must stay valid after its message has been drained from the WAL.
		if err := l.Complete(t.Context(), dequeueAll(t, l)); err != nil {
			t.Fatal(err)
		}
		mustClose(t, l)
		l = mustOpen(t, cfg)
		if r := mustAppend(t, l, messageWithIdempotencyKey(1)); !r.IsIdempotentReplay || r.ID != first.ID {
			t.Fatalf("replay after restart: %+v, want %s", r, first.ID)
		}
		clock.advance(24*time.Hour - time.Second)
		if r := mustAppend(t, l, messageWithIdempotencyKey(1)); !r.IsIdempotentReplay {
			t.Fatal("the key expired too early")
		}
		clock.advance(2 * time.Second)
		secondReceipt := mustAppend(t, l, messageWithIdempotencyKey(1))
		if secondReceipt.IsIdempotentReplay {
			t.Fatal("the key did not expire")
		}
		if r := mustAppend(t, l, messageWithIdempotencyKey(1)); !r.IsIdempotentReplay || r.ID != secondReceipt.ID {
			t.Fatalf("replay of the second message: %+v, want %s", r, secondReceipt.ID)
		}
		mustClose(t, l)
	})
}

// countIdempotencyKeys returns the number of idempotency keys on disk.
func countIdempotencyKeys(t *testing.T, l *Log) (n int) {
	t.Helper()
	err := l.db.View(func(txn *badger.Txn) error {
		return forEachKey(txn, keyPrefixIdempotency, func(_, _ []byte) error { n++; return nil })
	})
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// TestIdempotencyKeysHaveBadgerTTL checks that Badger deletes an expired idempotency key
// automatically, but not until the key has been expired for defaultIdempotencyKeyGracePeriod.
func TestIdempotencyKeysHaveBadgerTTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		mustAppend(t, l, messageWithIdempotencyKey(1))
		err := l.db.View(func(txn *badger.Txn) error {
			item, err := txn.Get(idempotencyRecordKey(messageWithIdempotencyKey(1).ScopedIdempotencyKey()))
			if err == nil {
				if ttl := time.Until(time.Unix(int64(item.ExpiresAt()), 0)); ttl != 24*time.Hour+
					defaultIdempotencyKeyGracePeriod {
					t.Errorf("got a Badger TTL of %v", ttl)
				}
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		mustClose(t, l)
	})
}

func TestConcurrentAppendsWithSameIdempotencyKeyGetSameID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		var ids sync.Map
		var wg sync.WaitGroup
		for range 200 {
			wg.Go(func() {
				for {
					r, err := l.Append(context.Background(), messageWithIdempotencyKey(1))
					if err == nil {
						ids.Store(r.ID, true)
						return
					}
					if !errors.Is(err, message.ErrIdempotencyInProgress) {
						t.Error(err)
						return
					}
					time.Sleep(time.Millisecond) // wait before retrying, as a client would
				}
			})
		}
		wg.Wait()
		n := 0
		ids.Range(func(any, any) bool { n++; return true })
		if s := l.Stats(); n != 1 || s.LastSeq != 1 {
			t.Fatalf("%d ids, %d messages", n, s.LastSeq)
		}
		mustClose(t, l)
	})
}

// TestCanceledAppendKeepsIdempotencyKeyReserved blocks the commit, cancels the first append, and
// checks that a second append with the same key is not written.
func TestCanceledAppendKeepsIdempotencyKeyReserved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		commitStarted, unblock := make(chan struct{}, 10), make(chan struct{})
		cfg.commit = func(txn *badger.Txn) error {
			commitStarted <- struct{}{}
			<-unblock
			return txn.Commit()
		}
		l := mustOpen(t, cfg)
		ctx, cancel := context.WithCancel(t.Context())
		firstErr := make(chan error, 1)
		go func() {
			_, err := l.Append(ctx, messageWithIdempotencyKey(1))
			firstErr <- err
		}()
		<-commitStarted
		cancel()
		if err := <-firstErr; !errors.Is(err, context.Canceled) {
			t.Fatal(err)
		}
		if _, err := l.Append(t.Context(), messageWithIdempotencyKey(1)); !errors.Is(err,
			message.ErrIdempotencyInProgress) {
			t.Fatalf("while the first is being written: %v", err)
		}
		out := make([]message.Receipt, 2)
		if err := l.AppendBatch(t.Context(), []*message.Message{
			messageWithIdempotencyKey(1), messageWithIdempotencyKey(1),
		}, out); err != out[0].Err || !errors.Is(out[0].Err, message.ErrIdempotencyInProgress) ||
			!errors.Is(out[1].Err, message.ErrIdempotencyInProgress) {
			t.Fatalf("in a batch: %v, %+v", err, out)
		}
		close(unblock)
		synctest.Wait()
		r := mustAppend(t, l, messageWithIdempotencyKey(1))
		if !r.IsIdempotentReplay || l.Stats().LastSeq != 1 {
			t.Fatalf("%+v, %d messages", r, l.Stats().LastSeq)
		}
		mustClose(t, l)
	})
}

// TestIdempotencyKeyAndMessageAreWrittenAtomically truncates Badger's log file at many offsets. A
// message must survive the truncation if and only if its idempotency key does.
func TestIdempotencyKeyAndMessageAreWrittenAtomically(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := tinyMemTableConfig(t)
		l := mustOpen(t, cfg)
		// This test cuts messages off the end of the WAL, and Open must not notice that they are
		// missing. Open would notice by comparing with the HIGHWATER file, which holds the highest
		// durable sequence number. However, that file is updated only on a timer. No virtual time
		// passes here, so the number in the file stays 0.
		synctest.Wait()
		for i := range 3 {
			mustAppend(t, l, messageWithIdempotencyKey(i))
		}
		dir := copyDirSimulatingCrash(t, cfg.Dir)
		mustClose(t, l)
		memFilePath := dbDir(dir) + "/00001.mem"
		data := readFile(t, memFilePath)
		n := len(badgerfile.TrimTrailingZeros(data))
		keyOffset := bytes.Index(data, []byte("key 1"))
		for cutOffset := keyOffset - 40; cutOffset < n; cutOffset += 11 {
			cfg.Dir = copyDirSimulatingCrash(t, dir)
			tornContent := append(bytes.Clone(data[:cutOffset]), make([]byte, len(data)-cutOffset)...)
			writeFile(t, dbDir(cfg.Dir)+"/00001.mem", tornContent)
			writeFile(t, cfg.Dir+"/"+highWaterMarkFileName, readFile(t, dir+"/"+highWaterMarkFileName))
			l := mustOpen(t, cfg)
			messages, keys := l.QueuedCount(), countIdempotencyKeys(t, l)
			mustClose(t, l)
			if messages != keys {
				t.Fatalf("truncated at %d of %d: %d messages, %d keys", cutOffset, n, messages, keys)
			}
		}
	})
}

func TestIdempotencyKeysDoNotCollide(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		for _, pair := range [][2]string{{"a", "b c"}, {"a b", "c"}, {"a", "b"}, {"ab", "b"}} {
			m := testMessage(0)
			m.Account, m.IdempotencyKey = pair[0], pair[1]
			if r, err := l.Append(t.Context(), m); err != nil || r.IsIdempotentReplay {
				t.Fatalf("%q: %+v, %v", pair, r, err)
			}
		}
		m := testMessage(0)
		m.IdempotencyKey = fmt.Sprintf("%3000d", 1)
		if _, err := l.Append(t.Context(), m); !errors.Is(err, message.ErrTooLarge) {
			t.Fatalf("a key of 3,000 bytes: %v", err)
		}
		mustClose(t, l)
	})
}

func TestIdempotencyRecordEncodingMatchesEncodeValue(t *testing.T) {
	key := []byte("key")
	rec := idempotencyRecord{message.ID{1}, message.Fingerprint{2}, message.ClockReading{Wall: 3, Node: 4}, 5}
	if got, want := rec.encode(key), encodeValue(key, rec); string(got) != string(want) {
		t.Errorf("got %x, want %x", got, want)
	}
}
