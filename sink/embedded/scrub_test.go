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

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// killed is what a kill leaves of a store with tables and a log file that hold so
// many messages.
func killed(t *testing.T, messages int) (w *world, dir string) {
	w = newWorld(t, nil)
	w.cfg.MemTableSize = 1 << 20
	w.reopen()
	for range messages / 50 {
		batch := make([]message.Record, 50)
		for i := range batch {
			batch[i] = w.accept(message.Message{Body: noise(500)})
		}
		w.insert(batch...)
	}
	for { // what is damaged later is to be a table that counts, and none that is just being made
		dir = w.crashImage()
		if tables, _ := filepath.Glob(filepath.Join(dir, "*.sst")); len(tables) == w.tableCount() {
			return w, dir
		}
	}
}

// noise is text that can't be packed.
func noise(n int) string {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(' ' + rand.UintN(64))
	}
	return string(b)
}

func turnBit(t *testing.T, path string, at int64, bit int) {
	t.Helper()
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	var b [1]byte
	_, err = f.ReadAt(b[:], at)
	b[0] ^= 1 << bit
	if _, failed := f.WriteAt(b[:], at); errors.Join(err, failed) != nil {
		t.Fatal(err, failed)
	}
}

// largest is the largest file of a kind.
func largest(t *testing.T, dir, pattern string) (path string) {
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

// TestAFlippedBit in any kind of file: Badger alone loses messages without a word. The store
// doesn't open, names the file, and leaves it as it is.
func TestAFlippedBit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w, image := killed(t, 4000)
		silent := false
		for _, pattern := range []string{"*.mem", "*.sst", badger.ManifestFilename} {
			path := largest(t, image, pattern)
			data, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			at := min(40, int64(len(data))-1) // a manifest of one table is shorter
			if pattern == "*.sst" {
				at = 500
			}
			cfg := w.cfg
			cfg.Dir = t.TempDir()
			hurt := filepath.Join(cfg.Dir, filepath.Base(path))
			if err := os.CopyFS(cfg.Dir, os.DirFS(image)); err != nil {
				t.Fatal(err)
			}
			turnBit(t, hurt, at, int(at%8))
			damaged, err := os.ReadFile(hurt)
			if err != nil {
				t.Fatal(err)
			}
			if _, err := Open(cfg); err == nil || !strings.Contains(err.Error(), hurt) {
				t.Errorf("%s: %v, want an error that names it", hurt, err)
			}
			if after, err := os.ReadFile(hurt); err != nil || string(after) != string(damaged) {
				t.Errorf("%s was changed (%v)", hurt, err)
			}
			if pattern == "*.mem" { // a table may end its process
				if err := badgerfile.RemoveEmptyLogFiles(cfg.Dir); err != nil {
					t.Fatal(err)
				}
				db, err := badger.Open(badgerOptions(cfg.Dir, cfg.MemTableSize).WithLogger(nil))
				if err != nil {
					t.Fatal(err)
				}
				silent = keysIn(t, db)[prefixMessage] < 4000
				db.Close()
			}
		}
		if !silent {
			t.Error("Badger alone has lost nothing: nothing is proved")
		}
	})
}

// TestATableThatAKillCutShort is no damage: the manifest doesn't name it, and what was to be in
// it is still where it came from.
func TestATableThatAKillCutShort(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w, dir := killed(t, 4000)
		data, err := os.ReadFile(largest(t, dir, "*.sst"))
		if err != nil {
			t.Fatal(err)
		}
		clear(data[len(data)/2:]) // mapped, and not written to its end
		if err := os.WriteFile(filepath.Join(dir, "000999.sst"), data, 0o600); err != nil {
			t.Fatal(err)
		}
		other := &world{t: t, cfg: w.cfg, log: w.log, seq: w.seq}
		other.cfg.Dir = dir
		other.open()
		if n := other.keys()[prefixMessage]; n != 4000 {
			t.Errorf("%d messages, want 4000", n)
		}
		other.close()
	})
}

// TestZeroedSector of a table: the store does not open, as each list and merge would leave
// out what follows, and names the file. So does one that runs when it looks, and nothing is
// written or merged after its end.
func TestZeroedSector(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w, dir := killed(t, 6000)
		zero := func(dir string) (path string) {
			path = largest(t, dir, "*.sst")
			f, err := os.OpenFile(path, os.O_WRONLY, 0)
			if err == nil {
				_, err = f.WriteAt(make([]byte, 512), 4096)
				err = errors.Join(err, f.Close())
			}
			if err != nil {
				t.Fatal(err)
			}
			return path
		}
		cfg := w.cfg
		cfg.Dir = dir
		path := zero(dir)
		if _, err := Open(cfg); err == nil || !strings.Contains(err.Error(), path) {
			t.Errorf("open: %v, want an error that names %s", err, path)
		}
		cfg.openCheckTimeout = -1
		late, err := Open(cfg)
		if err != nil || late.Health().Up {
			t.Fatalf("with no time to check in: %v, want a store that is down", err)
		}
		if err := late.Run(t.Context()); err == nil || !strings.Contains(err.Error(), path) {
			t.Errorf("run: %v, want an error that names %s", err, path)
		}
		late.Close()

		for !w.db.Load().PauseCompactorsIfIdle() { // else the table may be merged with others at this moment
			time.Sleep(time.Second)
		}
		path = zero(w.cfg.Dir)
		if err := w.checkTables(t.Context()); err == nil {
			t.Error("the damage of an open table is not found")
		}
		if err := w.Run(t.Context()); !errors.Is(err, ErrFailed) || !strings.Contains(err.Error(), path) {
			t.Errorf("run: %v, want that the store has failed for %s", err, path)
		}
		if _, err := w.Insert(t.Context(), []message.Record{w.accept(message.Message{})}); err == nil {
			t.Error("a store with a damaged table takes messages")
		}
	})
}

// TestNoShortList: where a table has turned bad since the store was opened, a list is not
// short but an error, and the store fails as soon as it has checked its tables.
func TestNoShortList(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		const messages = 3000
		for range messages / 100 {
			batch := make([]message.Record, 100)
			for i := range batch {
				batch[i] = w.accept(message.Message{Body: noise(500)})
			}
			w.insert(batch...)
		}
		w.reopen() // which makes a table
		path := largest(t, w.cfg.Dir, "*.sst")
		info, err := os.Stat(path)
		if err != nil {
			t.Fatal(err)
		}
		f, err := os.OpenFile(path, os.O_WRONLY, 0)
		if err == nil {
			_, err = f.WriteAt(make([]byte, 512), info.Size()/2)
			err = errors.Join(err, f.Close())
		}
		if err != nil {
			t.Fatal(err)
		}
		got := 0
		for q := (message.Query{Account: "account", Limit: 100}); ; {
			page, err := w.List(t.Context(), q)
			if err != nil {
				break
			}
			got += len(page.Records)
			if page.Next.IsZero() {
				t.Fatalf("the list ended with %d of %d messages and no error", got, messages)
			}
			q.Before = page.Next
		}
		if err := w.Run(t.Context()); !errors.Is(err, ErrFailed) || !strings.Contains(err.Error(), path) {
			t.Errorf("run: %v, want that the store has failed for %s", err, path)
		}
	})
}

// TestManifestGone: Badger deletes all tables that no manifest names, and opens empty.
func TestManifestGone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		w.insert(w.accept(message.Message{Account: "a", Body: "x"}))
		w.close() // which makes a table
		manifest := filepath.Join(w.cfg.Dir, badger.ManifestFilename)
		for _, spoil := range []func() error{func() error { return os.Rename(manifest, manifest+".away") }, func() error { return os.WriteFile(manifest, nil, 0o600) }} {
			if err := spoil(); err != nil {
				t.Fatal(err)
			}
			if _, err := Open(w.cfg); err == nil || !strings.Contains(err.Error(), manifest) {
				t.Errorf("%v, want an error that names %s", err, manifest)
			}
		}
		if err := os.Rename(manifest+".away", manifest); err != nil {
			t.Fatal(err)
		}
		w.open()
		if n := w.keys()[prefixMessage]; n != 1 {
			t.Errorf("%d messages are there once the manifest is back, want 1", n)
		}
	})
}
