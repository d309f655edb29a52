package acceptance

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/outbox"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/proxytest"
	"forebay/appliance/test/testenv/sim"
)

// OutboxApp simulates a client application that has an outbox table in its own database. The struct
// also holds the Forebay node that receives the table's rows from the outbox pollers.
type OutboxApp struct {
	T    *testing.T
	Node *appliancetest.Node
	PG   *pgtest.Postgres
	Db   *pgxpool.Pool

	DatabaseURL, APIKey string        // the database URL and API key that the outbox pollers use
	RereadDatabaseURL   func() string // see outbox.Config
	// Log, if not nil, receives the pollers' log output, which otherwise goes to the test's log.
	Log io.Writer
	// Dial, if not nil, opens the pollers' network connections.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

func NewOutboxApp(t *testing.T, schema string, options ...appliancetest.Option) *OutboxApp {
	a := &OutboxApp{T: t, PG: pgtest.StartPostgres(t)}
	a.Node = appliancetest.Start(t, options...)
	a.APIKey = a.Node.APIKey
	a.UseDatabase(a.PG.URL(), schema)
	return a
}

// UseDatabase connects the test application to a database, and creates the outbox table there.
func (a *OutboxApp) UseDatabase(url, schema string) {
	c, err := pgxpool.ParseConfig(url)
	must(a.T, "parse the URL", err)
	c.ConnConfig.DialFunc = sim.Dialer(a.T)
	c.ConnConfig.RuntimeParams["client_encoding"] = "UTF8"
	// Set search_path so that clock_timestamp() is PostgreSQL's own function. The simulation's
	// replacement returns virtual time, which would give many outbox rows the same timestamp. The
	// rows need distinct timestamps, because they are ordered by timestamp.
	c.ConnConfig.RuntimeParams["search_path"] = "public"
	a.Db, err = pgxpool.NewWithConfig(a.T.Context(), c)
	must(a.T, "connect", err)
	a.T.Cleanup(a.Db.Close)
	a.DatabaseURL = url
	a.Exec(schema)
}

func (a *OutboxApp) NewPoller(url string) *outbox.Poller {
	cfg := outbox.Config{
		DatabaseURL: a.DatabaseURL, URL: url, APIKey: a.APIKey, Dial: a.Dial,
		Logger:            slog.New(slog.NewTextHandler(cmp.Or(a.Log, a.T.Output()), nil)),
		RereadDatabaseURL: a.RereadDatabaseURL,
	}
	if cfg.Dial == nil {
		cfg.Dial = sim.Dialer(a.T)
	}
	poller, err := outbox.New(cfg)
	must(a.T, "create a poller", err)
	return poller
}

// RunPollerFor runs an outbox poller until it fails or the duration d has passed.
func (a *OutboxApp) RunPollerFor(d time.Duration, url string) error {
	poller := a.NewPoller(url)
	defer poller.Close()
	ctx, cancel := context.WithCancel(a.T.Context())
	defer cancel()
	defer time.AfterFunc(d, cancel).Stop()
	return poller.Run(ctx)
}

// RunPoller runs an outbox poller in the simulation until stop is called or the test ends.
func (a *OutboxApp) RunPoller(url string) (stop func()) {
	poller := a.NewPoller(url)
	ctx, cancel := context.WithCancel(a.T.Context())
	var pollerGoroutine sync.WaitGroup
	pollerGoroutine.Go(func() {
		defer poller.Close()
		if err := poller.Run(ctx); err != nil {
			a.T.Errorf("run the poller: %v", err)
		}
	})
	stop = func() {
		cancel()
		pollerGoroutine.Wait()
	}
	a.T.Cleanup(stop)
	return stop
}

func (a *OutboxApp) Exec(sql string, args ...any) {
	a.T.Helper()
	_, err := a.Db.Exec(a.T.Context(), sql, args...)
	must(a.T, sql, err)
}

// CountRows returns the result of SELECT count(*). fromClause is a table name with an
// optional WHERE clause.
func (a *OutboxApp) CountRows(fromClause string) (n int) {
	a.T.Helper()
	must(a.T, "count "+fromClause, a.Db.QueryRow(a.T.Context(), "SELECT count(*) FROM "+fromClause).Scan(&n))
	return n
}

// InsertMessages adds n outbox rows for an account. Each row's ID consists of prefix and a number,
// and also serves as the row's client_ref.
func (a *OutboxApp) InsertMessages(account, prefix string, n int) {
	a.T.Helper()
	a.Exec(`INSERT INTO forebay_outbox (id, account, message)
		SELECT $2::text || n, nullif($1, ''),
			jsonb_build_object('channel', 'archive', 'body', 'b', 'client_ref', $2::text || n)
		FROM generate_series(1, $3::int) n`, account, prefix, n)
}

// AwaitNoRows waits until no outbox row matches the SQL condition.
func (a *OutboxApp) AwaitNoRows(condition string) {
	a.T.Helper()
	appliancetest.Eventually(a.T, 2*time.Minute, "no row matches "+condition, func() bool {
		return a.CountRows("forebay_outbox WHERE "+condition) == 0
	})
}

// StopAndReadMessages stops the node and returns its stored messages in order of acceptance.
func (a *OutboxApp) StopAndReadMessages() []appliancetest.Row {
	appliancetest.WaitUntilDrained(a.T, a.Node.Admin)
	must(a.T, "stop", a.Node.Stop())
	rows := a.Node.StoredRows()
	slices.SortFunc(rows, func(x, y appliancetest.Row) int { return int(x.Seq) - int(y.Seq) })
	return rows
}

// ReadProblemColumn returns the problem column of a row.
func (a *OutboxApp) ReadProblemColumn(id string) (text string) {
	a.T.Helper()
	const selectProblemSQL = "SELECT coalesce(problem, '') FROM forebay_outbox WHERE id = $1"
	must(a.T, "read the row "+id, a.Db.QueryRow(a.T.Context(), selectProblemSQL, id).Scan(&text))
	return text
}

// StopAndCheckMessageOrder stops the node and checks its messages. The node must have exactly the n
// messages that InsertMessages created with the given prefix, in numerical order.
func (a *OutboxApp) StopAndCheckMessageOrder(prefix string, n int) {
	a.T.Helper()
	messages := a.StopAndReadMessages()
	for i, m := range messages {
		if want := fmt.Sprint(prefix, i+1); m.ClientRef != want {
			a.T.Fatalf("message %d is %s, want %s", i+1, m.ClientRef, want)
		}
	}
	if len(messages) != n {
		a.T.Errorf("the node has %d messages, want %d", len(messages), n)
	}
}

// NewProxy returns a reverse proxy to the node.
func (a *OutboxApp) NewProxy() *httputil.ReverseProxy {
	target, err := url.Parse(a.Node.URL)
	must(a.T, "read the URL", err)
	proxy := proxytest.NewReverseProxy(target)
	proxy.Transport = a.Node.Client.Transport
	proxy.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, _ error) {
		w.WriteHeader(http.StatusBadGateway)
	}
	return proxy
}

// UsePlatformKey makes the pollers use a new platform key.
func (a *OutboxApp) UsePlatformKey() {
	key, err := a.Node.Admin.CreateKey(a.T.Context(), "", cluster.CreateKeyRequest{IsPlatformKey: true})
	must(a.T, "create a platform key", err)
	a.APIKey = key.Secret
}
