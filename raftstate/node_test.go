package raftstate

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	gocmp "github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"go.uber.org/goleak"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/raftstate/rejection"
	"forebay/raftstate/roster"
	"forebay/wal/compat"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// waitTimeout is how much virtual time a test waits for an expected event before it fails.
const waitTimeout = 30 * time.Second

// settingsWithPlans returns default settings with plans of the given names.
func settingsWithPlans(names ...string) Settings {
	s := newState().Settings
	s.CircuitBreaker = breaker.DefaultSettings()
	s.RateLimiting.Plans = map[string]account.Plan{}
	for _, n := range names {
		s.RateLimiting.Plans[n] = account.Plan{RequestsPerMinute: 100, Burst: 20, MaxConcurrent: 10}
	}
	return s
}

// testNode is a running Node and its captured log output.
type testNode struct {
	*Node
	*AccessControl
	*Members
	logs    *bytes.Buffer
	logMu   *sync.Mutex // guards logs while the node runs
	stop    func()
	address string // address of the node's cluster listener; set only by startNonMember
}

// hostOf returns a node's host in the simulated network of t.
func hostOf(t testing.TB, node uint16) sim.Host {
	return sim.NetworkOf(t).Host(fmt.Sprint("node", node))
}

// startNode opens and runs a node in dir, without waiting for it to become ready. The node is
// stopped when the test ends.
func startNode(t testing.TB, dir string, options ...func(*Config)) *testNode {
	t.Helper()
	tn := &testNode{logs: &bytes.Buffer{}, logMu: &sync.Mutex{}}
	cfg := Config{
		NodeID: 1, Dir: dir, Settings: settingsWithPlans("basic", "premium"),
		OnFatal: func(err error) { t.Errorf("fatal: %v", err) },
		Logger: slog.New(slog.NewTextHandler(lockedWriter{tn.logMu, tn.logs},
			&slog.HandlerOptions{Level: slog.LevelDebug - 4})),
	}
	for _, o := range options {
		o(&cfg)
	}
	if sim.NetworkOf(t) != nil {
		cfg.Network = hostOf(t, cfg.NodeID)
	}
	node, err := Open(cfg)
	if err != nil {
		t.Fatalf("open: %v", err)
	}
	tn.Node, tn.AccessControl, tn.Members = node, node.Access, node.Members
	ctx, cancel := context.WithCancel(context.Background())
	var runGoroutine sync.WaitGroup
	runGoroutine.Go(func() {
		if err := node.Run(ctx); err != nil {
			t.Errorf("run: %v", err)
		}
	})
	tn.stop = sync.OnceFunc(func() {
		cancel()
		runGoroutine.Wait()
		if err := node.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
	})
	t.Cleanup(tn.stop)
	return tn
}

func (node *testNode) waitUntilReady(t testing.TB) *testNode {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	if err := node.WaitReady(ctx); err != nil {
		t.Fatalf("wait until ready: %v\n%s", err, node.logOutput())
	}
	return node
}

// logOutput returns everything that the node has logged so far.
func (node *testNode) logOutput() string {
	node.logMu.Lock()
	defer node.logMu.Unlock()
	return node.logs.String()
}

type lockedWriter struct {
	mu *sync.Mutex
	b  *bytes.Buffer
}

func (w lockedWriter) Write(p []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.b.Write(p)
}

func (node *testNode) backupJSON(t testing.TB) string {
	t.Helper()
	var b bytes.Buffer
	if err := node.WriteBackup(&b); err != nil {
		t.Fatalf("write backup: %v", err)
	}
	return b.String()
}

// createAccountsWithKeys creates n accounts with one API key each, and returns the plaintext keys.
// Every second key is a test key.
func (node *testNode) createAccountsWithKeys(t testing.TB, n int) []string {
	t.Helper()
	var apiKeys []string
	for i := range n {
		id := fmt.Sprintf("acct-%d", i)
		if _, err := node.CreateAccount(t.Context(), accountToCreate{ID: id, Plan: "basic"}); err != nil {
			t.Fatalf("create %s: %v", id, err)
		}
		_, apiKey, err := node.CreateKey(t.Context(), account.Key{Account: id, Label: "first", IsTestKey: i%2 == 1})
		if err != nil {
			t.Fatalf("create key of %s: %v", id, err)
		}
		apiKeys = append(apiKeys, apiKey)
	}
	return apiKeys
}

func rejectionKindOf(err error) rejection.Kind {
	var rejection *rejection.Error
	if errors.As(err, &rejection) {
		return rejection.Kind
	}
	return ""
}

func TestNodeIsNotReadyBeforeRunIsCalled(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node, err := Open(Config{
			NodeID: 1, Dir: t.TempDir(), Settings: settingsWithPlans("basic"), OnFatal: func(error) {},
		})
		if err != nil {
			t.Fatal(err)
		}
		defer node.Close()
		if _, err := node.Access.Authenticate("fb_live_x", noAccountName); !errors.Is(err, ErrStateNotReady) {
			t.Errorf("authenticate: got %v, want ErrNotReady", err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
		defer cancel()
		if err := node.Access.DeleteAccount(ctx, account.DeleteAccount{ID: "a"}); !errors.Is(err, ErrStateNotReady) {
			t.Errorf("delete: got %v, want ErrNotReady", err)
		}
	})
}

func TestStatusOfStandaloneNode(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		var got roster.Status
		// Poll, because the status can briefly show a nonzero RaftLogLag even after the FSM has
		// applied every entry.
		eventually(t, "the node has applied its entire Raft log", func() bool {
			got = node.Status()
			return len(got.Members) == 1 && *got.Members[0].RaftLogLag == 0
		})
		want := roster.Status{Ready: true, Role: "leader", Term: got.Term, Leader: 1, AppliedIndex: got.AppliedIndex,
			StateSize:     roster.StateSize{Bytes: newState().ledger.TotalBytes()},
			FormatVersion: compat.Supported().Newest,
			Members: []roster.Member{{Node: 1, Address: "node-1", Role: "leader", Reachable: true,
				RaftLogLag:     new(uint64),
				FormatVersions: compat.Supported()}}}
		if diff := gocmp.Diff(want, got); diff != "" || got.Term == 0 || got.AppliedIndex == 0 {
			t.Errorf("status (-want +got):\n%s", diff)
		}
	})
}

func TestMetricsCountCommandsAndLeadership(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		reg := prometheus.NewPedanticRegistry()
		node := startNode(t, t.TempDir(), func(c *Config) { c.Registerer = reg }).waitUntilReady(t)
		node.createAccountsWithKeys(t, 2)
		want := `# HELP forebay_raft_commands_total Commands that this node has applied to the replicated state.
# TYPE forebay_raft_commands_total counter
forebay_raft_commands_total{kind="add_operator"} 0
forebay_raft_commands_total{kind="add_stop"} 0
forebay_raft_commands_total{kind="breaker_force"} 0
forebay_raft_commands_total{kind="change_endpoint"} 0
forebay_raft_commands_total{kind="create_key"} 2
forebay_raft_commands_total{kind="create_platform_key"} 0
forebay_raft_commands_total{kind="delete_account"} 0
forebay_raft_commands_total{kind="delete_expired"} 0
forebay_raft_commands_total{kind="delete_plan"} 0
forebay_raft_commands_total{kind="delete_platform"} 0
forebay_raft_commands_total{kind="breaker_report"} 0
forebay_raft_commands_total{kind="finalize_upgrade"} 0
forebay_raft_commands_total{kind="import_objects"} 0
forebay_raft_commands_total{kind="lease"} 0
forebay_raft_commands_total{kind="observe_endpoint"} 0
forebay_raft_commands_total{kind="put_plan"} 0
forebay_raft_commands_total{kind="put_provider_settings"} 0
forebay_raft_commands_total{kind="reencrypt_secrets"} 0
forebay_raft_commands_total{kind="release_messages"} 0
forebay_raft_commands_total{kind="remove_operator"} 0
forebay_raft_commands_total{kind="replace_secret"} 0
forebay_raft_commands_total{kind="report_conflicts"} 0
forebay_raft_commands_total{kind="resolve_conflicts"} 0
forebay_raft_commands_total{kind="revoke_key"} 0
forebay_raft_commands_total{kind="rotate_webhook_secret"} 0
forebay_raft_commands_total{kind="set_provider_health"} 0
forebay_raft_commands_total{kind="set_reply_url"} 0
forebay_raft_commands_total{kind="settings"} 1
forebay_raft_commands_total{kind="update_account"} 2
forebay_raft_commands_total{kind="update_platform"} 0
forebay_raft_commands_total{kind="claim_database"} 0
forebay_raft_commands_total{kind="record_key_usage"} 0
# HELP forebay_raft_leader 1 if this node is the Raft leader, otherwise 0.
# TYPE forebay_raft_leader gauge
forebay_raft_leader 1
`
		if err := testutil.GatherAndCompare(reg, strings.NewReader(want), "forebay_raft_commands_total",
			"forebay_raft_leader"); err != nil {
			t.Error(err)
		}
		if problems, err := testutil.GatherAndLint(reg); err != nil || len(problems) > 0 {
			t.Errorf("lint: %v, %v", problems, err)
		}
	})
}

func TestRaftCommandAfterCloseFails(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		node.stop()
		if err := node.DeleteAccount(t.Context(), account.DeleteAccount{ID: "a"}); !errors.Is(err, ErrClosed) {
			t.Errorf("got %v, want ErrClosed", err)
		}
		if err := node.Close(); err != nil {
			t.Errorf("second close: %v", err)
		}
	})
}
