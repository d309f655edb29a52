package postgres

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/fence"
	"forebay/sink"
	"forebay/sink/sinktest"
)

// group is what all appliances of a group know of their database.
type group struct {
	mu       sync.Mutex // guards what follows
	known    fence.State
	loseMark bool // the next granted claim gets no response, as during a leader change
}

func (g *group) State() fence.State {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.known
}

func (g *group) Claim(_ context.Context, c fence.Claim) (uint64, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	mark, refusal := g.known.Apply(uint64(time.Since(sim.StartTime).Milliseconds()), c)
	if refusal != "" {
		return 0, refusal
	}
	if g.loseMark {
		g.loseMark = false
		return 0, errors.New("the outcome is unknown")
	}
	return mark, nil
}

// loseNextMark returns once the cluster has issued a mark that no node will write.
func (g *group) loseNextMark() {
	g.mu.Lock()
	defer g.mu.Unlock()
	for g.loseMark = true; g.loseMark; g.mu.Lock() {
		g.mu.Unlock()
		time.Sleep(epochPollInterval)
	}
}

// member starts a store of a group, and stops it like a process that crashes.
func (g *group) member(t *testing.T, pg *sinktest.Postgres, url string, node uint16) process {
	w := downWorld(t, pg, url, func(c *Config) {
		c.Node, c.DataDirID = node, fmt.Sprint("home of ", node)
		c.Network = sim.NetworkOf(t).Host(fmt.Sprint("node", node))
		c.ConnectionTimeout = healthCheckDialTimeout // longer than epochWaitTimeout, as in production
		if g != nil {
			c.Fencer = g
		}
		c.WaitForClusterID = func(context.Context) string { return "g" }
	})
	w.n.number = node
	return w.begin(t)
}

// stores inserts a message as soon as the store takes it.
func (p process) stores(t *testing.T) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	if _, _, err := p.insertUntilUp(ctx, p.n.records(1)); err != nil {
		t.Fatal(err)
	}
}

// TestCopyBesideTheOriginal: a copy of the database is started as it is, and a node is led there.
func TestCopyBesideTheOriginal(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		db := sinktest.StartPostgres(t)
		g := &group{}
		a := g.member(t, db, db.URL(), 1)
		a.stores(t)
		beside := db.Backup()
		made := g.State().Epoch
		eventually(t, "the original has a later mark", func() error {
			if s := g.State(); s.ConfirmedEpoch <= made {
				return fmt.Errorf("%+v", s)
			}
			return nil
		})
		beside.Start()
		b := g.member(t, beside, beside.URL(), 2)
		for range 20 {
			a.stores(t)
			eventually(t, "the copy is refused", func() error {
				h := b.Health()
				if h.Up || !strings.Contains(h.Detail, "cluster follows another copy of the database, on ") {
					return fmt.Errorf("%+v", h)
				}
				return nil
			})
		}
		n := (&world{url: beside.URL()}).number(t, "SELECT count(*) FROM messages")
		if n != 1 || !a.Health().Up {
			t.Errorf("the copy has %d messages, want 1; the original: %+v", n, a.Health())
		}
	})
}

// TestOneHistory: a standby takes over, and the old primary comes back, as a primary. Nobody uses
// that any more: neither a node that is restarted, nor new connections, nor a node that finds
// nothing else. When an operator wants it, all do.
func TestOneHistory(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		db1 := sinktest.StartPostgres(t)
		db2 := db1.StartStandby()
		count := func(pg *sinktest.Postgres) int {
			return (&world{url: pg.URL()}).number(t, "SELECT count(*) FROM messages")
		}
		g := &group{}
		a, b := g.member(t, db1, db1.MultiHostURL(db2), 1), g.member(t, db1, db1.MultiHostURL(db2), 2)
		a.stores(t)
		b.stores(t)

		db1.Kill()
		db2.Promote()
		a.stores(t)
		b.stores(t)
		db1.Start()
		db1.ExecSQL("ALTER SYSTEM RESET synchronous_standby_names")
		db1.ExecSQL("SELECT pg_reload_conf()")
		a.stop()
		a = g.member(t, db1, db1.MultiHostURL(db2), 1)
		a.n.seq = 100
		other := b.Settings()
		other.MaxPoolSize++
		if err := b.Configure(other); err != nil { // which makes a new pool
			t.Fatal(err)
		}
		a.stores(t)
		b.stores(t)
		if old, now := count(db1), count(db2); old != 2 || now != 6 {
			t.Errorf("the old primary has %d messages, the new one %d, want 2 and 6", old, now)
		}

		control := (*group)(nil).member(t, db1, db1.MultiHostURL(db2), 4)
		control.stores(t)
		if count(db1) != 3 {
			t.Error("control: a node that knows of no history does not use the old primary, either")
		}
		control.stop()

		alone := g.member(t, db1, db1.URL(), 3)
		refused := func() error {
			h := alone.Health()
			for _, words := range []string{db1.Dir(), "cluster follows another copy of the database",
				", on " + db2.Dir(), "`forebay database adopt`"} {
				if h.Up || !strings.Contains(h.Detail, words) {
					return fmt.Errorf("%+v has no %q", h, words)
				}
			}
			if !regexp.MustCompile(`this one lacks the last \d+m`).MatchString(h.Detail) {
				return fmt.Errorf("%+v does not lack a minute", h)
			}
			return nil
		}
		time.Sleep(time.Minute + 2*fence.RenewInterval)
		eventually(t, "the old primary lacks more than the logs have", refused)
		if _, err := alone.Insert(t.Context(), alone.n.records(1)); !errors.As(err, new(*sink.UnavailableError)) {
			t.Errorf("insert into the old primary: error %v", err)
		}

		if err := alone.Adopt(t.Context()); err != nil {
			t.Fatal(err)
		}
		alone.stores(t)
		eventually(t, "the others follow", func() error {
			a.stores(t)
			b.stores(t)
			if n := count(db1); n < 6 {
				return fmt.Errorf("%d messages are in the database that an operator wants", n)
			}
			return nil
		})
		for _, p := range []process{a, b, alone} {
			eventually(t, "what may have been sent is held", func() error {
				if !p.Ownership().Paused {
					return errors.New("it is not")
				}
				return nil
			})
		}
		g.mu.Lock()
		g.known.Paused = false
		g.mu.Unlock()
		eventually(t, "it is released", func() error {
			if a.Ownership().Paused {
				return errors.New("it is not")
			}
			return nil
		})
	})
}

// wantNoCopyReported fails the test if the store has blamed a second copy of the database.
func (p process) wantNoCopyReported(t *testing.T) {
	t.Helper()
	for _, text := range []string{"another copy", "stop that server", "database adopt"} {
		if strings.Contains(p.log.String()+p.Health().Detail, text) {
			t.Errorf("the only database is reported with %q", text)
		}
	}
}

// TestNodeStartsAfterLostMark: a mark that is issued during a leader change may never be written.
// The server that has run since the previous mark is still the followed copy, so a node that starts
// uses it immediately. A clone has the same ID and the same mark, and is not used.
func TestNodeStartsAfterLostMark(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		db := sinktest.StartPostgres(t)
		g := &group{}
		running := g.member(t, db, db.URL(), 1)
		running.stores(t)
		g.loseNextMark()
		clone := db.Backup()
		clone.Start()

		starting, misled := g.member(t, db, db.URL(), 2), g.member(t, clone, clone.URL(), 3)
		time.Sleep(epochPollInterval)
		if h := starting.Health(); !h.Up {
			t.Errorf("the node that starts does not use the database: %s", h.Detail)
		}
		for end := time.Now().Add(fence.LeaseTimeout - healthCheckInterval); time.Now().Before(end); time.Sleep(epochPollInterval) {
			if misled.Health().Up {
				t.Fatal("a node uses the clone")
			}
		}
		starting.wantNoCopyReported(t)
		running.wantNoCopyReported(t)
	})
}

// TestFirstMarkIsLost: nothing tells an empty database from its clones, so nodes wait until the
// node that got the first mark counts as gone. They say so, and do not advise stopping the server.
func TestFirstMarkIsLost(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		db := sinktest.StartPostgres(t)
		g := &group{loseMark: true}
		p := g.member(t, db, db.URL(), 1)
		time.Sleep(fence.LeaseTimeout - epochPollInterval)
		if h := p.Health(); h.Up || !strings.Contains(h.Detail, "wait: the cluster decides within 15s") {
			t.Errorf("while the mark may still be written: %+v", h)
		}
		time.Sleep(connectBackoff.Max + 2*epochPollInterval)
		if h := p.Health(); !h.Up {
			t.Errorf("after the silence: %+v", h)
		}
		p.wantNoCopyReported(t)
	})
}
