package acceptance

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/group"
	"forebay/appliance/relay"
	"forebay/httpapi/problem"
	"forebay/sink/sinktest"
)

// application has a database of its own with an outbox, and an appliance to which relays post.
type application struct {
	t     *testing.T
	node  *appliancetest.Node
	pg    *sinktest.Postgres
	db    *pgxpool.Pool
	files string // the directory with database.url and api.key
}

func newApplication(t *testing.T, options ...appliancetest.Option) *application {
	a := &application{t: t, pg: sinktest.StartPostgres(t), files: t.TempDir()}
	a.node = appliancetest.Start(t, options...)
	var err error
	a.db, err = pgxpool.New(t.Context(), a.pg.URL())
	must(t, "connect", err)
	t.Cleanup(a.db.Close)
	schema, err := exec.Command(appliancetest.Binary(t), "relay", "--print-schema").Output()
	must(t, "print the schema", err)
	a.exec(string(schema))
	a.write("database.url", a.pg.URL())
	a.write("api.key", a.node.Key)
	return a
}

func (a *application) write(name, text string) {
	must(a.t, "write "+name, os.WriteFile(filepath.Join(a.files, name), []byte(text+"\n"), 0o600))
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
			jsonb_build_object('channel', 'store', 'body', 'b', 'client_ref', $2::text || n)
		FROM generate_series(1, $3::int) n`, account, prefix, n)
}

func (a *application) awaitNone(condition string) {
	a.t.Helper()
	appliancetest.Eventually(a.t, 2*time.Minute, "no row has "+condition, func() bool {
		return a.count("forebay_outbox WHERE "+condition) == 0
	})
}

func (a *application) relay(url string) *exec.Cmd {
	cmd := exec.CommandContext(a.t.Context(), appliancetest.Binary(a.t), "relay",
		"--database-file", "database.url", "--key-file", "api.key", "--url", url)
	cmd.Dir = a.files
	return cmd
}

// startRelay starts one that runs until the test ends.
func (a *application) startRelay(url string) *exec.Cmd {
	cmd := a.relay(url)
	cmd.Stderr = a.t.Output()
	must(a.t, "start a relay", cmd.Start())
	a.t.Cleanup(func() { cmd.Wait() })
	return cmd
}

// stored stops the appliance, and returns its messages in the order of acceptance.
func (a *application) stored() []appliancetest.Row {
	appliancetest.AwaitDrained(a.t, a.node.Admin)
	must(a.t, "stop", a.node.Stop())
	rows := appliancetest.EmbeddedRows(a.t, a.node.Dir())
	slices.SortFunc(rows, func(x, y appliancetest.Row) int { return int(x.Seq) - int(y.Seq) })
	return rows
}

// proxy passes requests on to the appliance.
func (a *application) proxy() *httputil.ReverseProxy {
	target, err := url.Parse(a.node.URL)
	must(a.t, "read the URL", err)
	proxy := httputil.NewSingleHostReverseProxy(target)
	proxy.Transport = a.node.Client.Transport
	proxy.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, _ error) {
		w.WriteHeader(http.StatusBadGateway)
	}
	return proxy
}

// TestRelayFollowsTheTransaction: a message is sent if its order commits, however late, and not if
// it rolls back. The statements are those of the manual.
func TestRelayFollowsTheTransaction(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	page, err := os.ReadFile("../../packaging/doc/outbox.md")
	must(t, "read the manual", err)
	blocks := regexp.MustCompile("(?s)```sql\n(.*?)```").FindAllStringSubmatch(string(page), -1)
	order := func(number, end string) string {
		return strings.NewReplacer("4711", number, "your order", number, "COMMIT;", end).
			Replace(blocks[0][1])
	}
	a.exec("CREATE TABLE orders (id int)")
	relay := a.startRelay(a.node.URL)

	late, err := a.db.Acquire(t.Context())
	must(t, "connect", err)
	defer late.Release()
	_, err = late.Exec(t.Context(), order("1", ""))
	must(t, "begin an order", err)
	a.exec(order("2", "ROLLBACK"))
	a.exec(order("3", "COMMIT"))
	a.awaitNone("true")
	_, err = late.Exec(t.Context(), "COMMIT")
	must(t, "commit the first order", err)
	a.awaitNone("true")

	a.exec(`INSERT INTO forebay_outbox (message) VALUES
		('{"channel": "store", "body": "low", "priority": "low"}'),
		('{"channel": "store", "body": "first"}'),
		('{"channel": "store", "body": "second"}'),
		('{"channel": "store", "body": "high", "priority": "high"}')`)
	a.awaitNone("true")
	for _, block := range blocks[1:] {
		a.exec(block[1])
	}
	must(t, "stop the relay", relay.Process.Signal(syscall.SIGTERM))
	must(t, "the relay's exit", relay.Wait())
	var got []string
	for _, row := range a.stored() {
		got = append(got, row.Body)
	}
	want := []string{"Thank you for 3.", "Thank you for 1.", "high", "first", "second", "low"}
	if !slices.Equal(got, want) {
		t.Errorf("the appliance has %q, want %q", got, want)
	}
}

// TestRelayKilled: three relays share an outbox, and are killed at random requests, before or after
// the appliance has them. The ledger is the table of orders: each has exactly one message.
func TestRelayKilled(t *testing.T) {
	t.Parallel()
	const relays, kills, orders = 3, 4, 100 // kills and orders are for each relay
	seed := seedOf(t)
	a := newApplication(t)
	a.exec("CREATE TABLE orders AS SELECT id FROM forebay_outbox")
	var replayed atomic.Int32
	proxy := a.proxy()
	proxy.ModifyResponse = func(r *http.Response) error {
		if r.Header.Get("Idempotent-Replayed") != "" {
			replayed.Add(1)
		}
		return nil
	}
	// live runs a relay, and kills it at its nth request.
	live := func(n int32, passedOn bool) error {
		var requests atomic.Int32
		reached, dead := make(chan struct{}), make(chan struct{})
		door := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if requests.Add(1) != n {
				proxy.ServeHTTP(w, r)
				return
			}
			if passedOn {
				proxy.ServeHTTP(httptest.NewRecorder(), r)
			}
			close(reached)
			<-dead
		}))
		defer door.Close()
		defer close(dead)
		cmd := a.relay(door.URL)
		if err := cmd.Start(); err != nil {
			return err
		}
		defer cmd.Wait()
		defer cmd.Process.Kill()
		for patience := time.After(2 * time.Minute); ; {
			// Orders go on coming, since the other relays may take them all.
			_, err := a.db.Exec(t.Context(), `WITH placed AS (INSERT INTO orders
					SELECT gen_random_uuid() FROM generate_series(1, $1::int) RETURNING id)
				INSERT INTO forebay_outbox (id, message) SELECT id,
					json_build_object('channel', 'store', 'body', 'b', 'client_ref', id)
				FROM placed`, orders/kills)
			if err != nil {
				return err
			}
			select {
			case <-reached:
				return nil
			case <-patience:
				return fmt.Errorf("a relay has made %d requests of %d", requests.Load(), n)
			case <-time.After(500 * time.Millisecond):
			}
		}
	}
	var all sync.WaitGroup
	for i := range uint64(relays) {
		all.Go(func() {
			random := rand.New(rand.NewPCG(seed, i))
			for kill := range kills {
				if err := live(1+random.Int32N(orders/kills), kill%2 == 0); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	all.Wait()
	last := httptest.NewServer(proxy)
	t.Cleanup(last.Close)
	for range relays {
		a.startRelay(last.URL)
	}
	a.awaitNone("true")

	var refs []string
	for _, row := range a.stored() {
		refs = append(refs, row.Ref)
	}
	placed := a.count("orders")
	a.exec("DELETE FROM orders WHERE id = ANY($1)", refs)
	if lost := a.count("orders"); lost > 0 || len(refs) != placed {
		t.Errorf("%d orders have %d messages, and %d have none", placed, len(refs), lost)
	}
	if replayed.Load() == 0 {
		t.Error("no row was posted twice: nothing is proved")
	}
}

// TestRelayWaitsOutsideATransaction: while the appliance is busy, or something else answers in its
// place, the rows stay as they are, and no transaction lasts from one request to the next.
func TestRelayWaitsOutsideATransaction(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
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
	door := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		answers[min(int(requests.Add(1)), len(answers))-1](w)
	}))
	t.Cleanup(door.Close)
	a.insert("", "order-", 3)
	refused := a.startRelay(door.URL)
	appliancetest.Eventually(t, time.Minute, "each answer was given", func() bool {
		return int(requests.Load()) >= len(answers)
	})
	// The last answer has asked for a minute, and the server would end a transaction after 30 s.
	appliancetest.Eventually(t, 20*time.Second, "the relay is in no transaction", func() bool {
		const relays = "pg_stat_activity WHERE application_name = 'forebay relay'"
		return a.count(relays) > 0 && a.count(relays+" AND xact_start IS NOT NULL") == 0
	})
	if n := a.count("forebay_outbox WHERE problem IS NULL"); n != 3 {
		t.Errorf("%d rows wait, want 3", n)
	}
	must(t, "kill the relay", refused.Process.Kill())

	a.pg.Stop(sinktest.Fast)
	a.startRelay(a.node.URL)
	a.pg.Start()
	a.db.Reset()
	a.awaitNone("true")
	if n := len(a.stored()); n != 3 || int(requests.Load()) != len(answers) {
		t.Errorf("%d messages and %d refusals, want 3 and %d", n, requests.Load(), len(answers))
	}
}

// TestRelayGoesOnPastTrouble: neither a row that will never be taken nor an account at its limit
// holds up the rows behind it.
func TestRelayGoesOnPastTrouble(t *testing.T) {
	t.Parallel()
	a := newApplication(t, func(c *config.Config) { c.HTTP.MaxBodyBytes = 64 << 10 })
	appliancetest.Account(t, a.node.Admin, "a-small", "basic")
	key, err := a.node.Admin.CreateKey(t.Context(), "", group.CreateKey{Platform: true})
	must(t, "make a platform key", err)
	a.write("api.key", key.Secret)
	const good = `{"channel":"store","body":"b"}`
	a.node.Submit(`{"channel":"store","body":"another"}`, "Idempotency-Key", "used")
	large := `{"channel":"store","body":"` + strings.Repeat("x", 4<<20) + `"}`
	bad := []struct{ id, account, message, problem string }{
		{"field", "acme", `{"channel":"store","bdoy":"b"}`, "bdoy is not known"},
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
	a.startRelay(a.node.URL)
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
}

// TestRelayTakesAnyText: no text of a customer fails the application's transaction or blocks the
// outbox, whatever the encoding of its database is.
func TestRelayTakesAnyText(t *testing.T) {
	t.Parallel()
	for _, encoding := range []string{"UTF8", "LATIN1"} {
		a := newApplication(t)
		a.pg.ExecSQL("CREATE DATABASE shop OWNER forebay TEMPLATE template0 LOCALE 'C' " +
			"ENCODING " + encoding)
		shop := strings.Replace(a.pg.URL(), "/forebay?", "/shop?", 1)
		a.write("database.url", shop)
		db, err := pgxpool.New(t.Context(), shop+"&client_encoding=UTF8")
		must(t, "connect", err)
		defer db.Close()
		a.db = db
		a.exec(relay.Schema)
		for _, fields := range []string{
			`"body":"Grüße","priority":"low"`,
			`"body":"\"\u20ac\\u\\","priority":"high"`,
			`"body":"half an emoji: \ud83d"`,
			`"body":"b","\u0000\u20ac":1`,
		} {
			a.exec("INSERT INTO forebay_outbox (message) VALUES ($1)", `{"channel":"store",`+fields+`}`)
		}
		a.startRelay(a.node.URL)
		a.awaitNone("problem IS NULL")
		var bodies []string
		for _, row := range a.stored() {
			bodies = append(bodies, row.Body)
		}
		if want := []string{`"€\u\`, "Grüße"}; !slices.Equal(bodies, want) {
			t.Errorf("%s: the appliance has %q, want %q", encoding, bodies, want)
		}
	}
}

// TestRelaySaysWhatToCorrect: a mistake that no waiting mends ends the relay, and costs no row.
func TestRelaySaysWhatToCorrect(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	a.insert("", "order-", 1)
	reader, err := a.node.Admin.CreateKey(t.Context(), "acme", group.CreateKey{Rights: "read"})
	must(t, "make a key", err)
	for _, c := range []struct{ database, key, want string }{
		{a.pg.URL(), reader.Secret, "may not send"},
		{a.pg.URL(), "fb_live_secret", "does not know the API key"},
		{a.pg.NewDatabase(), a.node.Key, "--print-schema"},
		{"postgres://shop:secret@db:port/shop", a.node.Key, "cannot be read"},
	} {
		a.write("database.url", c.database)
		a.write("api.key", c.key)
		cmd := a.relay(a.node.URL)
		said, _ := cmd.CombinedOutput()
		secret := bytes.Contains(said, []byte("secret"))
		if cmd.ProcessState.ExitCode() != 1 || !bytes.Contains(said, []byte(c.want)) || secret {
			t.Errorf("%v: %s\nwant exit status 1 and %q", cmd.ProcessState, said, c.want)
		}
	}
	if n := a.count("forebay_outbox WHERE problem IS NULL"); n != 1 {
		t.Errorf("%d rows wait, want 1", n)
	}
}
