package raftstate

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/stop"
	"forebay/wal/compat"
	"forebay/wal/message"
)

const erasedNumber = "+12025550123"

func (node *testNode) mustAddStop(t testing.TB, s stop.Stop) (position uint64) {
	t.Helper()
	positions, err := node.Stops.Add(t.Context(), stop.Add{Stops: []stop.Stop{s}})
	if err != nil || positions[0] == 0 {
		t.Fatalf("add stop: got %v, %v", positions, err)
	}
	return positions[0]
}

func optOut(nonce uint64, address string) stop.Stop {
	return stop.Stop{Nonce: nonce, Account: tenant,
		Entries: []stop.ListChange{{Account: tenant, Address: address, Reason: "manual"}}}
}

func forget(nonce uint64) stop.Stop {
	return stop.Stop{Nonce: nonce, Forget: &stop.Forget{Address: erasedNumber, AddressHash: "hash"}}
}

func filesContaining(t testing.TB, dir, text string) (paths []string) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		content, err := os.ReadFile(path)
		if bytes.Contains(content, []byte(text)) {
			paths = append(paths, path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return paths
}

func wantPurged(t *testing.T, dir, erased string) {
	t.Helper()
	if paths := filesContaining(t, dir, erased); len(paths) > 0 {
		t.Errorf("%s is still in %v", erased, paths)
	}
}

func TestStopIsOnAllNodesWhenAddReturns(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		for n := range uint16(3) {
			start := time.Now()
			position := c.nodes[n+1].mustAddStop(t, exampleStop(int(n)))
			if elapsed := time.Since(start); elapsed >= 50*time.Millisecond {
				t.Errorf("adding took %v, as if followers had waited for Raft's commit timeout", elapsed)
			}
			for id, node := range c.nodes {
				if got := node.Stops.Journal().Last(); got != position {
					t.Errorf("node %d is at position %d, want %d", id, got, position)
				}
			}
			if got := c.nodes[1].mustAddStop(t, exampleStop(int(n))); got != position {
				t.Errorf("the repeated stop has position %d, want %d", got, position)
			}
		}
	})
}

func TestJournalIsUnavailableAndNotInSnapshotsBeforeFinalize(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir(), withRelease(t, compat.Range{Oldest: compat.V4, Newest: compat.V4})).
			waitUntilReady(t)
		_, err := node.Stops.Add(t.Context(), stop.Add{Stops: []stop.Stop{exampleStop(1)}})
		if !errors.Is(err, compat.ErrNotFinalized) {
			t.Errorf("got %v, want %v", err, compat.ErrNotFinalized)
		}
		if backup := node.backupJSON(t); strings.Contains(backup, `"stops"`) {
			t.Errorf("the snapshot has a journal: %s", backup)
		}
	})
}

func TestNodeWithoutQuorumReadsStopsFromItsDisk(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		position := c.nodes[1].mustAddStop(t, exampleStop(1))
		for n := range c.peers {
			c.stop(n)
		}

		stops := c.start(2).waitUntilReady(t).Stops
		if served, committed := stops.Journal().Last(), stops.Committed().Last(); served != position || committed != 0 {
			t.Errorf("got positions %d and %d, want %d and 0", served, committed, position)
		}
	})
}

// The store may have followed stops that the restored or recovered state lacks.
func TestPositionsKeepIncreasingAfterStopsAreLost(t *testing.T) {
	t.Parallel()
	for name, restart := range map[string]func(t *testing.T, c *cluster, backup string){
		"restore an older backup": func(t *testing.T, c *cluster, backup string) {
			c.wipeDisks(t, 3)
			if err := RestoreBackup(3, c.dirs[3], "", strings.NewReader(backup), nil); err != nil {
				t.Fatal(err)
			}
		},
		"recover a node that was behind": func(t *testing.T, c *cluster, _ string) {
			if _, err := RecoverCluster(t.Context(), c.offlineConfig(3), nil); err != nil {
				t.Fatal(err)
			}
		},
	} {
		sim.Run(t, func(t *testing.T) {
			c := newCluster(t, 3).startAll(1, 2, 3)
			kept := c.nodes[3].mustAddStop(t, exampleStop(0))
			backup := c.nodes[3].backupJSON(t)
			c.stop(3)
			var lost uint64
			for n := 1; n <= 30; n++ {
				lost = c.nodes[c.leader()].mustAddStop(t, exampleStop(n))
			}
			c.stop(1)
			c.stop(2)
			c.wipeDisks(t, 1, 2)
			time.Sleep(time.Second)

			restart(t, c, backup)
			node := c.startAll(3, 1, 2).nodes[3]
			if got := node.Stops.Journal().Last(); got != kept {
				t.Errorf("%s: the journal ends at %d, want %d", name, got, kept)
			}
			if got := node.mustAddStop(t, exampleStop(100)); got <= lost {
				t.Errorf("%s: got position %d, want one after %d", name, got, lost)
			}
		})
	}
}

func TestErasureLeavesTheRaftFilesOfAStandaloneNode(t *testing.T) {
	t.Parallel()
	campaign := stop.Stop{Nonce: 1, Account: tenant, Cutoff: &stop.Cutoff{ClientRef: erasedNumber}}
	for _, c := range []struct {
		earlier, erasure stop.Stop
		restarts         bool
	}{
		{optOut(1, erasedNumber), forget(2), false},
		{optOut(1, erasedNumber), forget(2), true},
		{campaign, stop.Stop{Nonce: 2, Account: tenant, Cutoff: &stop.Cutoff{}, Erases: true}, false},
	} {
		sim.Run(t, func(t *testing.T) {
			dir := t.TempDir()
			node := startNode(t, dir).waitUntilReady(t)
			node.mustAddStop(t, c.earlier)
			if err := node.server.raft.Snapshot().Error(); err != nil {
				t.Fatal(err)
			}
			node.mustAddStop(t, optOut(3, "kept@example.org"))
			node.mustAddStop(t, c.erasure)
			if paths := filesContaining(t, dir, erasedNumber); len(paths) != 2 {
				t.Fatalf("the number is in %v, want the log and the snapshot", paths)
			}

			if c.restarts {
				node.stop()
				node = startNode(t, dir).waitUntilReady(t)
			}
			time.Sleep(purgeCheckInterval + time.Second)
			node.stop()
			wantPurged(t, dir, erasedNumber)
			if got := startNode(t, dir).waitUntilReady(t).backupJSON(t); !strings.Contains(got, "kept@example.org") {
				t.Errorf("another person's stop is gone: %s", got)
			}
		})
	}
}

func TestErasureLeavesTheRaftFilesOfANodeThatWasDown(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		c.nodes[1].mustAddStop(t, optOut(1, erasedNumber))
		down := c.follower()
		c.stop(down)
		c.nodes[c.follower()].mustAddStop(t, forget(2))

		time.Sleep(purgeCheckInterval + time.Second)
		for n := range c.nodes {
			wantPurged(t, c.dirs[n], erasedNumber)
		}
		if len(filesContaining(t, c.dirs[down], erasedNumber)) == 0 {
			t.Fatal("the stopped node never had the number")
		}

		c.start(down).waitUntilReady(t)
		time.Sleep(purgeCheckInterval + time.Second)
		wantPurged(t, c.dirs[down], erasedNumber)
		c.waitForSameState()
	})
}

func TestErasuresShareAPurge(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		node := startNode(t, dir).waitUntilReady(t)
		var snapshots []string
		for second := range uint64(120) {
			if second < 60 {
				node.mustAddStop(t, forget(second))
			}
			time.Sleep(time.Second)
			snapshots = append(snapshots, node.server.raft.Stats()["last_snapshot_index"])
		}

		wantPurged(t, dir, erasedNumber)
		if purges := len(slices.Compact(snapshots)) - 1; purges != 5 { // after 5, 20, 35, 50 and 65 s
			t.Errorf("got %d purges, want 5", purges)
		}
	})
}

func TestDurationsOfStopsSurviveTheLogAndASnapshot(t *testing.T) {
	d := newCommandDriver(t)
	copies, start := stop.Copies{KeyHash: "hash", Window: time.Hour}, stop.Start{Key: "key", KeyTTL: time.Minute}
	d.mustApply(kindAddStop, stop.Add{Stops: []stop.Stop{
		{Nonce: 1, IDs: []message.ID{message.RandomID(exampleTime, 1, message.Normal)}, Copies: &copies},
		{Nonce: 2, Start: &start},
	}})

	got := restoreFromSnapshot(t, d.fsm).Stops.After(0, 2)
	if *got[0].Copies != copies || *got[1].Start != start {
		t.Errorf("got %+v and %+v, want %+v and %+v", got[0].Copies, got[1].Start, copies, start)
	}
}
