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

	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/sink/store/sinktest"
)

// TestStoreHealthHasHysteresis checks that a single failed health check does not mark the store as
// down, and that a single success does not mark it as up.
func TestStoreHealthHasHysteresis(t *testing.T) {
	s := newStore(t, "postgres://u@h/d", &logBuffer{}, nil)
	s.setHealth(true, "")
	if err := s.openPool(); err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	for i, step := range []struct {
		checkPasses bool
		wantUp      bool
	}{{false, true}, {true, true}, {false, true}, {false, false}, {true, false}, {false, false}, {true, false},
		{true, true}, {false, true}} {
		err := errors.New("no response")
		if step.checkPasses {
			err = nil
		}
		s.monitor.updateHealth(err)
		if h := s.Health(); h.Up != step.wantUp || h.Kind != "postgres" || h.Up != (h.Detail == "") ||
			h.Up != h.DownSince.IsZero() {
			t.Errorf("health after check %d = %+v, want up %v", i+1, h, step.wantUp)
		}
	}
}

// TestUnavailableErrorDoesNotRepeatRemedy runs an operation while the database is known to be down.
// The operation's error must include the cause and the advice for operators that the health monitor
// reported. The advice must appear only once.
func TestUnavailableErrorDoesNotRepeatRemedy(t *testing.T) {
	s := newStore(t, "postgres://u@h/d", &logBuffer{}, nil)
	s.setHealth(true, "")
	if err := s.openPool(); err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	s.ready.Store(true)
	s.monitor.markDatabaseDown(errReadOnly)
	_, err := s.RetentionCutoff(t.Context())
	if unavailable, ok := errors.AsType[*sink.UnavailableError](err); !ok ||
		unavailable.Err.Error() != describeWithRemedy(errReadOnly) {
		t.Errorf("got error %q, want UnavailableError with %q", err, describeWithRemedy(errReadOnly))
	}
}

// TestOperationsFailWithoutServer uses a store that has no PostgreSQL server. Every operation must
// return an UnavailableError before, during and after Run. Run must return when its context is
// canceled.
func TestOperationsFailWithoutServer(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		s := newStore(t, "postgres://u:hunter2@127.0.0.1:1/d", &logBuffer{}, nil)
		n := &recordGenerator{nodeNumber: 1, baseTime: time.Now()}
		ctx := context.Background()
		checkAllUnavailable := func() {
			t.Helper()
			for kind := range 5 {
				var unavailable *sink.UnavailableError
				if err := runStoreOperation(ctx, s, kind, n.records(1)); !errors.As(err, &unavailable) {
					t.Errorf("operation %d: got error %v, want UnavailableError", kind, err)
				}
			}
		}
		checkAllUnavailable()
		runCtx, cancel := context.WithCancel(ctx)
		runErr := make(chan error, 1)
		go func() { runErr <- s.Run(runCtx) }()
		eventually(t, "health", func() error {
			if h := s.Health(); !strings.Contains(h.Detail, "127.0.0.1") || strings.Contains(h.Detail, "hunter2") {
				return errors.New(h.Detail)
			}
			return nil
		})
		checkAllUnavailable()
		cancel()
		if err := errors.Join(<-runErr, s.Close()); err != nil {
			t.Errorf("stop store: %v", err)
		}
		checkAllUnavailable()
	})
}

// testServerIDIsSetWhenUp checks that Health.ServerID is set as soon as the store is up, before the
// first periodic health check. Otherwise a caller that compares server IDs could detect a false
// failover or miss a real failover.
func testServerIDIsSetWhenUp(t *testing.T, pg *pgtest.Postgres) {
	f := newUnstartedFixture(t, pg, pg.NewDatabase(), nil)
	sinktest.StartStore(t, f.Store)
	if h := f.Health(); h.ServerID == "" {
		t.Errorf("health = %+v, want a ServerID", h)
	}
}

func testMetricsCoverQueriesAndPool(t *testing.T, pg *pgtest.Postgres) {
	registry := prometheus.NewPedanticRegistry()
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Registerer = registry })
	batch := f.gen.records(10)
	batch[0].IdempotencyKey, batch[0].Body = "a key that is private", "a body that is private"
	// Make the insert slow by holding a table lock. On the test's virtual clock, a query takes no
	// time unless it waits for a lock.
	f.exec(t, "BEGIN; LOCK TABLE messages")
	var unlockGoroutine sync.WaitGroup
	defer unlockGoroutine.Wait()
	unlockGoroutine.Go(func() {
		time.Sleep(f.Settings().SlowQueryThreshold)
		if _, err := f.conn.Exec(t.Context(), "ROLLBACK"); err != nil {
			t.Errorf("unlock: %v", err)
		}
	})
	f.insert(t, batch...)
	f.insert(t, batch...)
	problems, err := testutil.GatherAndLint(registry)
	if err != nil || len(problems) > 0 {
		t.Errorf("lint: %v, error %v", problems, err)
	}
	families, err := registry.Gather()
	if err != nil {
		t.Fatalf("gather: %v", err)
	}
	seen := make(map[string]bool)
	for _, family := range families {
		for _, m := range family.GetMetric() {
			for _, l := range m.GetLabel() {
				seen[family.GetName()+" "+l.GetValue()] = true
			}
		}
	}
	for _, want := range []string{"forebay_store_query_duration_seconds insert",
		"forebay_store_query_duration_seconds read_existing",
		"forebay_store_slow_queries_total insert", "forebay_store_pool_connections acquired",
		"forebay_store_pool_connections idle",
		"forebay_store_pool_connections opening"} {
		if !seen[want] {
			t.Errorf("no %s among %v", want, seen)
		}
	}
	if log := f.log.String(); !strings.Contains(log, "slow query") || strings.Contains(log, "private") {
		t.Errorf("log:\n%s", log)
	}
}
