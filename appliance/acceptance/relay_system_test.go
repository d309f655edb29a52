//go:build system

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

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/testenv"
)

// newCommandApplication prepares an application for `forebay relay`, which reads the database's
// URL and the key from files. The outbox is made from the schema that the command prints.
func newCommandApplication(t *testing.T) *commandApplication {
	schema, err := exec.Command(appliancetest.Binary(t), "outbox", "--print-schema").Output()
	must(t, "print the schema", err)
	a := &commandApplication{application: newApplication(t, string(schema)), files: t.TempDir()}
	a.write("database.url", a.databaseURL)
	a.write("api.key", a.key)
	return a
}

// commandApplication is an application whose relays are processes.
type commandApplication struct {
	*application
	files string // the directory with database.url and api.key
}

func (a *commandApplication) write(name, text string) {
	must(a.t, "write "+name, os.WriteFile(filepath.Join(a.files, name), []byte(text+"\n"), 0o600))
}

func (a *commandApplication) relay(url string) *exec.Cmd {
	cmd := exec.CommandContext(a.t.Context(), appliancetest.Binary(a.t), "outbox",
		"--database-file", "database.url", "--key-file", "api.key", "--url", url)
	cmd.Dir = a.files
	return cmd
}

// startRelay starts one that runs until the test ends.
func (a *commandApplication) startRelay(url string) *exec.Cmd {
	cmd := a.relay(url)
	cmd.Stderr = a.t.Output()
	must(a.t, "start a relay", cmd.Start())
	a.t.Cleanup(func() { cmd.Wait() })
	return cmd
}

// proxy passes requests on to the appliance.
func (a *commandApplication) proxy() *httputil.ReverseProxy {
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
	a := newCommandApplication(t)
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
		('{"channel": "archive", "body": "low", "priority": "low"}'),
		('{"channel": "archive", "body": "first"}'),
		('{"channel": "archive", "body": "second"}'),
		('{"channel": "archive", "body": "high", "priority": "high"}')`)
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
	seed := testenv.Seed(t)
	a := newCommandApplication(t)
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
					json_build_object('channel', 'archive', 'body', 'b', 'client_ref', id)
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
		refs = append(refs, row.ClientRef)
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

// TestRelaySaysWhatToCorrect: a mistake that no waiting mends ends the relay, and costs no row.
func TestRelaySaysWhatToCorrect(t *testing.T) {
	t.Parallel()
	a := newCommandApplication(t)
	a.insert("", "order-", 1)
	reader, err := a.node.Admin.CreateKey(t.Context(), "acme", cluster.CreateKeyRequest{Scope: "read"})
	must(t, "make a key", err)
	for _, c := range []struct{ database, key, want string }{
		{a.pg.URL(), reader.Secret, "may not send"},
		{a.pg.URL(), "fb_live_secret", "does not know the API key"},
		{a.pg.NewDatabase(), a.node.APIKey, "--print-schema"},
		{"postgres://shop:secret@db:port/shop", a.node.APIKey, "cannot be read"},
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
