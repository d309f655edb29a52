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
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// fixture is a store with helpers to reopen, inspect and corrupt it.
type fixture struct {
	*Store
	t   testing.TB
	cfg Config
	log *logBuffer

	mu             sync.Mutex // guards freeBytes
	freeBytes      int64      // the simulated free disk space
	seq            uint64
	lastAcceptedAt time.Time
}

// logBuffer collects log output. It is safe for concurrent use.
type logBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (l *logBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.Write(p)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.String()
}

func newFixture(t testing.TB, configure func(*Config)) *fixture {
	f := &fixture{t: t, freeBytes: 1 << 40, lastAcceptedAt: time.Now().Add(-time.Hour), log: new(logBuffer)}
	f.cfg = Config{Dir: t.TempDir(), Settings: sink.Settings{IdempotencyTTL: 24 * time.Hour, MinFreeBytes: 512 << 20},
		Logger: slog.New(slog.NewTextHandler(f.log, nil))}
	f.cfg.measureFreeDiskBytes = func(string) (int64, error) {
		f.mu.Lock()
		defer f.mu.Unlock()
		return f.freeBytes, nil
	}
	f.cfg.MemTableSize = 2 << 20 // most of the cost of opening a store is allocating its memtable
	f.cfg.Format = sinktest.NewestFormat()
	if configure != nil {
		configure(&f.cfg)
	}
	f.open()
	t.Cleanup(f.close)
	return f
}

func (f *fixture) open() {
	f.t.Helper()
	s, err := Open(f.cfg)
	if err != nil {
		f.t.Fatalf("open: %v", err)
	}
	f.Store = s
}

func (f *fixture) close() {
	f.t.Helper()
	if err := f.Close(); err != nil {
		f.t.Errorf("close: %v", err)
	}
}

func (f *fixture) reopen() {
	f.t.Helper()
	f.close()
	f.open()
}

func (f *fixture) setFreeBytes(n int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.freeBytes = n
}

// newRecord returns a record for m with the next sequence number. Its acceptance time is one second
// after that of the previous record.
func (f *fixture) newRecord(m message.Message) message.Record {
	f.seq++
	f.lastAcceptedAt = f.lastAcceptedAt.Add(time.Second)
	if m.Account == "" {
		m.Account = "account"
	}
	m.Channel = message.ChannelArchive
	id := message.NewID(uint64(f.lastAcceptedAt.UnixMilli()), 1, 1, m.Priority, f.seq)
	return message.Record{ID: id, Seq: f.seq, Message: m, State: message.State{Status: message.Accepted}}
}

// insert inserts a batch, fails the test on an error, and returns the records with their stored
// states.
func (f *fixture) insert(batch ...message.Record) []message.Record {
	f.t.Helper()
	results, err := f.Insert(context.Background(), batch)
	if err != nil {
		f.t.Fatalf("insert: %v", err)
	}
	for i := range batch {
		batch[i].State = results[i].State
	}
	return batch
}

// saveMessageStates writes the current State of each given message to the store.
func (f *fixture) saveMessageStates(batch ...message.Record) {
	f.t.Helper()
	changes := make([]sink.DeliveryChange, len(batch))
	for i := range batch {
		changes[i] = sink.DeliveryChange{Delivery: &sink.Delivery{Record: batch[i]}, State: batch[i].State}
	}
	if err := f.RecordChanges(context.Background(), changes); err != nil {
		f.t.Fatalf("record: %v", err)
	}
}

// countEntriesByKeyPrefix counts the store's keys, grouped by their first byte. A key that holds a
// block of messages or index entries is counted once for each item in the block.
func (f *fixture) countEntriesByKeyPrefix() map[byte]int {
	f.t.Helper()
	return countBadgerEntriesByPrefix(f.t, f.db.Load().DB)
}

func countBadgerEntriesByPrefix(t testing.TB, db *badger.DB) map[byte]int {
	t.Helper()
	n := make(map[byte]int)
	err := db.View(func(txn *badger.Txn) error {
		for item := range scanPrefix(context.Background(), txn, nil, nil) {
			kind := item.Key()[0]
			if !slices.Contains([]byte{keyPrefixMessage, prefixAccountIndex, keyPrefixStatusIndex}, kind) {
				n[kind]++
				continue
			}
			block, err := readBlock(item)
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

// corruptBlock finds the block that contains the given message, among the blocks whose keys start
// with prefix. It overwrites that block with garbage.
func (f *fixture) corruptBlock(prefix []byte, id message.ID) {
	f.t.Helper()
	f.editBlock(prefix, id, func(txn *badger.Txn, key []byte) error { return txn.Set(key, []byte("rubbish")) })
}

// editBlock searches the Badger keys that start with prefix for the block that contains the given
// message ID. It calls change with that block's key.
func (f *fixture) editBlock(prefix []byte, id message.ID, change func(txn *badger.Txn, key []byte) error) {
	f.t.Helper()
	f.updateBadgerDirectly(func(txn *badger.Txn) error {
		var key []byte
		for item := range scanPrefix(context.Background(), txn, prefix, append(slices.Clone(prefix), id[:]...)) {
			key = item.KeyCopy(nil)
			break
		}
		if key == nil || idRangeFromKey(key).firstID().Compare(id) > 0 {
			f.t.Fatalf("no block of %s", id)
		}
		return change(txn, key)
	})
}

// updateBadgerDirectly runs a Badger transaction that bypasses the store.
func (f *fixture) updateBadgerDirectly(change func(*badger.Txn) error) {
	f.t.Helper()
	if err := f.db.Load().Update(change); err != nil {
		f.t.Fatalf("edit: %v", err)
	}
}

// missingSeqs returns the issued sequence numbers that the store does not have.
func (f *fixture) missingSeqs() []uint64 {
	f.t.Helper()
	got, err := f.MissingSequences(context.Background(), 1, 1, f.seq, int(f.seq))
	if err != nil {
		f.t.Fatalf("missing: %v", err)
	}
	return got
}

func (f *fixture) countMessages() sink.MessageCounts {
	f.t.Helper()
	counts, err := f.CountInSequenceRange(context.Background(), 1, 1, f.seq)
	if err != nil {
		f.t.Fatalf("count: %v", err)
	}
	return counts
}

// copyDirSimulatingCrash returns a copy of the store's directory. The copy looks as if the process
// had just crashed.
func (f *fixture) copyDirSimulatingCrash() string {
	f.t.Helper()
	for {
		to := f.t.TempDir()
		fileNamesBefore, manifest := f.fileNames(), f.readManifest()
		var err error
		for _, name := range fileNamesBefore {
			if err = copyFile(filepath.Join(to, name), filepath.Join(f.cfg.Dir, name)); err != nil {
				break
			}
		}
		switch {
		case errors.Is(err, fs.ErrNotExist) ||
			err == nil && !(slices.Equal(f.fileNames(), fileNamesBefore) && bytes.Equal(f.readManifest(), manifest)):
			// Badger flushed a memtable while the files were being copied, so the copy may mix
			// files from before and after the flush. A real crash could not leave such a mix, so
			// copy the files again.
		case err != nil:
			f.t.Fatal(err)
		default:
			return to
		}
	}
}

// readManifest returns Badger's manifest, which lists the store's tables.
func (f *fixture) readManifest() []byte {
	f.t.Helper()
	data, err := os.ReadFile(filepath.Join(f.cfg.Dir, badger.ManifestFilename))
	if err != nil {
		f.t.Fatal(err)
	}
	return data
}

// fileNames returns the names of the store's files.
func (f *fixture) fileNames() (names []string) {
	f.t.Helper()
	entries, err := os.ReadDir(f.cfg.Dir)
	if err != nil {
		f.t.Fatal(err)
	}
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names
}

// copyFile copies a file and preserves its holes.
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
	zeroBlock := make([]byte, len(buf))
	for offset := int64(0); offset < info.Size(); offset += int64(len(buf)) {
		n, err := src.ReadAt(buf, offset)
		if err != nil && err != io.EOF {
			return err
		}
		if bytes.Equal(buf[:n], zeroBlock[:n]) {
			continue
		}
		if _, err := dst.WriteAt(buf[:n], offset); err != nil {
			return err
		}
	}
	if err := dst.Truncate(info.Size()); err != nil {
		return err
	}
	return dst.Close()
}
