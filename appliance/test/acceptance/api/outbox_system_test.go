//go:build system

package api

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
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

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/proxytest"
)

// newMultiProcessOutboxApp sets up a test application whose outbox table `forebay outbox` can poll.
// The command reads the database URL and the API key from files. The table is created from the
// output of `forebay outbox --print-schema`.
func newMultiProcessOutboxApp(t *testing.T) *multiProcessOutboxApp {
	schema, err := exec.Command(appliancetest.BinaryPath(t), "outbox", "--print-schema").Output()
	must(t, "print the schema", err)
	a := &multiProcessOutboxApp{
		OutboxApp: acceptance.NewOutboxApp(t, string(schema), acceptance.WithCapture), secretsDir: t.TempDir(),
	}
	a.writeSecret("database.url", a.DatabaseURL)
	a.writeSecret("api.key", a.APIKey)
	return a
}

// multiProcessOutboxApp is an OutboxApp whose pollers run as separate processes.
type multiProcessOutboxApp struct {
	*acceptance.OutboxApp
	secretsDir string // contains database.url and api.key
}

func (a *multiProcessOutboxApp) writeSecret(name, text string) {
	must(a.T, "write "+name, os.WriteFile(filepath.Join(a.secretsDir, name), []byte(text+"\n"), 0o600))
}

func (a *multiProcessOutboxApp) pollerCommand(url string) *exec.Cmd {
	cmd := exec.CommandContext(a.T.Context(), appliancetest.BinaryPath(a.T), "outbox",
		"--database-file", "database.url", "--key-file", "api.key", "--url", url)
	cmd.Dir = a.secretsDir
	return cmd
}

// startPoller starts a `forebay outbox` process that runs until the test ends.
func (a *multiProcessOutboxApp) startPoller(url string) *exec.Cmd {
	cmd := a.pollerCommand(url)
	cmd.Stderr = a.T.Output()
	must(a.T, "start a poller", cmd.Start())
	a.T.Cleanup(func() { cmd.Wait() })
	return cmd
}

// A message in the outbox table is sent if the transaction that inserted it commits, no matter how
// late the commit happens. The message is not sent if that transaction rolls back. The test uses
// the SQL statements from the manual.
func TestOutboxSendsOnlyCommittedRows(t *testing.T) {
	t.Parallel()
	a := newMultiProcessOutboxApp(t)
	page, err := os.ReadFile("../../../../packaging/doc/outbox.md")
	must(t, "read the manual", err)
	sqlBlocks := regexp.MustCompile("(?s)```sql\n(.*?)```").FindAllStringSubmatch(string(page), -1)
	orderSQL := func(orderNumber, txEndSQL string) string {
		return strings.NewReplacer("4711", orderNumber, "your order", orderNumber, "COMMIT;", txEndSQL).
			Replace(sqlBlocks[0][1])
	}
	a.Exec("CREATE TABLE orders (id int)")
	poller := a.startPoller(a.Node.URL)

	lateConn, err := a.Db.Acquire(t.Context())
	must(t, "connect", err)
	defer lateConn.Release()
	_, err = lateConn.Exec(t.Context(), orderSQL("1", ""))
	must(t, "begin an order", err)
	a.Exec(orderSQL("2", "ROLLBACK"))
	a.Exec(orderSQL("3", "COMMIT"))
	a.AwaitNoRows("true")
	_, err = lateConn.Exec(t.Context(), "COMMIT")
	must(t, "commit the first order", err)
	a.AwaitNoRows("true")

	a.Exec(`INSERT INTO forebay_outbox (message) VALUES
		('{"channel": "archive", "body": "low", "priority": "low"}'),
		('{"channel": "archive", "body": "first"}'),
		('{"channel": "archive", "body": "second"}'),
		('{"channel": "archive", "body": "high", "priority": "high"}')`)
	a.AwaitNoRows("true")
	for _, block := range sqlBlocks[2:] { // the second block needs a platform key
		a.Exec(block[1])
	}
	must(t, "stop the poller", poller.Process.Signal(syscall.SIGTERM))
	must(t, "wait for the poller", poller.Wait())
	var got []string
	for _, row := range a.StopAndReadMessages() {
		got = append(got, row.Body)
	}
	want := []string{"Thank you for 3.", "Thank you for 1.", "high", "first", "second", "low"}
	if !slices.Equal(got, want) {
		t.Errorf("the node has %q, want %q", got, want)
	}
}

// Three pollers share an outbox through PgBouncer. The test kills them during randomly chosen
// requests, either before or after the node has received the request. In the end, there must be
// exactly one message for each row, in the order of the rows.
func TestOutboxSendsExactlyOnceAndInOrderDespiteKills(t *testing.T) {
	t.Parallel()
	// The test kills each poller "kills" times. Each kill happens during one of the first
	// maxRequestsPerKill requests that the poller makes after starting.
	const pollers, kills, maxRequestsPerKill = 3, 4, 3
	// rowCount is large enough that rows remain until the last kill. A request holds at most 150
	// rows, and a poller deletes no rows for the request during which it is killed.
	const rowCount = 150 * (pollers*kills*(maxRequestsPerKill-1) + 1)
	seed := testenv.Seed(t)
	a := newMultiProcessOutboxApp(t)
	a.writeSecret("database.url", a.PG.StartPgbouncer()(a.DatabaseURL))
	a.InsertMessages("", "order-", rowCount)
	var replayed atomic.Bool
	proxy := a.NewProxy()
	proxy.ModifyResponse = func(r *http.Response) error {
		body, err := io.ReadAll(r.Body)
		if bytes.Contains(body, []byte(`"replayed":true`)) {
			replayed.Store(true)
		}
		r.Body = io.NopCloser(bytes.NewReader(body))
		return err
	}
	// runUntilKilled runs a `forebay outbox` poller process and kills it during its nth HTTP
	// request that contains rows of the outbox table. If forwardLastRequest is set, that request
	// still reaches the node after the kill, while the other pollers take over.
	runUntilKilled := func(n int32, forwardLastRequest bool) error {
		var requests atomic.Int32
		requestReached, killed := make(chan struct{}), make(chan struct{})
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.ContentLength == 0 || requests.Add(1) != n {
				proxy.ServeHTTP(w, r)
				return
			}
			body, _ := io.ReadAll(r.Body)
			close(requestReached)
			<-killed
			if forwardLastRequest {
				r = r.WithContext(t.Context())
				r.Body = io.NopCloser(bytes.NewReader(body))
				proxy.ServeHTTP(httptest.NewRecorder(), r)
			}
		}))
		defer server.Close()
		defer close(killed)
		cmd := a.pollerCommand(server.URL)
		if err := cmd.Start(); err != nil {
			return err
		}
		defer cmd.Wait()
		defer cmd.Process.Kill()
		select {
		case <-requestReached:
			return nil
		case <-time.After(2 * time.Minute):
			return fmt.Errorf("the poller made %d requests, want %d", requests.Load(), n)
		}
	}
	var wg sync.WaitGroup
	for i := range uint64(pollers) {
		wg.Go(func() {
			random := rand.New(rand.NewPCG(seed, i))
			for killIndex := range kills {
				if err := runUntilKilled(1+random.Int32N(maxRequestsPerKill), killIndex%2 == 1); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	wg.Wait()
	finalProxy := httptest.NewServer(proxy)
	t.Cleanup(finalProxy.Close)
	for range pollers {
		a.startPoller(finalProxy.URL)
	}
	a.AwaitNoRows("true")
	a.StopAndCheckMessageOrder("order-", rowCount)
	if !replayed.Load() {
		t.Error("control: no row was posted twice")
	}
}

// The outbox poller reads messages from an application's database table and posts them to Forebay
// in batches. Here it posts through nginx, which rejects large requests. The poller must mark a
// table row as rejected only if that row alone exceeds nginx's size limit. The other rows must
// arrive in order, even though nginx at first rejects the batches that contain them.
func TestOutboxSplitsBatchesThatProxyRejects(t *testing.T) {
	t.Parallel()
	a := newMultiProcessOutboxApp(t)
	address := freeport.Address(t)
	nginxConfig := fmt.Sprintf("server { listen %s; client_max_body_size 4k; location / { proxy_pass %s; } }",
		address, a.Node.URL)
	proxyURL := proxytest.StartNginx(t, address, nginxConfig)
	a.InsertMessages("", "order-", 400)
	oversizedRows := []struct{ predecessor, bodyBytes int }{{0, 5000}, {70, 100_000}, {71, 5000}, {200, 2_000_000}}
	for _, row := range oversizedRows {
		a.Exec(`INSERT INTO forebay_outbox (id, message, created_at) SELECT $1,
			json_build_object('channel', 'archive', 'body', repeat('x', $2)),
			coalesce((SELECT created_at FROM forebay_outbox WHERE id = $3), 'epoch')`,
			fmt.Sprint("large-", row.predecessor), row.bodyBytes, fmt.Sprint("order-", row.predecessor))
	}
	a.startPoller(proxyURL)
	a.AwaitNoRows("problem IS NULL")
	for _, row := range oversizedRows {
		if text := a.ReadProblemColumn(fmt.Sprint("large-", row.predecessor)); !strings.Contains(text, "A proxy") {
			t.Errorf("a row of %d bytes has the problem %q", row.bodyBytes, text)
		}
	}
	a.StopAndCheckMessageOrder("order-", 400)
}

// The poller must keep running while the database temporarily rejects connections. With
// sslmode=prefer, the connection error also says that the server refused TLS, which must not make
// the poller exit.
func TestOutboxKeepsRunningWhileNonTLSDatabaseRejectsConnections(t *testing.T) {
	t.Parallel()
	a := &acceptance.OutboxApp{T: t, PG: pgtest.StartPostgres(t, pgtest.WithTCP()), APIKey: "unused"}
	a.PG.ExecSQL("ALTER ROLE forebay CONNECTION LIMIT 0")
	tcpURL := a.PG.TCPURL(a.PG.Password())
	a.DatabaseURL = strings.Replace(tcpURL, "sslmode=disable", "sslmode=require", 1)
	if err := a.RunPollerFor(time.Minute, "http://127.0.0.1:1"); !strings.Contains(fmt.Sprint(err), "refused TLS") {
		t.Errorf("with sslmode=require: got the error %v", err)
	}
	a.DatabaseURL = strings.Replace(tcpURL, "sslmode=disable", "sslmode=prefer", 1)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var dialCount atomic.Int32
	a.Dial = func(dialCtx context.Context, network, address string) (net.Conn, error) {
		if dialCount.Add(1) > 2 { // the first poll dials twice: with and without TLS
			cancel()
		}
		return new(net.Dialer).DialContext(dialCtx, network, address)
	}
	poller := a.NewPoller("http://127.0.0.1:1")
	defer poller.Close()
	must(t, "run the poller with sslmode=prefer", poller.Run(ctx))
}

// An error that retrying cannot fix makes the poller exit with an explanation, and leaves the
// outbox rows untouched.
func TestOutboxExitsOnConfigurationError(t *testing.T) {
	t.Parallel()
	a := newMultiProcessOutboxApp(t)
	a.InsertMessages("", "order-", 1)
	readOnlyKey, err := a.Node.Admin.CreateKey(t.Context(), "acme", cluster.CreateKeyRequest{Scope: "read"})
	must(t, "create a key", err)
	pgbouncerURL := a.PG.StartPgbouncer()(a.PG.URL())
	for _, c := range []struct{ databaseURL, key, want string }{
		{a.PG.URL(), readOnlyKey.Secret, "not allowed to send"},
		{a.PG.URL(), "fb_live_secret", "the API key is unknown"},
		{a.PG.NewDatabase(), a.Node.APIKey, "--print-schema"},
		{"postgres://shop:secret@db:port/shop", a.Node.APIKey, "database URL cannot be parsed"},
		{a.PG.URL() + "&no_such_setting=1", a.Node.APIKey, "correct the database URL"},
		{pgbouncerURL + "&no_such_setting=1", a.Node.APIKey, "correct the database URL"},
		{strings.Replace(pgbouncerURL, "//forebay@", "//nobody:secret@", 1), a.Node.APIKey, "correct the database URL"},
		{strings.Replace(pgbouncerURL, "/forebay?", "/typo?", 1), a.Node.APIKey, "correct the database URL"},
	} {
		a.writeSecret("database.url", c.databaseURL)
		a.writeSecret("api.key", c.key)
		cmd := a.pollerCommand(a.Node.URL)
		output, _ := cmd.CombinedOutput()
		leaksSecret := bytes.Contains(output, []byte("secret"))
		if cmd.ProcessState.ExitCode() != 1 || !bytes.Contains(output, []byte(c.want)) || leaksSecret {
			t.Errorf("%v: %s\nwant exit status 1 and %q", cmd.ProcessState, output, c.want)
		}
	}
	if n := a.CountRows("forebay_outbox WHERE problem IS NULL"); n != 1 {
		t.Errorf("%d rows are pending, want 1", n)
	}
}
