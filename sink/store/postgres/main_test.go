package postgres

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"go.uber.org/goleak"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

func TestMain(m *testing.M) {
	// Run only a few rapid checks by default, because each runs hundreds of queries. `make soak`
	// runs more. The -rapid.checks flag, parsed later, overrides this value.
	if err := flag.Set("rapid.checks", strconv.Itoa(testenv.IterationCount(5, 100))); err != nil {
		panic(err)
	}
	goleak.VerifyTestMain(m)
}

// waitTimeout bounds every wait for an expected event.
const waitTimeout = 60 * time.Second

// logBuffer collects log output. It is safe for concurrent use.
type logBuffer struct {
	mu   sync.Mutex // guards text
	text strings.Builder
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *logBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}

// fixture is a store on a test PostgreSQL server, with helpers to inspect the store's database and
// log output.
type fixture struct {
	*Store
	pg   *pgtest.Postgres
	url  string // the URL of the store's database
	log  *logBuffer
	gen  recordGenerator
	conn *pgx.Conn // opened by the first call to exec
}

// testConfig returns a Config with a small pool.
func testConfig(url string) Config {
	return Config{URL: url, Format: sinktest.NewestFormat(),
		Settings: sink.Settings{MaxPoolSize: 8, MinPoolSize: 1, ConnectionTimeout: 30 * time.Second,
			SlowQueryThreshold: 200 * time.Millisecond, Retention: 90 * 24 * time.Hour, IdempotencyTTL: 24 * time.Hour,
			AttemptTimeout: time.Minute}}
}

// newFixture starts a PostgreSQL server and a store, and waits until the store is up.
func newFixture(t *testing.T, configure func(*Config), options ...pgtest.PostgresOption) *fixture {
	t.Helper()
	pg := pgtest.StartPostgres(t, options...)
	f := newUnstartedFixture(t, pg, pg.URL(), configure)
	sinktest.StartStore(t, f.Store)
	return f
}

// newFixtureOnServer is like newFixture, but creates a new database on a shared server.
func newFixtureOnServer(t *testing.T, pg *pgtest.Postgres, configure func(*Config)) *fixture {
	t.Helper()
	f := newUnstartedFixture(t, pg, pg.NewDatabase(), configure)
	sinktest.StartStore(t, f.Store)
	return f
}

// newUnstartedFixture returns a fixture whose store is not running yet.
func newUnstartedFixture(t *testing.T, pg *pgtest.Postgres, url string, configure func(*Config)) *fixture {
	t.Helper()
	f := &fixture{pg: pg, url: url, log: &logBuffer{}, gen: recordGenerator{nodeNumber: 7, baseTime: time.Now()}}
	f.Store = newStore(t, url, f.log, configure)
	return f
}

func newStore(t *testing.T, url string, log *logBuffer, configure func(*Config)) *Store {
	t.Helper()
	cfg := testConfig(url)
	cfg.Network, cfg.Seed = fakes.Network(t), testenv.Seed(t)
	cfg.Logger = slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	if configure != nil {
		configure(&cfg)
	}
	s, err := New(cfg)
	if err != nil {
		t.Fatalf("new store: %v", err)
	}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("store log:\n%s", log)
		}
	})
	return s
}

// recordGenerator creates records with the IDs and sequence numbers that a node would assign.
type recordGenerator struct {
	mu         sync.Mutex // guards seq
	nodeNumber uint16
	baseTime   time.Time
	seq        uint64
}

func (g *recordGenerator) record(body string) message.Record {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.seq++
	ms := uint64(g.baseTime.UnixMilli()) + g.seq/4096
	return message.Record{ID: message.NewID(ms, uint16(g.seq%4096), g.nodeNumber, message.Normal, g.seq*2654435761),
		Seq: g.seq,
		Message: message.Message{
			Account: "account", Channel: message.ChannelArchive, Priority: message.Normal, Body: body,
		},
		State: message.State{Status: message.Accepted}}
}

func (g *recordGenerator) records(count int) []message.Record {
	batch := make([]message.Record, count)
	for i := range batch {
		batch[i] = g.record(fmt.Sprint("body ", i))
	}
	return batch
}

// insert inserts a batch, and fails the test if the first attempt fails.
func (f *fixture) insert(t *testing.T, batch ...message.Record) []sink.InsertResult {
	t.Helper()
	results, err := f.Insert(context.Background(), batch)
	if err != nil {
		t.Fatalf("insert: %v", err)
	}
	return results
}

// insertWithRetry retries an insert for as long as the store is unavailable.
func (f *fixture) insertWithRetry(
	ctx context.Context, batch []message.Record,
) (results []sink.InsertResult, failures int, err error) {
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for {
		results, err = f.Insert(ctx, batch)
		var unavailable *sink.UnavailableError
		if err == nil || !errors.As(err, &unavailable) {
			return results, failures, err
		}
		failures++
		select {
		case <-ctx.Done():
			return nil, failures, ctx.Err()
		case <-tick.C:
		}
	}
}

// wantAllStoredOnce checks that the store has each generated message exactly once.
func (f *fixture) wantAllStoredOnce(t *testing.T) {
	t.Helper()
	counts, err := f.CountInSequenceRange(context.Background(), f.gen.nodeNumber, 1, f.gen.seq)
	if err != nil {
		t.Fatalf("count: %v", err)
	}
	if want := (sink.MessageCounts{Stored: f.gen.seq, Final: f.gen.seq}); counts != want {
		t.Errorf("counts = %+v, want %+v", counts, want)
	}
	if rows := f.queryInt(t, "SELECT count(*) FROM messages"); rows != int(f.gen.seq) {
		t.Errorf("%d rows, want %d", rows, f.gen.seq)
	}
}

// queryInt runs a query that returns one integer, on a connection that bypasses the store.
func (f *fixture) queryInt(t *testing.T, sql string, args ...any) (n int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	// A superuser can connect even when the server has reached its connection limit.
	conn, err := pgtest.Connect(ctx, t, strings.Replace(f.url, "//forebay@", "//postgres@", 1))
	if err == nil {
		defer conn.Close(ctx)
		err = conn.QueryRow(ctx, sql, args...).Scan(&n)
	}
	if err != nil {
		t.Fatalf("%s: %v", sql, err)
	}
	return n
}

// exec runs an SQL statement directly on the database, without going through the Store.
func (f *fixture) exec(t *testing.T, sql string, args ...any) {
	t.Helper()
	if f.conn == nil {
		f.conn = connect(t, f.url)
	}
	if _, err := f.conn.Exec(context.Background(), sql, args...); err != nil {
		t.Fatalf("%s: %v", sql, err)
	}
}

// reloadConfig makes PostgreSQL reload its configuration, and returns once every backend has been
// signaled. The empty SELECT provides the wait. It runs on a new connection, and the postmaster
// accepts new connections only after it has signaled the backends.
func reloadConfig(pg *pgtest.Postgres) {
	pg.ExecSQL("SELECT pg_reload_conf()")
	pg.ExecSQL("SELECT")
}

// connect opens a connection that is closed when the test ends.
func connect(t *testing.T, url string) *pgx.Conn {
	t.Helper()
	conn, err := pgtest.Connect(context.Background(), t, url)
	if err != nil {
		t.Fatalf("connect: %v", err)
	}
	t.Cleanup(func() { conn.Close(context.Background()) })
	return conn
}

// eventually repeats check until it succeeds, and fails the test after waitTimeout.
func eventually(t *testing.T, description string, check func() error) {
	t.Helper()
	deadline := time.Now().Add(waitTimeout)
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for {
		err := check()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("%s: timed out: %v", description, err)
		}
		<-tick.C
	}
}

// healthProbe returns a condition to pass to eventually. The condition holds when Health().Up
// has the given value.
func (f *fixture) healthProbe(up bool) func() error {
	return func() error {
		if h := f.Health(); h.Up != up {
			return fmt.Errorf("health %+v", h)
		}
		return nil
	}
}
