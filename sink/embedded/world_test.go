package embedded

import (
	"bytes"
	"context"
	"errors"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink"
	"forebay/wal/message"
)

// world is a store that can be closed, opened again and looked into.
type world struct {
	*Store
	t   testing.TB
	cfg Config
	log *lines

	mu       sync.Mutex // guards freeNow
	freeNow  int64      // what the disk says is free
	seq      uint64
	accepted time.Time
}

// lines keeps what was logged.
type lines struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (l *lines) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.Write(p)
}

func (l *lines) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.String()
}

func newWorld(t testing.TB, change func(*Config)) *world {
	w := &world{t: t, freeNow: 1 << 40, accepted: time.Now().Add(-time.Hour), log: new(lines)}
	w.cfg = Config{Dir: t.TempDir(), Settings: sink.Settings{IdempotencyTTL: 24 * time.Hour, MinFreeBytes: 512 << 20}, Logger: slog.New(slog.NewTextHandler(w.log, nil))}
	w.cfg.freeBytes = func(string) (int64, error) {
		w.mu.Lock()
		defer w.mu.Unlock()
		return w.freeNow, nil
	}
	w.cfg.MemTableSize = 2 << 20 // most of the cost of opening a store is allocating its memtable
	if change != nil {
		change(&w.cfg)
	}
	w.open()
	t.Cleanup(w.close)
	return w
}

func (w *world) open() {
	w.t.Helper()
	s, err := Open(w.cfg)
	if err != nil {
		w.t.Fatalf("open: %v", err)
	}
	w.Store = s
}

func (w *world) close() {
	w.t.Helper()
	if err := w.Close(); err != nil {
		w.t.Errorf("close: %v", err)
	}
}

func (w *world) reopen() {
	w.t.Helper()
	w.close()
	w.open()
}

func (w *world) setFree(n int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.freeNow = n
}

// accept makes a record, one second after the one before.
func (w *world) accept(m message.Message) message.Record {
	w.seq++
	w.accepted = w.accepted.Add(time.Second)
	if m.Account == "" {
		m.Account = "account"
	}
	m.Channel = message.ChannelArchive
	id := message.NewID(uint64(w.accepted.UnixMilli()), 1, 1, m.Priority, w.seq)
	return message.Record{ID: id, Seq: w.seq, Message: m, State: message.State{Status: message.Accepted}}
}

// insert inserts what must not fail and returns the records as they now stand.
func (w *world) insert(batch ...message.Record) []message.Record {
	w.t.Helper()
	results, err := w.Insert(context.Background(), batch)
	if err != nil {
		w.t.Fatalf("insert: %v", err)
	}
	for i := range batch {
		batch[i].State = results[i].State
	}
	return batch
}

// record records the states of messages.
func (w *world) record(batch ...message.Record) {
	w.t.Helper()
	changes := make([]sink.Change, len(batch))
	for i := range batch {
		changes[i] = sink.Change{Delivery: &sink.Delivery{Record: batch[i]}, State: batch[i].State}
	}
	if err := w.RecordChanges(context.Background(), changes); err != nil {
		w.t.Fatalf("record: %v", err)
	}
}

// keys counts the keys of the tree by their first byte, and of blocks the messages in them.
func (w *world) keys() map[byte]int {
	w.t.Helper()
	return keysIn(w.t, w.db.Load().DB)
}

func keysIn(t testing.TB, db *badger.DB) map[byte]int {
	t.Helper()
	n := make(map[byte]int)
	err := db.View(func(txn *badger.Txn) error {
		for i := range scanPrefix(context.Background(), txn, nil, nil) {
			kind := i.Key()[0]
			if !slices.Contains([]byte{prefixMessage, prefixAccount, prefixStatus}, kind) {
				n[kind]++
				continue
			}
			block, err := readBlock(i)
			n[kind] += max(len(block), 1)
			if err != nil && !isCorrupt(err) {
				return err
			}
		}
		return nil
	})
	if err != nil {
		t.Fatalf("count keys: %v", err)
	}
	return n
}

// spoil damages what the block of a message, or the one of an index under that prefix, says.
func (w *world) spoil(prefix []byte, id message.ID) {
	w.t.Helper()
	w.block(prefix, id, func(txn *badger.Txn, key []byte) error { return txn.Set(key, []byte("rubbish")) })
}

// block calls change with the key of the block that a message is in.
func (w *world) block(prefix []byte, id message.ID, change func(txn *badger.Txn, key []byte) error) {
	w.t.Helper()
	w.edit(func(txn *badger.Txn) error {
		var key []byte
		for i := range scanPrefix(context.Background(), txn, prefix, append(slices.Clone(prefix), id[:]...)) {
			key = i.KeyCopy(nil)
			break
		}
		if key == nil || idRangeFromKey(key).first().Compare(id) > 0 {
			w.t.Fatalf("no block of %s", id)
		}
		return change(txn, key)
	})
}

// edit changes the tree behind the store's back.
func (w *world) edit(change func(*badger.Txn) error) {
	w.t.Helper()
	if err := w.db.Load().Update(change); err != nil {
		w.t.Fatalf("edit: %v", err)
	}
}

// missing returns which of all numbers so far the store lacks.
func (w *world) missing() []uint64 {
	w.t.Helper()
	got, err := w.MissingSequences(context.Background(), 1, 1, w.seq, int(w.seq))
	if err != nil {
		w.t.Fatalf("missing: %v", err)
	}
	return got
}

func (w *world) count() sink.MessageCounts {
	w.t.Helper()
	tally, err := w.CountInRange(context.Background(), 1, 1, w.seq)
	if err != nil {
		w.t.Fatalf("count: %v", err)
	}
	return tally
}

// crashImage copies the directory as a crash of the process would leave it.
func (w *world) crashImage() string {
	w.t.Helper()
	for {
		to := w.t.TempDir()
		before, manifest := w.files(), w.manifest()
		var err error
		for _, name := range before {
			if err = copyFile(filepath.Join(to, name), filepath.Join(w.cfg.Dir, name)); err != nil {
				break
			}
		}
		switch {
		case errors.Is(err, fs.ErrNotExist) || err == nil && !(slices.Equal(w.files(), before) && bytes.Equal(w.manifest(), manifest)):
			// Badger flushed a memtable meanwhile: no kill leaves such a mixture.
		case err != nil:
			w.t.Fatal(err)
		default:
			return to
		}
	}
}

// manifest says which tables belong to the store.
func (w *world) manifest() []byte {
	w.t.Helper()
	data, err := os.ReadFile(filepath.Join(w.cfg.Dir, badger.ManifestFilename))
	if err != nil {
		w.t.Fatal(err)
	}
	return data
}

// files are the names of the store's files.
func (w *world) files() (names []string) {
	w.t.Helper()
	entries, err := os.ReadDir(w.cfg.Dir)
	if err != nil {
		w.t.Fatal(err)
	}
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names
}

// copyFile copies a file, and its holes as holes.
func copyFile(to, from string) error {
	src, err := os.Open(from)
	if err != nil {
		return err
	}
	defer src.Close()
	info, err := src.Stat()
	if err != nil {
		return err
	}
	dst, err := os.Create(to)
	if err != nil {
		return err
	}
	buf := make([]byte, 64<<10)
	zero := make([]byte, len(buf))
	for at := int64(0); at < info.Size(); at += int64(len(buf)) {
		n, err := src.ReadAt(buf, at)
		if err != nil && err != io.EOF {
			return err
		}
		if bytes.Equal(buf[:n], zero[:n]) {
			continue
		}
		if _, err := dst.WriteAt(buf[:n], at); err != nil {
			return err
		}
	}
	if err := dst.Truncate(info.Size()); err != nil {
		return err
	}
	return dst.Close()
}
