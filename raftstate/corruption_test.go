package raftstate

import (
	"bytes"
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/storage"
)

// newPopulatedRaftDir returns the Raft directory of a stopped standalone node with 20 accounts.
func newPopulatedRaftDir(t *testing.T, withSnapshot bool) string {
	t.Helper()
	dir := t.TempDir()
	node := startNode(t, dir).waitUntilReady(t)
	node.createAccountsWithKeys(t, 20)
	if withSnapshot {
		if err := node.Snapshot(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	node.stop()
	return dir
}

func openAndClose(dir string, node uint16) error {
	openedNode, err := Open(Config{
		NodeID: node, Dir: dir, Settings: settingsWithPlans("basic", "premium"), OnFatal: func(error) {},
	})
	if err != nil {
		return err
	}
	return openedNode.Close()
}

// For each way in which a disk can corrupt the Raft directory, Open must return an error that names
// the file, and must not panic. If the corruption is in bbolt's own page structure, Open must also
// leave the file unmodified.
func TestOpenReportsCorruptFile(t *testing.T) {
	t.Parallel()
	for name, corrupt := range map[string]func([]byte) []byte{
		"empty":                   func(b []byte) []byte { return b[:0] },
		"truncated to half":       func(b []byte) []byte { return b[:len(b)/2] },
		"first pages only":        func(b []byte) []byte { return b[:3*os.Getpagesize()] },
		"truncated within a page": func(b []byte) []byte { return b[:os.Getpagesize()+100] },
		"zeros":                   func(b []byte) []byte { clear(b); return b },
		"no meta page":            func(b []byte) []byte { clear(b[:2*os.Getpagesize()]); return b },
		"pages zeroed":            func(b []byte) []byte { clear(b[2*os.Getpagesize():]); return b },
		"noise": func(b []byte) []byte {
			for i := 2 * os.Getpagesize(); i < len(b); i++ {
				b[i] = byte(i * 31)
			}
			return b
		},
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				checkOpenDetectsCorruption(t, newPopulatedRaftDir(t, false), storage.LogFile, true, corrupt)
			})
		})
	}
	t.Run("one bit of a command", func(t *testing.T) {
		sim.Run(t, func(t *testing.T) {
			// bbolt keeps stale copies of data in free pages. Flip a bit in every occurrence of the
			// label, so that the live copy is sure to be corrupted.
			checkOpenDetectsCorruption(t, newPopulatedRaftDir(t, false), storage.LogFile, false, func(b []byte) []byte {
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
			dir := newPopulatedRaftDir(t, true)
			path := filepath.Join(dir, storage.SnapshotFile)
			intactData, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			// Corrupt each of the first 400 bytes in turn, and then bytes at growing intervals.
			for offset := 0; offset < len(intactData); offset += 1 + offset/400 {
				corruptedContent := bytes.Clone(intactData)
				corruptedContent[offset] ^= 1 << (offset % 8)
				if err := os.WriteFile(path, corruptedContent, 0o600); err != nil {
					t.Fatal(err)
				}
				if err := openAndClose(dir, 1); !errors.As(err, new(*storage.CorruptError)) ||
					!strings.Contains(err.Error(), path) {
					t.Fatalf("byte %d: got %v, want an error that names %s", offset, err, path)
				}
			}
			if contentAfterOpen, err := os.ReadFile(path); err != nil || bytes.Equal(contentAfterOpen, intactData) {
				t.Errorf("the corrupt file was modified (%v)", err)
			}
		})
	})
	t.Run("missing file", func(t *testing.T) {
		sim.Run(t, func(t *testing.T) {
			for _, file := range []string{storage.LogFile, storage.NodeFile} {
				dir := newPopulatedRaftDir(t, true)
				if err := os.Remove(filepath.Join(dir, file)); err != nil {
					t.Fatal(err)
				}
				if err := openAndClose(dir, 1); !errors.As(err, new(*storage.CorruptError)) ||
					!strings.Contains(err.Error(), filepath.Join(dir, file)) {
					t.Errorf("without %s: got %v, want a *storage.CorruptError that names the file", file, err)
				}
			}
		})
	})
}

// checkOpenDetectsCorruption corrupts a file by passing its contents through the given function. It
// then checks that Open fails with a CorruptError. If wantUnmodified is set, Open must not modify
// the corrupted file.
func checkOpenDetectsCorruption(t *testing.T, dir, file string, wantUnmodified bool, corrupt func([]byte) []byte) {
	t.Helper()
	path := filepath.Join(dir, file)
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	corrupted := corrupt(bytes.Clone(content))
	if err := os.WriteFile(path, corrupted, 0o600); err != nil {
		t.Fatal(err)
	}
	err = openAndClose(dir, 1)
	if !errors.As(err, new(*storage.CorruptError)) || !strings.Contains(err.Error(), dir) {
		t.Fatalf("got %v, want a *storage.CorruptError that names %s", err, dir)
	}
	if contentAfter, err := os.ReadFile(path); wantUnmodified && (err != nil || !bytes.Equal(contentAfter, corrupted)) {
		t.Errorf("the corrupt file was modified (%v)", err)
	}
}

func TestOpenRejectsDirectoryInUse(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		startNode(t, dir).waitUntilReady(t)
		if err := openAndClose(dir, 1); !errors.Is(err, storage.ErrInUse) {
			t.Errorf("got %v, want ErrInUse", err)
		}
	})
}

func TestOpenRejectsDirectoryOfAnotherNode(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := newPopulatedRaftDir(t, false)
		err := openAndClose(dir, 2)
		if err == nil || !strings.Contains(err.Error(), "belongs to node 1") {
			t.Errorf("got %v, want an error that names the owner", err)
		}
		if err := openAndClose(dir, 1); err != nil {
			t.Errorf("open as the owning node: %v", err)
		}
	})
}

// A node may crash while it bootstraps a cluster, after writing its identity but before writing its
// first snapshot. After a restart, the node must behave as if it had no Raft state, and bootstrap
// again.
func TestCrashDuringBootstrapLeavesNoRaftState(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		node, err := Open(Config{NodeID: 1, Dir: dir, Settings: settingsWithPlans("basic"), OnFatal: func(error) {}})
		if err != nil {
			t.Fatal(err)
		}
		abandonedID := rand.Text()
		if err := errors.Join(node.server.raftStorage.WriteIdentity(1, abandonedID), node.Close()); err != nil {
			t.Fatal(err)
		}
		restartedNode := startNode(t, dir).waitUntilReady(t) // This would hang if the node did not bootstrap again.
		restartedNode.createAccountsWithKeys(t, 1)
		restartedNode.stop()
		if restartedNode = startNode(t, dir).waitUntilReady(t); len(restartedNode.Accounts()) != 1 ||
			restartedNode.raftStorage.IncarnationID == abandonedID {
			t.Errorf("after another restart: got %d accounts and incarnation %s, want 1 account and a new incarnation",
				len(restartedNode.Accounts()), restartedNode.raftStorage.IncarnationID)
		}
	})
}
