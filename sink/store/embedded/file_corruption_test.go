package embedded

import (
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/appliance/test/testenv"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// newCrashedStore fills a store with the given number of messages, some in Badger tables and some
// in a memtable file. It returns the running store, and a copy of the store's directory in the
// state that a crash would leave.
func newCrashedStore(t *testing.T, messages int) (f *fixture, dir string) {
	f = newFixture(t, nil)
	f.cfg.MemTableSize = 1 << 20
	f.reopen()
	for range messages / 50 {
		batch := make([]message.Record, 50)
		for i := range batch {
			batch[i] = f.newRecord(message.Message{Body: incompressibleText(500)})
		}
		f.insert(batch...)
	}
	// Copy the directory again until the copy contains no half-written table file. Otherwise a test
	// might corrupt that file, which Badger does not use.
	for {
		dir = f.copyDirSimulatingCrash()
		if tables, _ := filepath.Glob(filepath.Join(dir, "*.sst")); len(tables) == f.tableCount() {
			return f, dir
		}
	}
}

// incompressibleText returns n random characters.
func incompressibleText(n int) string {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(' ' + rand.UintN(64))
	}
	return string(b)
}

func flipBit(t *testing.T, path string, offset int64, bit int) {
	t.Helper()
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	var b [1]byte
	_, err = file.ReadAt(b[:], offset)
	b[0] ^= 1 << bit
	if _, writeErr := file.WriteAt(b[:], offset); errors.Join(err, writeErr) != nil {
		t.Fatal(err, writeErr)
	}
}

// largestFile returns the path of the largest file in dir that matches pattern.
func largestFile(t *testing.T, dir, pattern string) (path string) {
	t.Helper()
	names, _ := filepath.Glob(filepath.Join(dir, pattern))
	size := int64(-1)
	for _, name := range names {
		if info, err := os.Stat(name); err == nil && info.Size() > size {
			path, size = name, info.Size()
		}
	}
	if path == "" {
		t.Fatalf("no %s in %s", pattern, dir)
	}
	return path
}

// TestFlippedBitPreventsOpen flips a bit in each kind of file. Badger by itself would lose messages
// silently. The store must fail to open, name the file in the error, and leave the file unchanged.
func TestFlippedBitPreventsOpen(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, crashImage := newCrashedStore(t, 4000)
		lostSilently := false
		for _, pattern := range []string{"*.mem", "*.sst", badger.ManifestFilename} {
			path := largestFile(t, crashImage, pattern)
			data, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			// Stay within the file: a manifest that lists only one table is shorter than 40 bytes.
			offset := min(40, int64(len(data))-1)
			if pattern == "*.sst" {
				offset = 500
			}
			cfg := f.cfg
			cfg.Dir = t.TempDir()
			corruptPath := filepath.Join(cfg.Dir, filepath.Base(path))
			if err := os.CopyFS(cfg.Dir, os.DirFS(crashImage)); err != nil {
				t.Fatal(err)
			}
			flipBit(t, corruptPath, offset, int(offset%8))
			corruptData, err := os.ReadFile(corruptPath)
			if err != nil {
				t.Fatal(err)
			}
			if _, err := Open(cfg); err == nil || !strings.Contains(err.Error(), corruptPath) {
				t.Errorf("%s: got error %v, want an error that names the file", corruptPath, err)
			}
			if contentAfter, err := os.ReadFile(corruptPath); err != nil ||
				string(contentAfter) != string(corruptData) {
				t.Errorf("%s was changed (%v)", corruptPath, err)
			}
			// As a control, open the corrupt database directly with Badger, without the store's
			// checks. Do so only when the corrupt file is a .mem file, because a corrupt table may
			// make Badger crash the process.
			if pattern == "*.mem" {
				if err := badgerfile.RemoveEmptyLogFiles(cfg.Dir); err != nil {
					t.Fatal(err)
				}
				db, err := badger.Open(badgerOptions(cfg.Dir, cfg.MemTableSize).WithLogger(nil))
				if err != nil {
					t.Fatal(err)
				}
				lostSilently = countBadgerEntriesByPrefix(t, db)[keyPrefixMessage] < 4000
				db.Close()
			}
		}
		if !lostSilently {
			t.Error("control: Badger by itself lost no messages, so the test proves nothing")
		}
	})
}

// TestPartlyWrittenTableIsNotCorruption checks that the store opens even if a crash left a Badger
// table half written. No data is lost in that case. Badger's manifest does not list such a table,
// and the table's data is still in the files from which the table was being built.
func TestPartlyWrittenTableIsNotCorruption(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, dir := newCrashedStore(t, 4000)
		data, err := os.ReadFile(largestFile(t, dir, "*.sst"))
		if err != nil {
			t.Fatal(err)
		}
		clear(data[len(data)/2:]) // simulates a memory-mapped file that was only half written
		if err := os.WriteFile(filepath.Join(dir, "000999.sst"), data, 0o600); err != nil {
			t.Fatal(err)
		}
		reopenedFixture := &fixture{t: t, cfg: f.cfg, log: f.log, seq: f.seq}
		reopenedFixture.cfg.Dir = dir
		reopenedFixture.open()
		if n := reopenedFixture.countEntriesByKeyPrefix()[keyPrefixMessage]; n != 4000 {
			t.Errorf("%d messages, want 4000", n)
		}
		reopenedFixture.close()
	})
}

// TestZeroedSectorPutsStoreInFailedState zeroes a sector of a Badger table file. If the corruption
// went undetected, every scan and compaction would skip the rest of the table. Opening the store
// must fail with an error that names the file. If the store is already running, its next check of
// the tables must put it into the failed state, in which it accepts no more writes.
func TestZeroedSectorPutsStoreInFailedState(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, dir := newCrashedStore(t, 6000)
		zeroSector := func(dir string) (path string) {
			path = largestFile(t, dir, "*.sst")
			file, err := os.OpenFile(path, os.O_WRONLY, 0)
			if err == nil {
				_, err = file.WriteAt(make([]byte, 512), 4096)
				err = errors.Join(err, file.Close())
			}
			if err != nil {
				t.Fatal(err)
			}
			return path
		}
		cfg := f.cfg
		cfg.Dir = dir
		path := zeroSector(dir)
		if _, err := Open(cfg); err == nil || !strings.Contains(err.Error(), path) {
			t.Errorf("open: %v, want an error that names %s", err, path)
		}
		cfg.corruptionCheckTimeout = -1
		uncheckedStore, err := Open(cfg)
		if err != nil || uncheckedStore.Health().Up {
			t.Fatalf("open with an expired check timeout: got error %v, want a store that is down", err)
		}
		if err := uncheckedStore.Run(t.Context()); err == nil || !strings.Contains(err.Error(), path) {
			t.Errorf("run: %v, want an error that names %s", err, path)
		}
		uncheckedStore.Close()

		// Pause compaction, which could otherwise replace the table that the test corrupts next.
		for !f.db.Load().PauseCompactorsIfIdle() {
			time.Sleep(time.Second)
		}
		path = zeroSector(f.cfg.Dir)
		if err := f.checkTables(t.Context()); err == nil {
			t.Error("checkTables did not detect the corruption of an open table")
		}
		if err := f.Run(t.Context()); !errors.Is(err, ErrFailed) || !strings.Contains(err.Error(), path) {
			t.Errorf("run: got error %v, want ErrFailed naming %s", err, path)
		}
		if _, err := f.Insert(t.Context(), []message.Record{f.newRecord(message.Message{})}); err == nil {
			t.Error("a store with a corrupt table accepted a message")
		}
	})
}

// TestCorruptTableFailsList checks that List returns an error, rather than a truncated result, if a
// table becomes corrupt while the store is open. The store must then detect the corrupt table, and
// Run must return ErrFailed.
func TestCorruptTableFailsList(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		const messages = 3000
		for range messages / 100 {
			batch := make([]message.Record, 100)
			for i := range batch {
				batch[i] = f.newRecord(message.Message{Body: incompressibleText(500)})
			}
			f.insert(batch...)
		}
		f.reopen() // flushes the memtable to a table
		path := largestFile(t, f.cfg.Dir, "*.sst")
		info, err := os.Stat(path)
		if err != nil {
			t.Fatal(err)
		}
		file, err := os.OpenFile(path, os.O_WRONLY, 0)
		if err == nil {
			_, err = file.WriteAt(make([]byte, 512), info.Size()/2)
			err = errors.Join(err, file.Close())
		}
		if err != nil {
			t.Fatal(err)
		}
		got := 0
		for q := (message.Query{Account: "account", Limit: 100}); ; {
			page, err := f.List(t.Context(), q)
			if err != nil {
				break
			}
			got += len(page.Records)
			if page.Next.IsZero() {
				t.Fatalf("the list ended with %d of %d messages and no error", got, messages)
			}
			q.Cursor = page.Next
		}
		if err := f.Run(t.Context()); !errors.Is(err, ErrFailed) || !strings.Contains(err.Error(), path) {
			t.Errorf("run: got error %v, want ErrFailed naming %s", err, path)
		}
	})
}

func TestCorruptCachedBlockDoesNotLiftSuppression(t *testing.T) {
	testenv.Require(t, badgerfile.IsPatched(), "Badger is not patched; run the test with make")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const address = "ann@example.org"
		f := newFixture(t, nil)
		list := []message.Suppression{{Account: "account", Address: address, Reason: "manual"}}
		if err := f.UpdateSuppressions(t.Context(), list, 0); err != nil {
			t.Fatal(err)
		}
		f.reopen() // flushes the memtable to a table
		if got, err := f.ListSuppressions(t.Context(), "account", "", 10); err != nil || len(got) != 1 {
			t.Fatal(got, err)
		}
		synctest.Wait() // for the block cache
		path := largestFile(t, f.cfg.Dir, "*.sst")
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		flipBit(t, path, int64(strings.Index(string(data), address)), 0)
		email := f.newRecord(message.Message{To: address})
		email.Channel, email.Destination = message.ChannelEmail, "email"
		if _, err := f.Insert(t.Context(), []message.Record{email}); err == nil {
			t.Fatal("the store has queued a message without its suppression list")
		}
		if err := f.Run(t.Context()); !errors.Is(err, ErrFailed) || !strings.Contains(err.Error(), path) {
			t.Errorf("run: got error %v, want ErrFailed naming %s", err, path)
		}
	})
}

// TestMissingManifestPreventsOpen checks that Open fails if Badger's manifest is missing or empty.
// Without this check, Badger would delete all tables and start with an empty database.
func TestMissingManifestPreventsOpen(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		f.insert(f.newRecord(message.Message{Account: "a", Body: "x"}))
		f.close() // Closing the store flushes the memtable to a table file.
		manifest := filepath.Join(f.cfg.Dir, badger.ManifestFilename)
		for _, breakManifest := range []func() error{func() error {
			return os.Rename(manifest, manifest+".away")
		}, func() error { return os.WriteFile(manifest, nil, 0o600) }} {
			if err := breakManifest(); err != nil {
				t.Fatal(err)
			}
			if _, err := Open(f.cfg); err == nil || !strings.Contains(err.Error(), manifest) {
				t.Errorf("open: got error %v, want an error that names %s", err, manifest)
			}
		}
		if err := os.Rename(manifest+".away", manifest); err != nil {
			t.Fatal(err)
		}
		f.open()
		if n := f.countEntriesByKeyPrefix()[keyPrefixMessage]; n != 1 {
			t.Errorf("got %d messages after restoring the manifest, want 1", n)
		}
	})
}

// TestTruncatedManifestPreventsOpen checks that the store refuses to open with a truncated
// manifest. If the store did open, Badger would delete the tables that the manifest no longer
// lists.
//
// A crash can also leave an unlisted table behind, if Badger was creating the table or was about to
// delete it. Such a table must not prevent the store from opening.
func TestTruncatedManifestPreventsOpen(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		var sizes []int64
		for range 3 {
			f.insert(f.newRecord(message.Message{}))
			f.reopen() // flushes the memtable to a table
			sizes = append(sizes, int64(len(f.readManifest())))
		}
		f.insert(f.newRecord(message.Message{}))
		cfg := f.cfg
		checkOpen := func(damageDir func(dir string) error, want string) {
			t.Helper()
			cfg.Dir = f.copyDirSimulatingCrash()
			if err := damageDir(cfg.Dir); err != nil {
				t.Fatal(err)
			}
			files, _ := filepath.Glob(cfg.Dir + "/*.sst")
			s, err := Open(cfg)
			if err == nil {
				err = s.Close()
			}
			if want == "" && err != nil || want != "" && (err == nil || !strings.Contains(err.Error(), want)) {
				t.Errorf("open: got error %v, want %q", err, want)
			}
			if remainingTables, _ := filepath.Glob(cfg.Dir + "/*.sst"); want != "" &&
				len(remainingTables) != len(files) {
				t.Errorf("a failed open changed the tables from %v to %v", files, remainingTables)
			}
		}
		for _, size := range sizes[:2] {
			checkOpen(func(dir string) error {
				return os.Truncate(filepath.Join(dir, badger.ManifestFilename), size)
			}, "manifest is truncated")
		}
		copyTableAs := func(name string) func(dir string) error {
			return func(dir string) error { return copyFile(filepath.Join(dir, name), largestFile(t, dir, "*.sst")) }
		}
		checkOpen(copyTableAs("000999.sst"), "")
		checkOpen(copyTableAs("000000.sst"), "")
	})
}

// TestEmptyLogFileDoesNotPreventOpen checks that the store opens despite an empty value log or
// memtable file, which a crash during the file's creation can leave behind.
func TestEmptyLogFileDoesNotPreventOpen(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		for _, name := range []string{"000099.vlog", "00099.mem"} {
			f.close()
			if err := os.WriteFile(filepath.Join(f.cfg.Dir, name), nil, 0o600); err != nil {
				t.Fatal(err)
			}
			f.open()
		}
	})
}
