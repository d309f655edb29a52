package fence

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"
)

// world is a group with copies of its database.
type world struct {
	testing.TB
	group State
	now   time.Duration // cluster time
}

func newWorld(t testing.TB) *world { return &world{TB: t, now: time.Hour} }

// use has nodes use a copy for a while, as long as the group lets them. It returns why it does not.
func (w *world) use(c *Database, d time.Duration) Rejection { return w.claim(c, d, Claim{}) }

func (w *world) claim(c *Database, d time.Duration, as Claim) Rejection {
	for end := w.now + d; ; w.now += RenewInterval {
		as.Database = *c
		mark, rejection := w.group.Apply(millis(w.now), as)
		if rejection != "" {
			return rejection
		}
		as = Claim{}
		if !w.group.MayBeCurrent(*c) {
			w.Fatalf("a node may use %+v, and the group does not follow it: %+v", *c, w.group)
		}
		c.Epoch = mark
		if w.now >= end {
			return ""
		}
	}
}

func (w *world) refused(c *Database, words string) {
	w.Helper()
	before := w.group
	if got := w.use(c, 0); !strings.Contains(string(got), words) || words == "" {
		w.Fatalf("%+v: the answer is %q, want one with %q", *c, got, words)
	}
	if w.group != before {
		w.Errorf("a refusal has changed what the group knows: %+v, was %+v", w.group, before)
	}
}

func (w *world) used(c *Database, held bool) {
	w.Helper()
	if rejection := w.use(c, time.Minute); rejection != "" || w.group.Paused != held {
		w.Fatalf("%+v: refused %q, held %v, want %v", *c, rejection, w.group.Paused, held)
	}
}

// copyOf is a copy of a database as it is now. Each server is started for it, so the copy is not
// known to be alive.
func copyOf(c *Database, id string) *Database { return &Database{ID: id, Address: id, Epoch: c.Epoch} }

// TestFailOver: a standby takes over, also one that lags a little, and the old primary is not used
// again when it comes back. The same goes for servers that do not say who they are.
func TestFailOver(t *testing.T) {
	for _, ids := range [][3]string{{"db1", "db2", "db3"}, {}} {
		t.Run(strings.Join(ids[:], ""), func(t *testing.T) {
			w, db1 := newWorld(t), &Database{ID: ids[0], Address: "db1", NotFromBackup: true}
			w.used(db1, false)
			db2 := copyOf(db1, ids[1])
			w.use(db1, MaxLag-LeaseTimeout) // which db2 misses
			w.refused(db2, "on db1; this one lacks the last ")
			w.now += LeaseTimeout
			w.used(db2, false)
			w.refused(db1, "the cluster follows another copy of the database")
			w.now += time.Hour // db2 is down: db1 is no way out
			w.refused(db1, "this one lacks the last ")

			db3 := copyOf(db2, ids[2])
			w.now += LeaseTimeout
			w.used(db3, false)
		})
	}
}

// TestOldPrimaryAtOnce: the old primary is refused as soon as the group follows the new one,
// although it lacks nothing yet.
func TestOldPrimaryAtOnce(t *testing.T) {
	w, db1 := newWorld(t), &Database{ID: "1", Address: "db1"}
	w.used(db1, false)
	db2 := copyOf(db1, "2")
	w.now += LeaseTimeout
	if rejection := w.use(db2, 0); rejection != "" {
		t.Fatal(rejection)
	}
	w.refused(db1, "the cluster follows another copy of the database, on 2")
}

// TestCopyBesideTheOriginal: a copy that was started as it is says the same of itself as the original.
func TestCopyBesideTheOriginal(t *testing.T) {
	w, db := newWorld(t), &Database{ID: "1", Address: "db", NotFromBackup: true}
	w.used(db, false)
	beside := copyOf(db, "1")
	w.use(db, RenewInterval)
	w.refused(beside, "the cluster follows another copy of the database, on db")

	// A node is killed before it writes its mark. Others go on, and whoever is new waits.
	w.group.Apply(millis(w.now), Claim{Database: *db})
	if !w.group.MayBeCurrent(*db) {
		t.Error("the others can't go on")
	}
	w.refused(db, string(ErrEpochUnconfirmed))
	w.now += LeaseTimeout
	w.used(db, false)
	w.refused(beside, "this one lacks the last ")
}

// TestOlderCopy: an operator's decision counts for all nodes, and what the copy still has to send
// waits for a second one.
func TestOlderCopy(t *testing.T) {
	w, db := newWorld(t), &Database{ID: "1", Address: "db"}
	w.used(db, false)
	backup := copyOf(db, "2")
	w.use(db, time.Hour)
	w.now += time.Hour
	w.refused(backup, "this one lacks the last 59m")
	if rejection := w.claim(backup, 0, Claim{Forced: true}); rejection != "" || !w.group.Paused {
		t.Fatalf("told to: %q; held: %v", rejection, w.group.Paused)
	}
	w.refused(db, "the cluster follows another copy of the database")
	w.group.Paused = false
	w.used(backup, false)
}

// TestRestoredGroup: after a restore of all nodes, messages are held unless their database has
// surely gone on.
func TestRestoredGroup(t *testing.T) {
	const hour = time.Hour
	for _, test := range []struct {
		what            string
		nodes, database time.Duration // age of the backup; 0: it went on
		restarted       bool          // the database server
		known           bool          // the group knows that it was restored
		held, refused   bool
	}{
		{what: "only the nodes", nodes: hour, known: true},
		{what: "only the nodes, by copies of their disks", nodes: hour},
		{what: "the nodes, and the database was restarted",
			nodes: hour, restarted: true, known: true, held: true},
		{what: "both, by copies of their disks",
			nodes: 2 * hour, database: hour, restarted: true, held: true},
		{what: "both, the database from a later backup",
			nodes: 2 * hour, database: hour, restarted: true, known: true, held: true},
		{what: "both, from the same moment",
			nodes: hour, database: hour, restarted: true, known: true, held: true},
		{what: "both, the database from an earlier backup",
			nodes: hour, database: 2 * hour, restarted: true, known: true, refused: true},
		{what: "neither: all were off", restarted: true},
	} {
		t.Run(test.what, func(t *testing.T) {
			w, db := newWorld(t), &Database{ID: "1", Address: "db", NotFromBackup: true}
			var nodes State
			var restored Database
			for age := 3 * time.Hour; age >= 0; age -= time.Hour {
				w.used(db, false)
				if age == test.nodes {
					nodes = w.group
				}
				if age == test.database {
					restored = *db
				}
				w.use(db, time.Hour)
			}
			if test.database == 0 {
				restored = *db
			}
			if test.nodes > 0 {
				w.group, w.group.Restored = nodes, test.known
				w.now = time.Duration(nodes.LastUsedAt) * time.Millisecond // cluster time goes on
			}
			restored.NotFromBackup = !test.restarted
			w.now += LeaseTimeout
			if test.refused {
				w.refused(&restored, "this one lacks the last 1h")
				return
			}
			w.used(&restored, test.held)
			w.used(&restored, test.held)
		})
	}
}

// TestFirstContact: the first database of a group is used, and another group's, whose messages are
// held if it may be a backup.
func TestFirstContact(t *testing.T) {
	live := Database{NotFromBackup: true}
	for _, c := range []Claim{
		{Database: live}, {Database: live, FromOtherCluster: true}, {FromOtherCluster: true, Forced: true},
	} {
		w := newWorld(t)
		if rejection := w.claim(&c.Database, 0, c); rejection != "" || w.group.Paused == c.NotFromBackup {
			t.Errorf("%+v: refused %q, held %v", c, rejection, w.group.Paused)
		}
	}
	w, db := newWorld(t), &Database{ID: "1", Address: "db", NotFromBackup: true}
	w.used(db, false)
	empty := &Database{ID: "2", Address: "other", NotFromBackup: true}
	w.refused(empty, "the cluster follows another copy of the database, on db")
	w.now += LeaseTimeout // somebody has dropped the database, and created it again
	w.used(empty, false)
}

// TestOneCopy: whatever happens to copies, two are never used for longer than it takes to write a
// mark and read it, and no copy is followed that lacks more than the logs have, unless an operator
// wants that.
func TestOneCopy(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		w := newWorld(t)
		names := rapid.Bool().Draw(rt, "servers say who they are")
		copies := []*Database{{Address: "0", NotFromBackup: true}}
		lacks := func(c *Database) time.Duration {
			return time.Duration(w.group.ConfirmedEpoch-min(w.group.ConfirmedEpoch, c.Epoch)) * time.Millisecond
		}
		for i := range rapid.IntRange(1, 60).Draw(rt, "moves") {
			c := copies[rapid.IntRange(0, len(copies)-1).Draw(rt, "copy")]
			switch rapid.IntRange(0, 3).Draw(rt, "move") {
			case 0:
				id := ""
				if names {
					id = fmt.Sprint(i)
				}
				copies = append(copies, &Database{ID: id, Address: fmt.Sprint(i), Epoch: c.Epoch})
			case 1:
				w.now += time.Duration(rapid.IntRange(0, 60).Draw(rt, "seconds")) * time.Second
			default:
				before, mark, short := w.group, c.Epoch, lacks(c)
				d := time.Duration(rapid.IntRange(0, 100).Draw(rt, "seconds")) * time.Second
				if w.use(c, d) != "" {
					continue
				}
				if before.Epoch > 0 && mark > 0 && short > MaxLag {
					rt.Fatalf("followed: %+v, which lacks %v", c, short)
				}
				if d < 2*RenewInterval {
					continue
				}
				for _, other := range copies {
					if other != c && w.group.MayBeCurrent(*other) {
						rt.Fatalf("%+v is used, and %+v as well", c, other)
					}
				}
			}
		}
	})
}
