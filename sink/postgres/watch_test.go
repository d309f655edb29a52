package postgres

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"forebay/appliance/testenv/sim"
	"forebay/sink"
	"forebay/sink/sinktest"
)

// TestHysteresis: one failed look is no outage, and one success no recovery.
func TestHysteresis(t *testing.T) {
	s := newStore(t, "postgres://u@h/d", &journal{}, nil)
	s.setHealth(true, "")
	if err := s.openPool(); err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	for i, step := range []struct {
		good bool
		up   bool
	}{{false, true}, {true, true}, {false, true}, {false, false}, {true, false}, {false, false}, {true, false}, {true, true}, {false, true}} {
		err := errors.New("no answer")
		if step.good {
			err = nil
		}
		s.monitor.updateHealth(err)
		if h := s.Health(); h.Up != step.up || h.Kind != "postgres" || h.Up != (h.Detail == "") || h.Up != h.DownSince.IsZero() {
			t.Errorf("health after look %d = %+v, want up %v", i+1, h, step.up)
		}
	}
}

// TestOneRemedy: a call that does not try, because the database is known to be down, says why and
// what to do as the watch does, and adds no advice of its own.
func TestOneRemedy(t *testing.T) {
	s := newStore(t, "postgres://u@h/d", &journal{}, nil)
	s.setHealth(true, "")
	if err := s.openPool(); err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	s.ready.Store(true)
	s.monitor.setDown(errReadOnly)
	_, err := s.RetentionCutoff(t.Context())
	if down, ok := errors.AsType[*sink.UnavailableError](err); !ok || down.Err.Error() != describeWithRemedy(errReadOnly) {
		t.Errorf("error %q, want down with %q", err, describeWithRemedy(errReadOnly))
	}
}

// TestNeverUp: without Run, or without a server, every call says that the store
// is down, and Run ends when it is told to.
func TestNeverUp(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		s := newStore(t, "postgres://u:hunter2@127.0.0.1:1/d", &journal{}, nil)
		n := &node{number: 1, at: time.Now()}
		ctx := context.Background()
		check := func() {
			t.Helper()
			for kind := range 5 {
				var down *sink.UnavailableError
				if err := operate(ctx, s, kind, n.records(1)); !errors.As(err, &down) {
					t.Errorf("operation %d: error %v, want down", kind, err)
				}
			}
		}
		check()
		running, cancel := context.WithCancel(ctx)
		ended := make(chan error, 1)
		go func() { ended <- s.Run(running) }()
		eventually(t, "health", func() error {
			if h := s.Health(); !strings.Contains(h.Detail, "127.0.0.1") || strings.Contains(h.Detail, "hunter2") {
				return errors.New(h.Detail)
			}
			return nil
		})
		check()
		cancel()
		if err := errors.Join(<-ended, s.Close()); err != nil {
			t.Errorf("end: %v", err)
		}
		check()
	})
}

// testNamesServer: a store that is up knows its server, before its first look at it. Whoever
// compares that with a later one would else see a failover where there was none, or miss one.
func testNamesServer(t *testing.T, pg *sinktest.Postgres) {
	w := downWorld(t, pg, pg.NewDatabase(), nil)
	sinktest.StartStore(t, w.Store)
	if h := w.Health(); h.ServerID == "" {
		t.Errorf("health = %+v, want a server", h)
	}
}

func testMetrics(t *testing.T, pg *sinktest.Postgres) {
	registry := prometheus.NewPedanticRegistry()
	w := newWorldOn(t, pg, func(c *Config) { c.Registerer = registry })
	batch := w.n.records(10)
	batch[0].IdempotencyKey, batch[0].Body = "a key that is private", "a body that is private"
	// Only a wait for a lock makes a query slow on virtual time.
	w.exec(t, "BEGIN; LOCK TABLE messages")
	var unlock sync.WaitGroup
	defer unlock.Wait()
	unlock.Go(func() {
		time.Sleep(w.Settings().SlowQuery)
		if _, err := w.conn.Exec(t.Context(), "ROLLBACK"); err != nil {
			t.Errorf("unlock: %v", err)
		}
	})
	w.insert(t, batch...)
	w.insert(t, batch...)
	problems, err := testutil.GatherAndLint(registry)
	if err != nil || len(problems) > 0 {
		t.Errorf("lint: %v, error %v", problems, err)
	}
	families, err := registry.Gather()
	if err != nil {
		t.Fatalf("gather: %v", err)
	}
	seen := make(map[string]bool)
	for _, f := range families {
		for _, m := range f.GetMetric() {
			for _, l := range m.GetLabel() {
				seen[f.GetName()+" "+l.GetValue()] = true
			}
		}
	}
	for _, want := range []string{"forebay_store_query_duration_seconds insert", "forebay_store_query_duration_seconds read_existing",
		"forebay_store_slow_queries_total insert", "forebay_store_pool_connections acquired", "forebay_store_pool_connections idle",
		"forebay_store_pool_connections opening"} {
		if !seen[want] {
			t.Errorf("no %s among %v", want, seen)
		}
	}
	if log := w.log.String(); !strings.Contains(log, "slow query") || strings.Contains(log, "private") {
		t.Errorf("log:\n%s", log)
	}
}
