package postgres

import (
	"context"
	"errors"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/failover"
	"forebay/sink"
	"forebay/sink/retry"
)

// maxRecovery is how long a store may take to be usable again. It leaves time for the drain's
// backoff and for the delivery.
const maxRecovery = failover.Target - 3*time.Second

// TestNodesRecoverWhenPrimaryDiesSilently lets the first host of the URL drop all packets while
// each node has a statement in flight.
func TestNodesRecoverWhenPrimaryDiesSilently(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		oldPrimary := pgtest.StartPostgres(t)
		newPrimary := oldPrimary.StartStandby()
		cluster, url := &fakeCluster{}, oldPrimary.MultiHostURL(newPrimary)
		var nodes []simulatedProcess
		for node := range uint16(3) {
			nodes = append(nodes, cluster.startMember(t, oldPrimary, url, node+1))
			nodes[node].insertWhenStoreIsUp(t)
			time.Sleep(healthCheckInterval / 3)
		}
		oldPrimary.Pause()
		oldPrimary.Kill()
		newPrimary.Promote()
		start, waits := time.Now(), make([]time.Duration, len(nodes))
		var inserts sync.WaitGroup
		for i, p := range nodes {
			inserts.Go(func() {
				if _, _, err := p.insertWithRetry(t.Context(), p.gen.records(1)); err != nil {
					t.Errorf("insert: %v", err)
				}
				waits[i] = time.Since(start)
			})
		}
		inserts.Wait()
		t.Logf("the inserts took %v", waits)
		// A node that is back much earlier would take over the queues of the others.
		if slices.Max(waits) > maxRecovery || slices.Max(waits)-slices.Min(waits) > 2*time.Second {
			t.Errorf("the inserts took %v, want at most %v, and within 2 s of each other", waits, maxRecovery)
		}

		start = time.Now()
		late := cluster.startMember(t, oldPrimary, url, 4)
		late.insertWhenStoreIsUp(t)
		if elapsed := time.Since(start); elapsed > 2*attemptDelay {
			t.Errorf("a node that started afterward needed %v, want about %v", elapsed, attemptDelay)
		}
		start = time.Now()
		if _, err := late.InspectCandidate(t.Context(), nil, nil, nil); err != nil || time.Since(start) > attemptDelay {
			t.Errorf("a connection outside the pool took %v, with error %v", time.Since(start), err)
		}
	})
}

// A node that is cut off can forward its messages only once its inserts have failed.
func TestOperationsFailSoonOnSilentServer(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.MaxPoolSize = 2 })
		f.insert(t, f.gen.records(1)...)
		f.pg.Pause()
		start := time.Now()
		var callers sync.WaitGroup
		for range 3 { // one runs a statement, one dials, and one waits for the pool
			callers.Go(func() {
				if _, err := f.Insert(t.Context(), f.gen.records(1)); !errors.As(err, new(*sink.UnavailableError)) {
					t.Errorf("insert: got error %v, want UnavailableError", err)
				}
			})
		}
		callers.Wait()
		if elapsed := time.Since(start); elapsed > maxRecovery-time.Second || f.Health().Up {
			t.Errorf("the inserts failed after %v, with health %+v", elapsed, f.Health())
		}
		time.Sleep(time.Millisecond)
		if p := f.PoolStats(); p.InUse+p.Idle+p.Connecting > 0 {
			t.Errorf("PoolStats() = %+v, want no connections", p)
		}

		time.Sleep(time.Minute)
		f.pg.Resume()
		start = time.Now()
		eventually(t, "health", f.healthProbe(true))
		f.insert(t, f.gen.records(1)...)
		if elapsed := time.Since(start); elapsed > failover.MaxBackoff+healthCheckInterval {
			t.Errorf("the store was up after %v", elapsed)
		}
	})
}

// TestStallsAbortNothing lets the server stall again and again, at different points between two
// health checks.
func TestStallsAbortNothing(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		network := &faultyNetwork{Network: fakes.Network(t)}
		p := newUnstartedFixture(t, pg, pg.URL(), func(c *Config) {
			c.Node, c.MaxPoolSize, c.Network = 7, 1, network
		}).start(t)
		p.insertWhenStoreIsUp(t)
		dialsBefore := network.dialCount.Load()
		for range 10 {
			pg.Pause()
			time.AfterFunc(failover.MaxStall+20*time.Millisecond, pg.Resume) // plus a round trip
			p.insert(t, p.gen.records(1)...)
			if time.Now().After(p.Ownership().LeaseExpiry) {
				t.Error("the lease on the queue has expired")
			}
			time.Sleep(healthCheckInterval + 111*time.Millisecond)
		}
		if dials := network.dialCount.Load() - dialsBefore; dials > 0 || !p.Health().Up {
			t.Errorf("got %d reconnects or cancel requests, and health %+v", dials, p.Health())
		}
	})
}

// searchFixture has a host name whose addresses the test chooses. The address 192.0.2.1 leads to a
// real server, and all others drop packets.
type searchFixture struct {
	config    *pgx.ConnConfig
	ips       atomic.Pointer[[]string]
	dialDelay time.Duration
}

func newSearchFixture(t *testing.T, parameters string, ips ...string) *searchFixture {
	pg := pgtest.StartPostgres(t)
	real, err := pgconn.ParseConfig(pg.URL())
	if err != nil {
		t.Fatal(err)
	}
	poolCfg, err := testConfig("host=db sslmode=disable user=forebay dbname=" + real.Database + " " + parameters).
		poolConfig()
	if err != nil {
		t.Fatal(err)
	}
	f := &searchFixture{config: poolCfg.ConnConfig}
	f.ips.Store(&ips)
	f.config.LookupFunc = func(context.Context, string) ([]string, error) { return slices.Clone(*f.ips.Load()), nil }
	f.config.DialFunc = func(ctx context.Context, _, address string) (net.Conn, error) {
		if !strings.HasPrefix(address, "192.0.2.1:") {
			<-ctx.Done()
		}
		if err := errors.Join(retry.Sleep(ctx, f.dialDelay), ctx.Err()); err != nil {
			return nil, err
		}
		network, socket := pgconn.NetworkAddress(real.Host, real.Port)
		return fakes.Network(t).DialContext(ctx, network, socket)
	}
	return f
}

// wantFoundAfter runs a search, and returns the failures that it has reported.
func (f *searchFixture) wantFoundAfter(t *testing.T, want time.Duration, preferred server) (failures []string) {
	t.Helper()
	search := serverSearch{config: f.config.Copy, preferred: preferred, jitter: retry.NewJitter(testenv.Seed(t))}
	start := time.Now()
	conn := search.repeatUntilFound(t.Context(), healthCheckTimeout, func(err error) {
		failures = append(failures, describeError(err))
	})
	conn.close(t.Context())
	if got := time.Since(start); got != want {
		t.Errorf("found the server after %v, want %v", got, want)
	}
	return failures
}

func TestSearchIsNotHeldUpByDeadAddresses(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		f := newSearchFixture(t, "", "192.0.2.9", "192.0.2.1")
		good := server{host{"db", f.config.Port}, "192.0.2.1"}
		f.wantFoundAfter(t, attemptDelay, server{})
		f.wantFoundAfter(t, 0, good)

		// The name moves. Until then, the pool keeps to the address that the monitor has found.
		f.ips.Store(&[]string{"192.0.2.9"})
		pooled := f.config.Copy()
		preferServer(&pooled.Config, good)
		if ips, _ := pooled.LookupFunc(t.Context(), "db"); !slices.Equal(ips, []string{good.ip, "192.0.2.9"}) {
			t.Errorf("the pool tries %q, want %s first", ips, good.ip)
		}
		time.AfterFunc(3500*time.Millisecond, func() { f.ips.Store(&[]string{good.ip}) })
		failures := f.wantFoundAfter(t, 4*time.Second, server{good.host, "192.0.2.9"})
		if len(failures) != 2 || !strings.HasPrefix(failures[0], "cannot connect: 192.0.2.9:") {
			t.Errorf("got the failures %q, want two that name the address", failures)
		}
	})
}

func TestSearchWaitsForSlowServerUntilConnectTimeout(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		f := newSearchFixture(t, "connect_timeout=7", "192.0.2.1")
		f.dialDelay = failover.MaxStall + 100*time.Millisecond
		if failures := f.wantFoundAfter(t, f.dialDelay, server{}); len(failures) > 0 {
			t.Errorf("got the failures %q for a stall, want none", failures)
		}
		f.dialDelay = 6500 * time.Millisecond
		f.wantFoundAfter(t, f.dialDelay, server{})

		f.dialDelay = time.Minute
		start := time.Now()
		if _, err := connectOnce(t.Context(), f.config); !errors.Is(err, errNoResponse) ||
			time.Since(start) != 7*time.Second {
			t.Errorf("got error %v after %v, want no response after 7s", err, time.Since(start))
		}
	})
}

func TestStandbyIsSkippedWithoutTargetSessionAttrs(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		primary := pgtest.StartPostgres(t)
		url := strings.TrimSuffix(primary.StartStandby().MultiHostURL(primary), "&target_session_attrs=read-write")
		(&fakeCluster{}).startMember(t, primary, url, 1).insertWhenStoreIsUp(t)
	})
}
