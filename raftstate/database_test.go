package raftstate

import (
	"bytes"
	"errors"
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/failover"
	"forebay/raftstate/fence"
)

// When the cluster accepts one node's claim to a copy of the database (such as a promoted standby),
// all nodes must use that copy. A rejected claim must add nothing to the Raft log. A node may
// repeat such a claim for hours, and the Raft log would otherwise keep growing.
func TestAllNodesUseDatabaseOnceOwnershipClaimIsAccepted(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		leader, follower := c.nodes[c.leader()].Database, c.nodes[c.follower()].Database
		db := fence.OwnershipClaim{
			ConnectedDatabase: fence.ConnectedDatabase{ID: "db1", Address: "db1:5432", SafeToDeliver: true},
		}
		var err error
		if db.Epoch, err = follower.Claim(t.Context(), db); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the leader has applied the claim", func() bool {
			fenceState := leader.State()
			return fenceState.MayBeCurrentDatabase(db.ConnectedDatabase)
		})
		appliedIndex := c.nodes[c.leader()].Status().AppliedIndex
		databaseWithoutEpoch := db
		databaseWithoutEpoch.Epoch = 0
		if _, err := follower.Claim(t.Context(), databaseWithoutEpoch); !errors.Is(err, fence.ErrEpochUnconfirmed) {
			t.Errorf("before the epoch is written: got %v, want ErrEpochUnconfirmed", err)
		}
		otherDatabaseClaim := fence.OwnershipClaim{
			ConnectedDatabase: fence.ConnectedDatabase{ID: "db2", Address: "db2:5432", Epoch: db.Epoch},
		}
		for _, d := range []*DatabaseFencer{leader, follower} {
			if _, err := d.Claim(t.Context(), otherDatabaseClaim); !errors.As(err, new(fence.ClaimRejection)) {
				t.Errorf("another copy: got %v, want a fence.Rejection", err)
			}
		}
		if now := c.nodes[c.leader()].Status().AppliedIndex; now != appliedIndex {
			t.Errorf("rejected claims added %d entries to the Raft log, want 0", now-appliedIndex)
		}
		otherDatabaseClaim.ForceTakeover = true
		if _, err := leader.Claim(t.Context(), otherDatabaseClaim); err != nil {
			t.Errorf("forced claim: %v", err)
		}
		eventually(t, "the follower has applied the forced claim", func() bool {
			return follower.State().DatabaseID == "db2"
		})
	})
}

func TestOtherDatabaseIsAcceptedWhenLeaseExpires(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		fencer := startNode(t, t.TempDir()).waitUntilReady(t).Database
		claim := func(id string) error {
			_, err := fencer.Claim(t.Context(), fence.OwnershipClaim{
				ConnectedDatabase: fence.ConnectedDatabase{ID: id, Epoch: fencer.State().Epoch},
				LeaseMillis:       uint64(failover.DatabaseLease.Milliseconds()), ConnectionID: 1,
			})
			return err
		}
		if err := claim("db1"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(failover.DatabaseLease - 100*time.Millisecond)
		if err := claim("db2"); !errors.As(err, new(fence.ClaimRejection)) {
			t.Errorf("just before the lease expires: got %v, want a rejection", err)
		}
		time.Sleep(100 * time.Millisecond)
		if err := claim("db2"); err != nil {
			t.Errorf("after the lease has expired: %v", err)
		}
	})
}

// After the Raft state is restored from a backup, delivery is paused until an operator resumes it.
// The database may have been restored too, and could then list messages as pending that were
// already sent. Delivery is not paused if the database is known to have kept running
// (SafeToDeliver), because that rules out a restore of the database.
func TestRestoredClusterPausesDelivery(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		db := fence.OwnershipClaim{ConnectedDatabase: fence.ConnectedDatabase{ID: "db", SafeToDeliver: true}}
		epoch, err := node.Database.Claim(t.Context(), db)
		if err != nil {
			t.Fatal(err)
		}
		backup := node.backupJSON(t)
		db.Epoch = epoch
		for _, notFromBackup := range []bool{true, false} {
			dir := filepath.Join(t.TempDir(), "raft")
			if err := RestoreBackup(1, dir, "", bytes.NewReader([]byte(backup)), nil); err != nil {
				t.Fatal(err)
			}
			r := startNode(t, dir).waitUntilReady(t)
			db.SafeToDeliver = notFromBackup
			if _, err := r.Database.Claim(t.Context(), db); err != nil ||
				r.Database.State().DeliveryPaused == notFromBackup {
				t.Errorf("SafeToDeliver is %v: got %+v, %v, want Paused to be the opposite",
					notFromBackup, r.Database.State(), err)
			}
			if err := r.Database.ResumeDeliveries(t.Context()); err != nil || r.Database.State().DeliveryPaused {
				t.Errorf("after ResumeDeliveries: got %+v, %v, want delivery not paused", r.Database.State(), err)
			}
		}
	})
}
