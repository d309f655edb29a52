package acceptance

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/wal/compat"
)

// AwaitRaftCatchUp returns once the node n has applied all Raft commands committed so far. Without
// this helper, n may not yet have applied a change that was made on another node. That other node
// waits at most half a second for its peers to apply the change.
//
// The helper makes n submit a command that has no effect. A node always waits until it has applied
// its own command, and by then it has applied all earlier commands too.
func AwaitRaftCatchUp(t *testing.T, n *appliancetest.Node) {
	t.Helper()
	_, err := n.Admin.ForceBreaker(t.Context(), "email", "auto")
	must(t, "catch up", err)
}

// RunOnVirtualTime runs a test on virtual time, in parallel with other tests.
func RunOnVirtualTime(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	t.Parallel()
	sim.Run(t, test)
}

// StartNodes starts a cluster of n nodes. If the options choose the embedded store, it starts a
// single node, to which all n node IDs refer.
func StartNodes(t *testing.T, n int, options ...appliancetest.Option) *appliancetest.Cluster {
	t.Helper()
	cfg := appliancetest.DefaultConfig(t.TempDir())
	for _, o := range options {
		o(&cfg)
	}
	if !cfg.UsesEmbeddedStore() {
		return appliancetest.StartCluster(t, n, options...)
	}
	c := appliancetest.StartCluster(t, 1, append(options, appliancetest.WithEmbeddedStore)...)
	for id := range uint16(n) {
		c.Nodes[id+1] = c.Nodes[1]
	}
	return c
}

// DriftedConfigKeys compares the node's configuration files with the configuration that is in
// effect. It returns the keys whose values differ, or nil if there are none.
func DriftedConfigKeys(t *testing.T, n *appliancetest.Node) []string {
	t.Helper()
	s, err := n.Admin.Status(t.Context())
	must(t, "get the status", err)
	if len(s.Config.KeysDifferingFromFiles) == 0 {
		return nil
	}
	return s.Config.KeysDifferingFromFiles
}

// AwaitProblem repeats an admin API request until it fails with the given code and a detail that
// contains want. The test fails if the request succeeds.
func AwaitProblem(t *testing.T, n *appliancetest.Node, request string, code problem.Code, want string) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(time.Second) {
		_, err := admin.Call[any](t.Context(), n.Admin.Client, request, nil)
		if problem.Is(err, code) && strings.Contains(err.Error(), want) {
			return
		}
		if err == nil || time.Now().After(deadline) {
			t.Fatalf("%s: got error %v, want %s with %q", request, err, code, want)
		}
	}
}

// BeforeFinalizing starts a new node at the oldest format version, as if it had just been upgraded.
func BeforeFinalizing(t *testing.T) appliancetest.Option {
	return func(c *config.Config) {
		must(t, "create the data directory", os.MkdirAll(c.DataDir, 0o700))
		must(t, "record the format version", compat.WriteVersion(c.DataDir, compat.Supported().Oldest))
	}
}

// GetReadiness returns the status and the decoded body of /readyz.
func GetReadiness(t *testing.T, n *appliancetest.Node) (status int, r admin.Readiness) {
	t.Helper()
	var text jsontext.Value
	status, err := n.Target().Get("/readyz", &text)
	must(t, "get /readyz", err)
	must(t, "decode the response", json.Unmarshal(text, &r))
	return status, r
}

// AwaitReadiness waits until /readyz returns the given HTTP status code and readiness state.
func AwaitReadiness(t *testing.T, n *appliancetest.Node, statusCode int, state string) {
	t.Helper()
	appliancetest.Eventually(t, time.Minute, fmt.Sprintf("/readyz returns %d %s", statusCode, state), func() bool {
		got, r := GetReadiness(t, n)
		return got == statusCode && r.Status == state
	})
}

func FinalizeUpgrade(t *testing.T, n *appliancetest.Node) {
	t.Helper()
	result, err := admin.Call[cluster.FinalizeUpgradeResponse](t.Context(), n.Admin.Client,
		"POST /upgrade/finalize?confirm=true", nil)
	if want := compat.Supported().Newest; err != nil || result.FormatVersion != want {
		t.Errorf("finalize: got %+v, %v; want format version %d", result, err, want)
	}
}
