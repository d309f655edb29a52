package embedded

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// TestHead: what a directory has of a store is read without opening it, with or without its newest log file.
func TestHead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		reached := uint64(0)
		w := newWorld(t, func(c *Config) { c.OnCommit = func(position uint64) { reached = position } })
		head := func(dir string, seq uint64) Checkpoint {
			t.Helper()
			h, err := ReadCheckpoint(dir)
			if err != nil || h.Seq != seq || h.Position == 0 != (seq == 0) {
				t.Fatalf("%+v %v, want number %d", h, err, seq)
			}
			return h
		}
		head(filepath.Join(w.cfg.Dir, "none"), 0)
		head(w.crashImage(), 0)
		w.insert(w.accept(message.Message{}), w.accept(message.Message{}))
		w.reopen() // which makes a table
		before := head(w.crashImage(), 2)
		last := w.insert(w.accept(message.Message{}))
		dir := w.crashImage()
		if h := head(dir, 3); h.Position != reached || h.ID != last[0].ID || h.Position <= before.Position {
			t.Errorf("%+v, want position %d and the id %s", h, reached, last[0].ID)
		}
		if err := os.Remove(largest(t, dir, "*.mem")); err != nil {
			t.Fatal(err)
		}
		if h := head(dir, 2); h != before {
			t.Errorf("without the newest log file it is %+v, want %+v", h, before)
		}
	})
}

// TestACutManifest: Badger deletes the tables that it no longer names, so the store does not open. What a kill
// leaves looks much the same, and opens: a table that was just being made, and one that was about to be deleted.
func TestACutManifest(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nil)
		var sizes []int64
		for range 3 {
			w.insert(w.accept(message.Message{}))
			w.reopen() // which makes a table
			sizes = append(sizes, int64(len(w.manifest())))
		}
		w.insert(w.accept(message.Message{}))
		other := w.cfg
		open := func(change func(dir string) error, want string) {
			t.Helper()
			other.Dir = w.crashImage()
			if err := change(other.Dir); err != nil {
				t.Fatal(err)
			}
			files, _ := filepath.Glob(other.Dir + "/*.sst")
			s, err := Open(other)
			if err == nil {
				err = s.Close()
			}
			if want == "" && err != nil || want != "" && (err == nil || !strings.Contains(err.Error(), want)) {
				t.Errorf("%v, want %q", err, want)
			}
			if left, _ := filepath.Glob(other.Dir + "/*.sst"); want != "" && len(left) != len(files) {
				t.Errorf("of the tables %v there are %v after an open that was refused", files, left)
			}
		}
		for _, size := range sizes[:2] {
			open(func(dir string) error { return os.Truncate(filepath.Join(dir, badger.ManifestFilename), size) }, "its end is missing")
		}
		copied := func(name string) func(dir string) error {
			return func(dir string) error { return copyFile(filepath.Join(dir, name), largest(t, dir, "*.sst")) }
		}
		open(copied("000999.sst"), "")
		open(copied("000000.sst"), "")
	})
}
