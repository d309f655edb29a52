package fence

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/raftstate/failover"
)

// testCluster simulates a cluster's fencing state and clock.
type testCluster struct {
	testing.TB
	state State
	now   time.Duration // the simulated cluster-wide clock
	// How the nodes claim the database. A lease of zero means DefaultLease.
	renewalInterval, lease time.Duration
}

// newTestCluster returns a cluster whose nodes behave like release 0.2.0.
func newTestCluster(t testing.TB) *testCluster {
	return &testCluster{TB: t, now: time.Hour, renewalInterval: 5 * time.Second}
}

func (cluster *testCluster) finalizeUpgrade() {
	cluster.renewalInterval, cluster.lease = failover.HeartbeatInterval, failover.DatabaseLease
}

// simulateDatabaseUse simulates normal use of db for the duration d. It claims db once per
// renewalInterval and writes each new fencing epoch to db. If any claims are rejected, it
// returns the first rejection. Otherwise it returns "".
func (cluster *testCluster) simulateDatabaseUse(db *ConnectedDatabase, d time.Duration) ClaimRejection {
	return cluster.renewClaimForDuration(db, d, OwnershipClaim{})
}

func (cluster *testCluster) renewClaimForDuration(
	db *ConnectedDatabase, d time.Duration, claim OwnershipClaim,
) ClaimRejection {
	for end := cluster.now + d; ; cluster.now += cluster.renewalInterval {
		claim.ConnectedDatabase, claim.LeaseMillis = *db, durationToMillis(cluster.lease)
		epoch, rejection := cluster.state.Apply(durationToMillis(cluster.now), claim)
		if rejection != "" {
			return rejection
		}
		claim = OwnershipClaim{}
		if !cluster.state.MayBeCurrentDatabase(*db) {
			cluster.Fatalf("the claim of %+v was accepted, but it is not the current database: %+v", *db, cluster.state)
		}
		db.Epoch = epoch
		if cluster.now >= end {
			return ""
		}
	}
}

// wantClaimRejected checks that an attempt to claim db is rejected with an error message that
// contains substring. The attempt must leave the fencing state unchanged.
func (cluster *testCluster) wantClaimRejected(db *ConnectedDatabase, substring string) {
	cluster.Helper()
	stateBefore := cluster.state
	if got := cluster.simulateDatabaseUse(db, 0); !strings.Contains(string(got), substring) || substring == "" {
		cluster.Fatalf("%+v: got rejection %q, want one that contains %q", *db, got, substring)
	}
	if !reflect.DeepEqual(cluster.state, stateBefore) {
		cluster.Errorf("a rejected claim changed the state: got %+v, want %+v", cluster.state, stateBefore)
	}
}

// wantClaimAccepted claims db repeatedly for a minute. It checks that every claim is accepted, and
// that State.DeliveryPaused then equals wantPaused.
func (cluster *testCluster) wantClaimAccepted(db *ConnectedDatabase, wantPaused bool) {
	cluster.Helper()
	if rejection := cluster.simulateDatabaseUse(db, time.Minute); rejection != "" ||
		cluster.state.DeliveryPaused != wantPaused {
		cluster.Fatalf("%+v: got rejection %q and paused %v, want no rejection and paused %v",
			*db, rejection, cluster.state.DeliveryPaused, wantPaused)
	}
}

// copyDatabase returns a copy of db that has db's current fencing epoch. The copy's SafeToDeliver
// field is false, as for a database on a freshly started server.
func copyDatabase(db *ConnectedDatabase, id string) *ConnectedDatabase {
	return &ConnectedDatabase{ID: id, Address: id, Epoch: db.Epoch}
}

// A standby database can take over even if it lags slightly, and the old primary is rejected when
// it comes back. The test runs twice: with database servers that have a server ID, and with servers
// that have none.
func TestLaggingStandbyTakesOverAndOldPrimaryIsRejected(t *testing.T) {
	for _, ids := range [][3]string{{"db1", "db2", "db3"}, {}} {
		t.Run(strings.Join(ids[:], ""), func(t *testing.T) {
			cluster, db1 := newTestCluster(t), &ConnectedDatabase{ID: ids[0], Address: "db1", SafeToDeliver: true}
			cluster.wantClaimAccepted(db1, false)
			db2 := copyDatabase(db1, ids[1])
			// Keep using db1, which advances db1's fencing epoch. The standby db2 keeps the epoch
			// that it was copied with, so it falls behind.
			cluster.simulateDatabaseUse(db1, MaxFailoverLag-DefaultLease)
			cluster.wantClaimRejected(db2, "on db1; this copy is behind by ")
			cluster.now += DefaultLease
			cluster.wantClaimAccepted(db2, false)
			cluster.wantClaimRejected(db1, "the cluster uses another copy of the database")
			cluster.now += time.Hour // db1 must stay rejected even after db2 has been down for an hour
			cluster.wantClaimRejected(db1, "this copy is behind by ")

			db3 := copyDatabase(db2, ids[2])
			cluster.now += DefaultLease
			cluster.wantClaimAccepted(db3, false)
		})
	}
}

// Logs of format version 1 are still replayed, so a claim without a lease must keep its 15 seconds.
func TestStandbyTakesOverWhenLeaseOfClaimExpires(t *testing.T) {
	for lease, wait := range map[time.Duration]time.Duration{
		0: 15 * time.Second, failover.DatabaseLease: failover.DatabaseLease,
	} {
		cluster, primary := newTestCluster(t), &ConnectedDatabase{ID: "1", Address: "db1"}
		cluster.lease = lease
		cluster.wantClaimAccepted(primary, false)
		standby := copyDatabase(primary, "2")
		cluster.now += wait - time.Millisecond
		cluster.wantClaimRejected(standby, "the cluster uses another copy of the database")
		cluster.now += time.Millisecond
		cluster.wantClaimAccepted(standby, false)
	}
}

func TestLagIncludesTimeBetweenLateRenewals(t *testing.T) {
	cluster, db := newTestCluster(t), &ConnectedDatabase{ID: "1", Address: "db"}
	cluster.finalizeUpgrade()
	cluster.wantClaimAccepted(db, false)
	standby := copyDatabase(db, "2")
	cluster.renewalInterval = 10 * time.Second
	cluster.wantClaimAccepted(db, false)
	cluster.now += time.Hour
	cluster.wantClaimRejected(standby, "this copy is behind by 50s")
}

// The old PostgreSQL primary is rejected as soon as the cluster has switched to the new primary,
// even though the old primary's data is not out of date yet.
func TestOldPrimaryIsRejectedImmediately(t *testing.T) {
	cluster, db1 := newTestCluster(t), &ConnectedDatabase{ID: "1", Address: "db1"}
	cluster.wantClaimAccepted(db1, false)
	db2 := copyDatabase(db1, "2")
	cluster.now += DefaultLease
	if rejection := cluster.simulateDatabaseUse(db2, 0); rejection != "" {
		t.Fatal(rejection)
	}
	cluster.wantClaimRejected(db1, "the cluster uses another copy of the database, on 2")
}

// A clone of the database that runs alongside the original must be rejected. The clone reports the
// same server ID as the original, so it can be recognized only by its older fencing epoch.
func TestDatabaseCloneWithSameServerIDIsRejected(t *testing.T) {
	cluster, db := newTestCluster(t), &ConnectedDatabase{ID: "1", Address: "db", SafeToDeliver: true}
	cluster.wantClaimAccepted(db, false)
	clone := copyDatabase(db, "1")
	cluster.simulateDatabaseUse(db, cluster.renewalInterval)
	cluster.wantClaimRejected(clone, "the cluster uses another copy of the database, on db")

	// Simulate a node that receives a new epoch from the cluster, but crashes before writing the
	// epoch to the database. Nodes that already use the database must be able to keep using it. Any
	// new claim on the database must be rejected until DefaultLease has passed.
	cluster.state.Apply(durationToMillis(cluster.now), OwnershipClaim{ConnectedDatabase: *db})
	if !cluster.state.MayBeCurrentDatabase(*db) {
		t.Error("MayBeCurrent is false, so nodes that already use the database would stop")
	}
	cluster.wantClaimRejected(db, string(ErrEpochUnconfirmed))
	cluster.now += DefaultLease
	cluster.wantClaimAccepted(db, false)
	cluster.wantClaimRejected(clone, "this copy is behind by ")
}

// An operator can force the whole cluster to adopt a stale copy of the database. Delivery then
// stays paused until the operator resumes it.
func TestAdoptingStaleDatabasePausesDelivery(t *testing.T) {
	cluster, db := newTestCluster(t), &ConnectedDatabase{ID: "1", Address: "db"}
	cluster.wantClaimAccepted(db, false)
	backup := copyDatabase(db, "2")
	cluster.simulateDatabaseUse(db, time.Hour)
	cluster.now += time.Hour
	cluster.wantClaimRejected(backup, "this copy is behind by 59m")
	if rejection := cluster.renewClaimForDuration(backup, 0, OwnershipClaim{ForceTakeover: true}); rejection != "" ||
		!cluster.state.DeliveryPaused {
		t.Fatalf("forced claim: got rejection %q and paused %v, want no rejection and paused",
			rejection, cluster.state.DeliveryPaused)
	}
	cluster.wantClaimRejected(db, "the cluster uses another copy of the database")
	cluster.state.DeliveryPaused = false
	cluster.wantClaimAccepted(backup, false)
}

// After all nodes have been restored from backups, delivery must be paused. The exception is when
// the database is known to have kept running the whole time.
func TestRestoredClusterPausesDeliveryUnlessDatabaseNeverStopped(t *testing.T) {
	const hour = time.Hour
	for _, test := range []struct {
		name string
		// Age of the backup that each was restored from; 0 means not restored.
		nodesBackupAge, databaseBackupAge time.Duration
		restarted                         bool // the database server was restarted
		markedRestored                    bool // the value of State.RestoredFromBackup
		wantPaused, wantRejected          bool
	}{
		{name: "nodes restored", nodesBackupAge: hour, markedRestored: true},
		{name: "nodes restored from disk images", nodesBackupAge: hour},
		{name: "nodes restored, database restarted",
			nodesBackupAge: hour, restarted: true, markedRestored: true, wantPaused: true},
		{name: "both restored from disk images",
			nodesBackupAge: 2 * hour, databaseBackupAge: hour, restarted: true, wantPaused: true},
		{name: "both restored, database from a later backup",
			nodesBackupAge: 2 * hour, databaseBackupAge: hour, restarted: true, markedRestored: true, wantPaused: true},
		{name: "both restored to the same time",
			nodesBackupAge: hour, databaseBackupAge: hour, restarted: true, markedRestored: true, wantPaused: true},
		{name: "both restored, database from an earlier backup",
			nodesBackupAge: hour, databaseBackupAge: 2 * hour, restarted: true, markedRestored: true,
			wantRejected: true},
		{name: "neither restored, everything restarted", restarted: true},
	} {
		t.Run(test.name, func(t *testing.T) {
			cluster, db := newTestCluster(t), &ConnectedDatabase{ID: "1", Address: "db", SafeToDeliver: true}
			var nodesBackup State
			var restoredDatabase ConnectedDatabase
			for age := 3 * time.Hour; age >= 0; age -= time.Hour {
				cluster.wantClaimAccepted(db, false)
				if age == test.nodesBackupAge {
					nodesBackup = cluster.state
				}
				if age == test.databaseBackupAge {
					restoredDatabase = *db
				}
				cluster.simulateDatabaseUse(db, time.Hour)
			}
			if test.databaseBackupAge == 0 {
				restoredDatabase = *db
			}
			if test.nodesBackupAge > 0 {
				cluster.state, cluster.state.RestoredFromBackup = nodesBackup, test.markedRestored
				// Cluster time resumes from the value in the restored backup.
				cluster.now = time.Duration(nodesBackup.LastClaimMillis) * time.Millisecond
			}
			restoredDatabase.SafeToDeliver = !test.restarted
			cluster.now += DefaultLease
			if test.wantRejected {
				cluster.wantClaimRejected(&restoredDatabase, "this copy is behind by 1h")
				return
			}
			cluster.wantClaimAccepted(&restoredDatabase, test.wantPaused)
			cluster.wantClaimAccepted(&restoredDatabase, test.wantPaused)
		})
	}
}

// A cluster accepts the first database that it connects to, even if that database belonged to
// another cluster. Delivery is paused if the database may have been restored from a backup.
func TestClusterAcceptsFirstDatabaseItConnectsTo(t *testing.T) {
	liveDatabase := ConnectedDatabase{SafeToDeliver: true}
	for _, c := range []OwnershipClaim{
		{ConnectedDatabase: liveDatabase}, {ConnectedDatabase: liveDatabase, OwnedByOtherCluster: true},
		{OwnedByOtherCluster: true, ForceTakeover: true},
	} {
		cluster := newTestCluster(t)
		if rejection := cluster.renewClaimForDuration(&c.ConnectedDatabase, 0, c); rejection != "" ||
			cluster.state.DeliveryPaused == c.SafeToDeliver {
			t.Errorf("%+v: got rejection %q and paused %v, want no rejection and paused only for a possible backup",
				c, rejection, cluster.state.DeliveryPaused)
		}
	}
	cluster, db := newTestCluster(t), &ConnectedDatabase{ID: "1", Address: "db", SafeToDeliver: true}
	cluster.wantClaimAccepted(db, false)
	emptyDatabase := &ConnectedDatabase{ID: "2", Address: "other", SafeToDeliver: true}
	cluster.wantClaimRejected(emptyDatabase, "the cluster uses another copy of the database, on db")
	// An empty database lacks everything, so only an operator can make the cluster switch to it.
	// Delivery is then paused, because the WALs supply messages that have already been sent.
	cluster.now += time.Hour
	cluster.wantClaimRejected(emptyDatabase, "this database has none of the cluster's data")
	rejection := cluster.renewClaimForDuration(emptyDatabase, 0, OwnershipClaim{ForceTakeover: true})
	if rejection != "" {
		t.Fatal(rejection)
	}
	cluster.wantClaimAccepted(emptyDatabase, true)
}

// No matter how copies of the database are created and claimed, nodes may use at most one copy at a
// time. The only exception is the short time that it takes to write a fencing epoch and read it
// back, during which two copies may be in use. A copy that lags by more than MaxFailoverLag becomes
// the current copy only through a forced claim.
func TestAtMostOneDatabaseCopyIsCurrent(t *testing.T) {
	testenv.CheckProperty(t, func(rt *rapid.T) {
		cluster := newTestCluster(t)
		if rapid.Bool().Draw(rt, "finalized") {
			cluster.finalizeUpgrade()
		}
		serversHaveIDs := rapid.Bool().Draw(rt, "servers have IDs")
		databaseCopies := []*ConnectedDatabase{{Address: "0", SafeToDeliver: true}}
		lagOf := func(c *ConnectedDatabase) time.Duration {
			return time.Duration(cluster.state.ConfirmedEpoch-min(cluster.state.ConfirmedEpoch,
				c.Epoch)) * time.Millisecond
		}
		for i := range rapid.IntRange(1, 60).Draw(rt, "steps") {
			c := databaseCopies[rapid.IntRange(0, len(databaseCopies)-1).Draw(rt, "copy")]
			switch rapid.IntRange(0, 3).Draw(rt, "action") {
			case 0:
				id := ""
				if serversHaveIDs {
					id = fmt.Sprint(i)
				}
				databaseCopies = append(databaseCopies,
					&ConnectedDatabase{ID: id, Address: fmt.Sprint(i), Epoch: c.Epoch})
			case 1:
				cluster.now += time.Duration(rapid.IntRange(0, 60).Draw(rt, "seconds")) * time.Second
			default:
				stateBefore, lag := cluster.state, lagOf(c)
				d := time.Duration(rapid.IntRange(0, 100).Draw(rt, "seconds")) * time.Second
				if cluster.simulateDatabaseUse(c, d) != "" {
					continue
				}
				if stateBefore.Epoch > 0 && lag > MaxFailoverLag {
					rt.Fatalf("accepted %+v, which lags by %v", c, lag)
				}
				if d < 2*cluster.renewalInterval {
					continue
				}
				for _, otherCopy := range databaseCopies {
					if otherCopy != c && cluster.state.MayBeCurrentDatabase(*otherCopy) {
						rt.Fatalf("%+v is in use, but %+v may also be current", c, otherCopy)
					}
				}
			}
		}
	})
}
