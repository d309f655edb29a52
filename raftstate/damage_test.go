package raftstate

import (
	"bytes"
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/storage"
)

// closedDir is a directory with some state in it that nobody has open.
func closedDir(t *testing.T, snapshot bool) string {
	t.Helper()
	dir := t.TempDir()
	w := open(t, dir).wait(t)
	w.populate(t, 20)
	if snapshot {
		if err := w.Snapshot(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	w.stop()
	return dir
}

func reopen(dir string, node uint16) error {
	g, err := Open(Config{NodeID: node, Dir: dir, Settings: settings("basic", "premium"), Fatal: func(error) {}})
	if err != nil {
		return err
	}
	return g.Close()
}

// TestDamageIsNamed damages the log in every way a disk does, and wants an error
// that names the file, no panic, and the file left as it was where the damage is
// one that bbolt must not see.
func TestDamageIsNamed(t *testing.T) {
	t.Parallel()
	for name, damage := range map[string]func([]byte) []byte{
		"empty":            func(b []byte) []byte { return b[:0] },
		"half":             func(b []byte) []byte { return b[:len(b)/2] },
		"first pages only": func(b []byte) []byte { return b[:3*os.Getpagesize()] },
		"cut in a page":    func(b []byte) []byte { return b[:os.Getpagesize()+100] },
		"zeros":            func(b []byte) []byte { clear(b); return b },
		"no meta page":     func(b []byte) []byte { clear(b[:2*os.Getpagesize()]); return b },
		"pages zeroed":     func(b []byte) []byte { clear(b[2*os.Getpagesize():]); return b },
		"noise": func(b []byte) []byte {
			for i := 2 * os.Getpagesize(); i < len(b); i++ {
				b[i] = byte(i * 31)
			}
			return b
		},
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				wantDamaged(t, closedDir(t, false), storage.LogFile, true, damage)
			})
		})
	}
	t.Run("one bit of a command", func(t *testing.T) {
		sim.Run(t, func(t *testing.T) {
			// bbolt keeps old pages, so a text may stand in a page that is free: flip
			// each that there is.
			wantDamaged(t, closedDir(t, false), storage.LogFile, false, func(b []byte) []byte {
				for i := 0; ; {
					n := bytes.Index(b[i:], []byte(`"label":"first"`))
					if n < 0 {
						return b
					}
					b[i+n+10] ^= 1
					i += n + 1
				}
			})
		})
	})
	t.Run("any bit of the snapshot", func(t *testing.T) {
		sim.Run(t, func(t *testing.T) {
			dir := closedDir(t, true)
			path := filepath.Join(dir, storage.SnapshotFile)
			whole, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			for at := 0; at < len(whole); at += 1 + at/400 { // each one of what raft says of it
				hurt := bytes.Clone(whole)
				hurt[at] ^= 1 << (at % 8)
				if err := os.WriteFile(path, hurt, 0o600); err != nil {
					t.Fatal(err)
				}
				if err := reopen(dir, 1); !errors.As(err, new(*storage.CorruptError)) || !strings.Contains(err.Error(), path) {
					t.Fatalf("byte %d: got %v, want an error that names %s", at, err, path)
				}
			}
			if after, err := os.ReadFile(path); err != nil || bytes.Equal(after, whole) {
				t.Errorf("the damaged file was changed (%v)", err)
			}
		})
	})
	t.Run("gone", func(t *testing.T) {
		sim.Run(t, func(t *testing.T) {
			for _, file := range []string{storage.LogFile, storage.NodeFile} {
				dir := closedDir(t, true)
				if err := os.Remove(filepath.Join(dir, file)); err != nil {
					t.Fatal(err)
				}
				if err := reopen(dir, 1); !errors.As(err, new(*storage.CorruptError)) ||
					!strings.Contains(err.Error(), filepath.Join(dir, file)) {
					t.Errorf("without %s: got %v, want a *storage.DamagedError that names it", file, err)
				}
			}
		})
	})
}

func wantDamaged(t *testing.T, dir, file string, untouched bool, damage func([]byte) []byte) {
	t.Helper()
	path := filepath.Join(dir, file)
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	damaged := damage(bytes.Clone(content))
	if err := os.WriteFile(path, damaged, 0o600); err != nil {
		t.Fatal(err)
	}
	err = reopen(dir, 1)
	if !errors.As(err, new(*storage.CorruptError)) || !strings.Contains(err.Error(), dir) {
		t.Fatalf("got %v, want a *storage.DamagedError that names %s", err, dir)
	}
	if after, err := os.ReadFile(path); untouched && (err != nil || !bytes.Equal(after, damaged)) {
		t.Errorf("the damaged file was changed (%v)", err)
	}
}

func TestDirectoryInUse(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		open(t, dir).wait(t)
		if err := reopen(dir, 1); !errors.Is(err, storage.ErrInUse) {
			t.Errorf("got %v, want ErrInUse", err)
		}
	})
}

func TestDirectoryOfAnotherNode(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := closedDir(t, false)
		err := reopen(dir, 2)
		if err == nil || !strings.Contains(err.Error(), "belongs to node 1") {
			t.Errorf("got %v, want an error that names the owner", err)
		}
		if err := reopen(dir, 1); err != nil {
			t.Errorf("as its owner: %v", err)
		}
	})
}

// TestCrashWhileFounding opens what a crash leaves between the note of whose the
// directory is and the first entry of the log: the node is as empty as before.
func TestCrashWhileFounding(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		g, err := Open(Config{NodeID: 1, Dir: dir, Settings: settings("basic"), Fatal: func(error) {}})
		if err != nil {
			t.Fatal(err)
		}
		lost := rand.Text()
		if err := errors.Join(g.server.disk.WriteIdentity(1, lost), g.Close()); err != nil {
			t.Fatal(err)
		}
		w := open(t, dir).wait(t) // in the lost group it would wait for ever
		w.populate(t, 1)
		w.stop()
		if w = open(t, dir).wait(t); len(w.Accounts()) != 1 || w.disk.IncarnationID == lost {
			t.Errorf("after another start: %d accounts in group %s", len(w.Accounts()), w.disk.IncarnationID)
		}
	})
}
