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
func (w *world) use(c *Copy, d time.Duration) Refusal { return w.claim(c, d, Claim{}) }

func (w *world) claim(c *Copy, d time.Duration, as Claim) Refusal {
	for end := w.now + d; ; w.now += RenewEvery {
		as.Copy = *c
		mark, refusal := w.group.Apply(ms(w.now), as)
		if refusal != "" {
			return refusal
		}
		as = Claim{}
		if !w.group.Follows(*c) {
			w.Fatalf("a node may use %+v, and the group does not follow it: %+v", *c, w.group)
		}
		c.Mark = mark
		if w.now >= end {
			return ""
		}
	}
}

func (w *world) refused(c *Copy, words string) {
	w.Helper()
	before := w.group
	if got := w.use(c, 0); !strings.Contains(string(got), words) || words == "" {
		w.Fatalf("%+v: the answer is %q, want one with %q", *c, got, words)
	}
	if w.group != before {
		w.Errorf("a refusal has changed what the group knows: %+v, was %+v", w.group, before)
	}
}

func (w *world) used(c *Copy, held bool) {
	w.Helper()
	if refusal := w.use(c, time.Minute); refusal != "" || w.group.Held != held {
		w.Fatalf("%+v: refused %q, held %v, want %v", *c, refusal, w.group.Held, held)
	}
}

// copyOf is a copy of a database as it is now. Each server is started for it, so the copy is not
// known to be alive.
func copyOf(c *Copy, id string) *Copy { return &Copy{ID: id, Address: id, Mark: c.Mark} }

// TestFailOver: a standby takes over, also one that lags a little, and the old primary is not used
// again when it comes back. The same goes for servers that do not say who they are.
func TestFailOver(t *testing.T) {
	for _, ids := range [][3]string{{"db1", "db2", "db3"}, {}} {
		t.Run(strings.Join(ids[:], ""), func(t *testing.T) {
			w, db1 := newWorld(t), &Copy{ID: ids[0], Address: "db1", Live: true}
			w.used(db1, false)
			db2 := copyOf(db1, ids[1])
			w.use(db1, Tolerated-Silence) // which db2 misses
			w.refused(db2, "on db1; this one lacks the last ")
			w.now += Silence
			w.used(db2, false)
			w.refused(db1, "the cluster follows another copy of the database")
			w.now += time.Hour // db2 is down: db1 is no way out
			w.refused(db1, "this one lacks the last ")

			db3 := copyOf(db2, ids[2])
			w.now += Silence
			w.used(db3, false)
		})
	}
}

// TestOldPrimaryAtOnce: the old primary is refused as soon as the group follows the new one,
// although it lacks nothing yet.
func TestOldPrimaryAtOnce(t *testing.T) {
	w, db1 := newWorld(t), &Copy{ID: "1", Address: "db1"}
	w.used(db1, false)
	db2 := copyOf(db1, "2")
	w.now += Silence
	if refusal := w.use(db2, 0); refusal != "" {
		t.Fatal(refusal)
	}
	w.refused(db1, "the cluster follows another copy of the database, on 2")
}

// TestCopyBesideTheOriginal: a copy that was started as it is says the same of itself as the original.
func TestCopyBesideTheOriginal(t *testing.T) {
	w, db := newWorld(t), &Copy{ID: "1", Address: "db", Live: true}
	w.used(db, false)
	beside := copyOf(db, "1")
	w.use(db, RenewEvery)
	w.refused(beside, "the cluster follows another copy of the database, on db")

	// A node is killed before it writes its mark. Others go on, and whoever is new waits.
	w.group.Apply(ms(w.now), Claim{Copy: *db})
	if !w.group.Follows(*db) {
		t.Error("the others can't go on")
	}
	w.refused(db, string(MarkMissing))
	w.now += Silence
	w.used(db, false)
	w.refused(beside, "this one lacks the last ")
}

// TestOlderCopy: an operator's decision counts for all nodes, and what the copy still has to send
// waits for a second one.
func TestOlderCopy(t *testing.T) {
	w, db := newWorld(t), &Copy{ID: "1", Address: "db"}
	w.used(db, false)
	backup := copyOf(db, "2")
	w.use(db, time.Hour)
	w.now += time.Hour
	w.refused(backup, "this one lacks the last 59m")
	if refusal := w.claim(backup, 0, Claim{Told: true}); refusal != "" || !w.group.Held {
		t.Fatalf("told to: %q; held: %v", refusal, w.group.Held)
	}
	w.refused(db, "the cluster follows another copy of the database")
	w.group.Held = false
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
			w, db := newWorld(t), &Copy{ID: "1", Address: "db", Live: true}
			var nodes State
			var restored Copy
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
				w.now = time.Duration(nodes.At) * time.Millisecond // cluster time goes on
			}
			restored.Live = !test.restarted
			w.now += Silence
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
	live := Copy{Live: true}
	for _, c := range []Claim{
		{Copy: live}, {Copy: live, Foreign: true}, {Foreign: true, Told: true},
	} {
		w := newWorld(t)
		if refusal := w.claim(&c.Copy, 0, c); refusal != "" || w.group.Held == c.Live {
			t.Errorf("%+v: refused %q, held %v", c, refusal, w.group.Held)
		}
	}
	w, db := newWorld(t), &Copy{ID: "1", Address: "db", Live: true}
	w.used(db, false)
	empty := &Copy{ID: "2", Address: "other", Live: true}
	w.refused(empty, "the cluster follows another copy of the database, on db")
	w.now += Silence // somebody has dropped the database, and created it again
	w.used(empty, false)
}

// TestOneCopy: whatever happens to copies, two are never used for longer than it takes to write a
// mark and read it, and no copy is followed that lacks more than the logs have, unless an operator
// wants that.
func TestOneCopy(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		w := newWorld(t)
		names := rapid.Bool().Draw(rt, "servers say who they are")
		copies := []*Copy{{Address: "0", Live: true}}
		lacks := func(c *Copy) time.Duration {
			return time.Duration(w.group.Written-min(w.group.Written, c.Mark)) * time.Millisecond
		}
		for i := range rapid.IntRange(1, 60).Draw(rt, "moves") {
			c := copies[rapid.IntRange(0, len(copies)-1).Draw(rt, "copy")]
			switch rapid.IntRange(0, 3).Draw(rt, "move") {
			case 0:
				id := ""
				if names {
					id = fmt.Sprint(i)
				}
				copies = append(copies, &Copy{ID: id, Address: fmt.Sprint(i), Mark: c.Mark})
			case 1:
				w.now += time.Duration(rapid.IntRange(0, 60).Draw(rt, "seconds")) * time.Second
			default:
				before, mark, short := w.group, c.Mark, lacks(c)
				d := time.Duration(rapid.IntRange(0, 100).Draw(rt, "seconds")) * time.Second
				if w.use(c, d) != "" {
					continue
				}
				if before.Mark > 0 && mark > 0 && short > Tolerated {
					rt.Fatalf("followed: %+v, which lacks %v", c, short)
				}
				if d < 2*RenewEvery {
					continue
				}
				for _, other := range copies {
					if other != c && w.group.Follows(*other) {
						rt.Fatalf("%+v is used, and %+v as well", c, other)
					}
				}
			}
		}
	})
}
