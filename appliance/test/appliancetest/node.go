// Package appliancetest sets up test environments: real nodes, in the test process or in separate
// processes, with accounts, API keys and injected faults.
//
// The files, by topic:
//
//	nodes and clusters     node.go, process.go, cluster.go, configfile.go
//	API clients            client.go, admin.go, erasure.go
//	checking results       ledger.go, acceptancelog.go, rows.go, webhooks.go, eventually.go
//	fault injection        disk.go, stall.go, clock.go, network.go, proxy.go
//	memory limits          memory.go, cgroup.go
//	tenant isolation       neighbors.go, noisyclient.go
package appliancetest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink/anomaly/anomalytest"
	"forebay/sink/store/postgres"
	"forebay/wal/message"
)

// Node is a Forebay node that runs in the test process.
type Node struct {
	*appliance.Appliance
	URL            string // base URL of the public API
	OpsURL         string
	APIKey         string // API key of the account "acme"
	Admin          Admin
	Client         *http.Client
	AnomalyWatcher *anomalytest.LogWatcher // fails the test on any anomaly that the test does not expect

	tb     testing.TB
	config config.Config
	cancel context.CancelFunc
	runErr chan error
	logs   *bytes.Buffer
}

// Option changes the configuration of a node before it starts.
type Option func(*config.Config)

// WithPostgres makes the node use the database at url.
func WithPostgres(url string) Option {
	return func(c *config.Config) { c.Database.URL = message.Secret(url) }
}

// WithEmbeddedStore makes the node use its embedded store. That is the default for Start.
func WithEmbeddedStore(c *config.Config) { c.Database.URL = "" }

// defaultsToPostgres reports whether a single node gets a PostgreSQL server if its test chooses no
// store. `make soak` sets the variable, to repeat the acceptance tests on the other store.
func defaultsToPostgres() bool { return os.Getenv("FOREBAYTEST_DEFAULT_POSTGRES") != "" }

// startDefaultPostgres starts a server for a node whose test chooses no store, and returns its URL.
func startDefaultPostgres(tb testing.TB) string {
	tb.Helper()
	// Without fsync, the node would raise an alert and report that it is degraded.
	return pgtest.StartPostgres(tb, pgtest.WithFsync()).URL()
}

// DefaultConfig returns the base configuration of test nodes: the defaults, with loopback ports
// that the kernel chooses and with limits that are small enough for a test.
func DefaultConfig(dir string) config.Config {
	c, _, err := config.LoadDev(dir, nil)
	if err != nil {
		panic(err) // cannot happen, because the default configuration is valid
	}
	c.HTTP.Listen, c.HTTP.OpsListen = "127.0.0.1:0", "127.0.0.1:0"
	c.HTTP.AdminSocket = filepath.Join(dir, "a.sock")
	c.HTTP.ShutdownDelay = 0
	c.Buffer.MinFreeDiskBytes = 256 << 20
	c.Database.MinPoolSize, c.Database.MaxPoolSize = 1, 8
	// Undo the --dev defaults, so that the log and the channels behave as in production.
	c.Log.Level, c.HTTP.PublicURL = "info", ""
	c.Channels.CaptureOnly, c.Channels.Webhook.AllowHTTP, c.Channels.Webhook.AllowCIDRs = false, false, nil
	return c
}

// Start starts a node in a new directory, waits until it is ready, and creates the account "acme"
// with an API key. The node is stopped when the test ends.
//
// Unless an option is WithPostgres or WithEmbeddedStore, the test must pass on either store.
func Start(tb testing.TB, options ...Option) *Node {
	tb.Helper()
	c := DefaultConfig(tb.TempDir())
	const notChosen = "not chosen" // the empty URL would choose the embedded store
	c.Database.URL = notChosen
	for _, o := range options {
		o(&c)
	}
	if c.Database.URL == notChosen {
		WithEmbeddedStore(&c)
		if defaultsToPostgres() {
			WithPostgres(startDefaultPostgres(tb))(&c)
		}
	}
	return StartWithConfig(tb, c)
}

// StartWithConfig starts a node with exactly the configuration c. If an earlier node has used the
// data directory, the account "acme" is kept and gets an additional API key.
func StartWithConfig(tb testing.TB, c config.Config) *Node {
	tb.Helper()
	n := StartWithoutAwaitingReady(tb, c)
	n.waitReady()
	n.APIKey = n.ensureDefaultAccount()
	return n
}

// StartWithoutAwaitingReady starts a node without waiting until it is ready.
func StartWithoutAwaitingReady(tb testing.TB, c config.Config) *Node {
	tb.Helper()
	return launchWithOptions(tb, appliance.Options{Config: c})
}

func launchWithOptions(tb testing.TB, o appliance.Options) *Node {
	tb.Helper()
	n := &Node{tb: tb, config: o.Config, runErr: make(chan error, 1), logs: new(bytes.Buffer)}
	o.Version = "test"
	// The nodes of a cluster get different seeds, or they would all retry at the same moments.
	o.Seed = testenv.Seed(tb) + uint64(o.Config.NodeID)
	if o.AlertResolveDelay == 0 {
		o.AlertResolveDelay = time.Second
	}
	if o.Logger == nil {
		o.Logger = slog.New(slog.NewTextHandler(tb.Output(), &slog.HandlerOptions{Level: slog.LevelWarn}))
	}
	if network := sim.NetworkOf(tb); network != nil {
		o.Network = network.Host(HostName(o.Config.NodeID))
		// A goroutine that waits for inotify events would keep the virtual clock from advancing.
		o.DisableFileWatch = true
	}
	n.AnomalyWatcher = anomalytest.NewLogWatcher(tb)
	o.Logger = slog.New(slog.NewMultiHandler(o.Logger.Handler(), n.AnomalyWatcher.Handler()))
	err := o.Config.ReadSecrets(config.ValueSources{})
	if err == nil {
		n.Appliance, err = appliance.New(o)
	}
	if err != nil {
		tb.Fatalf("start node: %v", err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	n.cancel = cancel
	go func() { n.runErr <- n.Run(ctx) }()
	n.URL, n.OpsURL = "http://"+n.Addr().String(), "http://"+n.OpsAddr().String()
	n.Admin = NewAdmin(o.Config.AdminSocket())
	n.Admin.Dial = sim.Dialer(tb)
	n.Client = &http.Client{Transport: &http.Transport{
		DialContext: sim.Dialer(tb), MaxIdleConnsPerHost: 1000, DisableCompression: true,
		IdleConnTimeout: time.Minute, // below http.idle_timeout, which would race with a request
	}}
	tb.Cleanup(func() { n.Stop() })
	return n
}

// HostName returns the name of a node's host in a simulated network.
func HostName(node uint16) string { return fmt.Sprint("node", node) }

// Target returns what a client needs to send requests to the node's public API.
func (n *Node) Target() APITarget { return APITarget{n.URL, n.APIKey, n.Client} }

// StartupConfig returns the configuration that the node was started with.
func (n *Node) StartupConfig() config.Config { return n.config }

// DataDir returns the node's data directory.
func (n *Node) DataDir() string { return n.config.DataDir }

// waitReady waits until /readyz returns 200, and then for the store; see hasTriedStore.
func (n *Node) waitReady() {
	n.tb.Helper()
	Eventually(n.tb, time.Minute, "the node is ready", func() bool {
		r, err := n.Client.Get(n.URL + "/readyz")
		if err != nil {
			return false
		}
		defer r.Body.Close()
		io.Copy(io.Discard, r.Body)
		return r.StatusCode == http.StatusOK
	})
	Eventually(n.tb, time.Minute, "the node has tried to connect to its store", func() bool {
		return hasTriedStore(n.tb, n.Admin)
	})
}

// hasTriedStore reports whether the store's first attempt to connect has succeeded or failed. A
// node reports that it is ready before then, but rejects requests that need the store.
//
// A node without a leader may be unable to make that attempt, so it counts as having tried.
func hasTriedStore(tb testing.TB, c Admin) bool {
	s, err := c.Status(tb.Context())
	isConnecting := s.Store.WaitingForCluster || s.Store.DownReason == postgres.NotConnectedDetail
	return err == nil && (!isConnecting || s.Raft.Leader == 0)
}

// WaitForStore waits until the node's store is up, for example after an outage. A node that a test
// has just started has already tried to connect.
func (n *Node) WaitForStore() {
	n.tb.Helper()
	waitForStore(n.tb, n.Admin)
}

func waitForStore(tb testing.TB, c Admin) {
	tb.Helper()
	Eventually(tb, time.Minute, "the store is up", func() bool {
		s, err := c.Status(tb.Context())
		return err == nil && s.Store.Up
	})
}

func (n *Node) ensureDefaultAccount() string {
	n.tb.Helper()
	return EnsureAccount(n.tb, n.Admin, "acme", "development")
}

// EnsureAccount creates an account if it does not exist, and returns a new API key for it. It
// retries, because a leader change on a busy machine can leave a Raft command without a response.
func EnsureAccount(tb testing.TB, c Admin, id, plan string) (key string) {
	tb.Helper()
	ctx := context.Background()
	var lastErr error
	defer func() {
		if key == "" {
			tb.Logf("create account %s: %v", id, lastErr)
		}
	}()
	Eventually(tb, time.Minute, "the account "+id+" has a key", func() bool {
		if _, lastErr = c.CreateAccount(ctx, cluster.CreateAccountRequest{ID: id, Plan: plan}); lastErr != nil {
			if _, err := c.Account(ctx, id); err != nil {
				return false
			}
		}
		var k cluster.CreateKeyResponse
		k, lastErr = c.CreateKey(ctx, id, cluster.CreateKeyRequest{Label: "test"})
		key = k.Secret
		return lastErr == nil
	})
	return key
}

// Stop stops the node gracefully and returns the error from Run. It may be called more than once.
func (n *Node) Stop() error {
	n.cancel()
	err := <-n.runErr
	n.runErr <- err
	n.Client.CloseIdleConnections()
	n.Admin.Close()
	if closeErr := n.Close(); err == nil {
		err = closeErr
	}
	return err
}

// Kill simulates kill -9 of a node in a simulation. Goroutines cannot be killed, so Kill copies the
// data directory while all goroutines are blocked. It then cuts the node off from the network,
// stops the node, and restores the copied directory. Unlike a real kill, Kill therefore never
// interrupts a write. Stopping the node may take virtual time, during which the node looks like a
// machine that has lost power.
func (n *Node) Kill() {
	n.tb.Helper()
	network, host := sim.NetworkOf(n.tb), HostName(n.config.NodeID)
	snapshot := filepath.Join(n.tb.TempDir(), "snapshot")
	synctest.Wait()
	CopyDir(n.tb, n.DataDir(), snapshot)
	network.Isolate(host)
	network.Partition(host, sim.ClientHost)
	network.ResetConnections(host)
	// Ignore the error: this simulates a killed process, which could not report an error.
	_ = n.Stop()
	network.ResetConnections(host)
	network.Rejoin(host)
	// Keep the data directory itself and replace only its contents. If the directory's inode
	// changed, the node would assume that the directory had been copied from elsewhere.
	moveDirEntries(n.tb, n.DataDir(), n.tb.TempDir())
	moveDirEntries(n.tb, snapshot, n.DataDir())
}

func moveDirEntries(tb testing.TB, from, to string) {
	tb.Helper()
	entries, err := os.ReadDir(from)
	for _, e := range entries {
		err = errors.Join(err, os.Rename(filepath.Join(from, e.Name()), filepath.Join(to, e.Name())))
	}
	if err != nil {
		tb.Fatalf("move the contents of %s: %v", from, err)
	}
}

// CopyDir copies a directory to a path that does not exist yet. Sparse files stay sparse.
func CopyDir(tb testing.TB, from, to string) {
	tb.Helper()
	if out, err := exec.Command("cp", "-a", "--sparse=always", from, to).CombinedOutput(); err != nil {
		tb.Fatalf("copy %s: %v: %s", from, err, out)
	}
}

// Restart stops the node and starts a new node with the same configuration and data directory.
func (n *Node) Restart() *Node {
	n.tb.Helper()
	if err := n.Stop(); err != nil {
		n.tb.Fatalf("stop node: %v", err)
	}
	return StartWithConfig(n.tb, n.config)
}
