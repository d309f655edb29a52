package acceptance

import (
	"context"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/config"
	"forebay/appliance/outbox"
	"forebay/appliance/testenv/sim"
	"forebay/httpapi/problem"
	"forebay/sink/sinktest"
)

// application has a database of its own with an outbox, and an appliance to which relays post.
type application struct {
	t    *testing.T
	node *appliancetest.Node
	pg   *sinktest.Postgres
	db   *pgxpool.Pool

	databaseURL, key string // for its relays
}

func newApplication(t *testing.T, schema string, options ...appliancetest.Option) *application {
	a := &application{t: t, pg: sinktest.StartPostgres(t)}
	a.node = appliancetest.Start(t, options...)
	a.key = a.node.APIKey
	a.useDatabase(a.pg.URL(), schema)
	return a
}

// useDatabase connects the application to a database, and creates the outbox there.
func (a *application) useDatabase(url, schema string) {
	c, err := pgxpool.ParseConfig(url)
	must(a.t, "parse the URL", err)
	c.ConnConfig.DialFunc = sim.Dialer(a.t)
	c.ConnConfig.RuntimeParams["client_encoding"] = "UTF8"
	// Rows are ordered by clock_timestamp(). The virtual one would be the same for many of them.
	c.ConnConfig.RuntimeParams["search_path"] = "public"
	a.db, err = pgxpool.NewWithConfig(a.t.Context(), c)
	must(a.t, "connect", err)
	a.t.Cleanup(a.db.Close)
	a.databaseURL = url
	a.exec(schema)
}

// runRelay runs a relay in the simulation, until stop is called or the test ends.
func (a *application) runRelay(url string) (stop func()) {
	r, err := outbox.New(outbox.Config{
		DatabaseURL: a.databaseURL, URL: url, APIKey: a.key, Dial: sim.Dialer(a.t),
		Logger: slog.New(slog.NewTextHandler(a.t.Output(), nil)),
	})
	must(a.t, "create a relay", err)
	ctx, cancel := context.WithCancel(a.t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		defer r.Close()
		if err := r.Run(ctx); err != nil {
			a.t.Errorf("run the relay: %v", err)
		}
	})
	stop = func() {
		cancel()
		running.Wait()
	}
	a.t.Cleanup(stop)
	return stop
}

func (a *application) exec(sql string, args ...any) {
	a.t.Helper()
	_, err := a.db.Exec(a.t.Context(), sql, args...)
	must(a.t, sql, err)
}

// count counts the rows of a table that meet a condition.
func (a *application) count(from string) (n int) {
	a.t.Helper()
	must(a.t, "count "+from, a.db.QueryRow(a.t.Context(), "SELECT count(*) FROM "+from).Scan(&n))
	return n
}

// insert adds n messages of an account, whose client_ref is their id: the prefix and a number.
func (a *application) insert(account, prefix string, n int) {
	a.t.Helper()
	a.exec(`INSERT INTO forebay_outbox (id, account, message)
		SELECT $2::text || n, nullif($1, ''),
			jsonb_build_object('channel', 'archive', 'body', 'b', 'client_ref', $2::text || n)
		FROM generate_series(1, $3::int) n`, account, prefix, n)
}

func (a *application) awaitNone(condition string) {
	a.t.Helper()
	appliancetest.Eventually(a.t, 2*time.Minute, "no row has "+condition, func() bool {
		return a.count("forebay_outbox WHERE "+condition) == 0
	})
}

// stored stops the appliance, and returns its messages in the order of acceptance.
func (a *application) stored() []appliancetest.Row {
	appliancetest.WaitUntilDrained(a.t, a.node.Admin)
	must(a.t, "stop", a.node.Stop())
	rows := appliancetest.EmbeddedRows(a.t, a.node.DataDir())
	slices.SortFunc(rows, func(x, y appliancetest.Row) int { return int(x.Seq) - int(y.Seq) })
	return rows
}

// TestRelayWaitsOutsideATransaction: while the appliance is busy, or something else answers in its
// place, the rows stay as they are, and no transaction lasts from one request to the next.
func TestRelayWaitsOutsideATransaction(t *testing.T) {
	simulate(t, func(t *testing.T) {
		a := newApplication(t, outbox.Schema)
		busy := func(w http.ResponseWriter) {
			p := problem.Problem{Code: problem.Overloaded, RetryAfter: time.Second}
			p.Write(w, "")
		}
		answers := []func(http.ResponseWriter){
			busy,
			func(w http.ResponseWriter) { http.Error(w, `{"id":"7"}`, http.StatusAccepted) },
			func(w http.ResponseWriter) { http.Error(w, "a proxy's page", http.StatusForbidden) },
			func(http.ResponseWriter) { panic(http.ErrAbortHandler) },
			func(w http.ResponseWriter) {
				p := problem.Problem{Code: problem.Overloaded, RetryAfter: time.Minute}
				p.Write(w, "")
			},
		}
		var requests atomic.Int32
		var lastResponse atomic.Pointer[time.Time]
		door := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			lastResponse.Store(new(time.Now()))
			answers[min(int(requests.Add(1)), len(answers))-1](w)
		}))
		a.insert("", "order-", 3)
		stop := a.runRelay(door.URL)
		appliancetest.Eventually(t, time.Minute, "each answer was given", func() bool {
			return int(requests.Load()) >= len(answers)
		})
		// The last response has asked for a minute. Look between two of the relay's polls.
		time.Sleep(time.Until(lastResponse.Load().Add(5*time.Second + 50*time.Millisecond)))
		const relays = "pg_stat_activity WHERE application_name = 'forebay outbox'"
		if all, busy := a.count(relays), a.count(relays+" AND state <> 'idle'"); all == 0 || busy > 0 {
			t.Errorf("%d of the relay's %d connections are not idle", busy, all)
		}
		if n := a.count("forebay_outbox WHERE problem IS NULL"); n != 3 {
			t.Errorf("%d rows wait, want 3", n)
		}
		stop()

		a.pg.Stop(sinktest.StopFast)
		a.runRelay(a.node.URL)
		time.Sleep(time.Second / 2) // the first round fails
		a.pg.Start()
		a.db.Reset()
		a.awaitNone("true")
		if n := len(a.stored()); n != 3 || int(requests.Load()) != len(answers) {
			t.Errorf("%d messages and %d refusals, want 3 and %d", n, requests.Load(), len(answers))
		}
	})
}

// TestRelayGoesOnPastTrouble: neither a row that will never be taken nor an account at its limit
// holds up the rows behind it.
func TestRelayGoesOnPastTrouble(t *testing.T) {
	simulate(t, func(t *testing.T) {
		a := newApplication(t, outbox.Schema, func(c *config.Config) { c.HTTP.MaxBodyBytes = 64 << 10 })
		appliancetest.EnsureAccount(t, a.node.Admin, "a-small", "basic")
		key, err := a.node.Admin.CreateKey(t.Context(), "", cluster.CreateKeyRequest{Platform: true})
		must(t, "make a platform key", err)
		a.key = key.Secret
		const good = `{"channel":"archive","body":"b"}`
		a.node.Submit(`{"channel":"archive","body":"another"}`, "Idempotency-Key", "used")
		large := `{"channel":"archive","body":"` + strings.Repeat("x", 4<<20) + `"}`
		bad := []struct{ id, account, message, problem string }{
			{"field", "acme", `{"channel":"archive","bdoy":"b"}`, "bdoy is not known"},
			{"large", "acme", large, "too_large"},
			{"used", "acme", good, "idempotency_mismatch"},
			{"two\nlines", "acme", good, "Idempotency-Key"},
			{"stranger", "nobody", good, "no such account"},
			{"name", "two\nlines", good, "The account must"},
		}
		for _, row := range bad {
			a.exec("INSERT INTO forebay_outbox VALUES ($1, $2, $3)", row.id, row.account, row.message)
		}
		a.insert("a-small", "small-", 2000) // its plan takes twenty minutes for them
		a.insert("acme", "acme-", 120)
		a.runRelay(a.node.URL)
		a.awaitNone("problem IS NULL AND account <> 'a-small'")

		for _, row := range bad {
			var got string
			const read = "SELECT problem FROM forebay_outbox WHERE id = $1"
			err := a.db.QueryRow(t.Context(), read, row.id).Scan(&got)
			if err != nil || !strings.Contains(got, row.problem) {
				t.Errorf("the problem of %q is %q (%v), want %q in it", row.id, got, err, row.problem)
			}
		}
		if n := a.count("forebay_outbox WHERE problem IS NOT NULL"); n != len(bad) {
			t.Errorf("%d rows have a problem, want %d", n, len(bad))
		}
		a.awaitNone("id = 'small-22'") // after its burst, the account goes on at its plan's pace
		a.exec("UPDATE forebay_outbox SET message = $1, problem = NULL WHERE id = 'field'", good)
		a.awaitNone("id = 'field'")
	})
}

// TestRelayTakesAnyText: no text of a customer fails the application's transaction or blocks the
// outbox, whatever the encoding of its database is.
func TestRelayTakesAnyText(t *testing.T) {
	t.Parallel()
	for _, encoding := range []string{"UTF8", "LATIN1"} {
		t.Run(encoding, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				a := newApplication(t, outbox.Schema)
				a.pg.ExecSQL("CREATE DATABASE shop OWNER forebay TEMPLATE template0 LOCALE 'C' " +
					"ENCODING " + encoding)
				a.useDatabase(strings.Replace(a.pg.URL(), "/forebay?", "/shop?", 1), outbox.Schema)
				for _, fields := range []string{
					`"body":"Grüße","priority":"low"`,
					`"body":"\"\u20ac\\u\\","priority":"high"`,
					`"body":"half an emoji: \ud83d"`,
					`"body":"b","\u0000\u20ac":1`,
				} {
					a.exec("INSERT INTO forebay_outbox (message) VALUES ($1)", `{"channel":"archive",`+fields+`}`)
				}
				a.runRelay(a.node.URL)
				a.awaitNone("problem IS NULL")
				var bodies []string
				for _, row := range a.stored() {
					bodies = append(bodies, row.Body)
				}
				if want := []string{`"€\u\`, "Grüße"}; !slices.Equal(bodies, want) {
					t.Errorf("the appliance has %q, want %q", bodies, want)
				}
			})
		})
	}
}
