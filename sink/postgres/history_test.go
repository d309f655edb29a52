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

	"forebay/raftstate/history"
	"forebay/sink"
	"forebay/sink/sinktest"
)

const hurry = 20 // how much faster the time of a group passes in these tests

// group is what all appliances of a group know of their database.
type group struct {
	mu    sync.Mutex // guards what follows
	known history.State
	used  time.Time // when a claim was last granted
	// Unless the database is gone, the time since then counts as one renewal at most: a node that
	// a busy machine holds up for a second has not been silent.
	gone bool
}

func (g *group) State() history.State {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.known
}

func (g *group) Use(_ context.Context, c history.Claim) (uint64, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	passed := hurry * time.Since(g.used)
	if !g.gone {
		passed = min(passed, history.RenewEvery)
	}
	mark, refusal := g.known.Apply(g.known.At+uint64(passed.Milliseconds()), c)
	if refusal != "" {
		return 0, refusal
	}
	g.used = time.Now()
	return mark, nil
}

func (g *group) setGone(gone bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.gone = gone
}

// member starts a store of a group, and stops it like a process that crashes.
func (g *group) member(t *testing.T, pg *sinktest.Postgres, url string, node uint16) process {
	w := downWorld(t, pg, url, func(c *Config) {
		c.Node, c.Home = node, fmt.Sprint("home of ", node)
		if g != nil {
			c.History = g
		}
		c.Holder = func(context.Context) string { return "g" }
	})
	w.n.number, w.watch.follower.renew = node, history.RenewEvery/hurry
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
	db := sinktest.StartPostgres(t)
	g := &group{used: time.Now()}
	a := g.member(t, db, db.URL(), 1)
	a.stores(t)
	beside := db.Backup()
	made := g.State().Mark
	eventually(t, "the original has a later mark", func() error {
		if s := g.State(); s.Written <= made {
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
}

// TestOneHistory: a standby takes over, and the old primary comes back, as a primary. Nobody uses
// that any more: neither a node that is restarted, nor new connections, nor a node that finds
// nothing else. When an operator wants it, all do.
func TestOneHistory(t *testing.T) {
	t.Parallel()
	db1 := sinktest.StartPostgres(t)
	db2 := db1.Standby()
	count := func(pg *sinktest.Postgres) int {
		return (&world{url: pg.URL()}).number(t, "SELECT count(*) FROM messages")
	}
	g := &group{used: time.Now()}
	a, b := g.member(t, db1, db1.URLOfBoth(db2), 1), g.member(t, db1, db1.URLOfBoth(db2), 2)
	a.stores(t)
	b.stores(t)

	db1.Kill()
	g.setGone(true)
	db2.Promote()
	a.stores(t)
	b.stores(t)
	g.setGone(false)
	db1.Start()
	db1.ExecSQL("ALTER SYSTEM RESET synchronous_standby_names")
	db1.ExecSQL("SELECT pg_reload_conf()")
	a.stop()
	a = g.member(t, db1, db1.URLOfBoth(db2), 1)
	a.n.seq = 100
	other := b.Tuning()
	other.MaxPoolSize++
	if err := b.Configure(other); err != nil { // which makes a new pool
		t.Fatal(err)
	}
	a.stores(t)
	b.stores(t)
	if old, now := count(db1), count(db2); old != 2 || now != 6 {
		t.Errorf("the old primary has %d messages, the new one %d, want 2 and 6", old, now)
	}

	control := (*group)(nil).member(t, db1, db1.URLOfBoth(db2), 4)
	control.stores(t)
	if count(db1) != 3 {
		t.Error("control: a node that knows of no history does not use the old primary, either")
	}
	control.stop()

	alone := g.member(t, db1, db1.URL(), 3)
	refused := func() error {
		h := alone.Health()
		for _, words := range []string{db1.Dir(), "cluster follows another copy of the database",
			", on " + db2.Dir(), "`forebay database take`"} {
			if h.Up || !strings.Contains(h.Detail, words) {
				return fmt.Errorf("%+v has no %q", h, words)
			}
		}
		if !regexp.MustCompile(`this one lacks the last \d+m`).MatchString(h.Detail) {
			return fmt.Errorf("%+v does not lack a minute", h)
		}
		return nil
	}
	eventually(t, "the old primary lacks more than the logs have", refused)
	if _, err := alone.Insert(t.Context(), alone.n.records(1)); !errors.As(err, new(*sink.Down)) {
		t.Errorf("insert into the old primary: error %v", err)
	}

	if err := alone.Take(t.Context()); err != nil {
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
			if !p.Owned().Held {
				return errors.New("it is not")
			}
			return nil
		})
	}
	g.mu.Lock()
	g.known.Held = false
	g.mu.Unlock()
	eventually(t, "it is released", func() error {
		if a.Owned().Held {
			return errors.New("it is not")
		}
		return nil
	})
}
