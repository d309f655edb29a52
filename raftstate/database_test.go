package raftstate

import (
	"bytes"
	"errors"
	"path/filepath"
	"testing"

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/fence"
)

// TestAllNodesFollowOneDatabase: what one node has settled, all know. A copy that is refused for
// hours adds nothing to the log.
func TestAllNodesFollowOneDatabase(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		first, second := c.nodes[c.leader()].Database, c.nodes[c.follower()].Database
		db := fence.Claim{Database: fence.Database{ID: "db1", Address: "db1:5432", NotFromBackup: true}}
		var err error
		if db.Epoch, err = second.Claim(t.Context(), db); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the leader knows it", func() bool {
			known := first.State()
			return known.MayBeCurrent(db.Database)
		})
		applied := c.nodes[c.leader()].Status().AppliedIndex
		unmarked := db
		unmarked.Epoch = 0
		if _, err := second.Claim(t.Context(), unmarked); !errors.Is(err, fence.ErrEpochUnconfirmed) {
			t.Errorf("before the mark is written: error %v, want MarkMissing", err)
		}
		other := fence.Claim{Database: fence.Database{ID: "db2", Address: "db2:5432", Epoch: db.Epoch}}
		for _, d := range []*Database{first, second} {
			if _, err := d.Claim(t.Context(), other); !errors.As(err, new(fence.Rejection)) {
				t.Errorf("another copy: error %v, want a refusal", err)
			}
		}
		if now := c.nodes[c.leader()].Status().AppliedIndex; now != applied {
			t.Errorf("refusals have added %d entries to the log", now-applied)
		}
		other.Forced = true
		if _, err := first.Claim(t.Context(), other); err != nil {
			t.Errorf("told to: %v", err)
		}
		eventually(t, "the others know it", func() bool { return second.State().DatabaseID == "db2" })
	})
}

// TestRestoredGroupMeetsItsDatabase: after a restore, messages are held until they are released,
// unless the database went on.
func TestRestoredGroupMeetsItsDatabase(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := open(t, t.TempDir()).wait(t)
		db := fence.Claim{Database: fence.Database{ID: "db", NotFromBackup: true}}
		mark, err := w.Database.Claim(t.Context(), db)
		if err != nil {
			t.Fatal(err)
		}
		backup := w.dump(t)
		db.Epoch = mark
		for _, live := range []bool{true, false} {
			dir := filepath.Join(t.TempDir(), "raft")
			if err := RestoreBackup(1, dir, "", bytes.NewReader([]byte(backup))); err != nil {
				t.Fatal(err)
			}
			r := open(t, dir).wait(t)
			db.NotFromBackup = live
			if _, err := r.Database.Claim(t.Context(), db); err != nil || r.Database.State().Paused == live {
				t.Errorf("the database went on: %v; %+v (%v)", live, r.Database.State(), err)
			}
			if err := r.Database.ResumeDeliveries(t.Context()); err != nil || r.Database.State().Paused {
				t.Errorf("released: %+v (%v)", r.Database.State(), err)
			}
		}
	})
}
