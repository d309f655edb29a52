//go:build system

package guarantees

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/internal/limits"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/freeport"
	"forebay/raftstate/limiter"
)

// checkCommandFails runs a command and checks that it exits with the given code. The command must
// print nothing on stdout and exactly one line on stderr. That line must contain substr.
func (o operatorCLI) checkCommandFails(line string, code int, substr string) {
	o.t.Helper()
	cmd := o.Command(strings.Fields(line)...)
	var stdout, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	exit, _ := errors.AsType[*exec.ExitError](cmd.Run())
	if exit == nil || exit.ExitCode() != code || stdout.Len() > 0 ||
		strings.Count(stderr.String(), "\n") != 1 || !strings.Contains(stderr.String(), substr) {
		o.t.Errorf("forebay %s: got %v, stdout %q, stderr %q; want code %d and one line with %q",
			line, exit, stdout.String(), stderr.String(), code, substr)
	}
}

// getFromOpsPort sends a GET request to the operations port and returns the status and body. If the
// request fails, it returns 0 and the error text.
func (o operatorCLI) getFromOpsPort(path string) (status int, text string) {
	resp, err := o.Client.Get(o.OpsURL + path)
	if err != nil {
		return 0, err.Error()
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	return resp.StatusCode, string(body)
}

// startClusterWithSpare starts three processes that form a cluster. It also starts a fourth
// process, which lists the first three as peers and waits to be added to the cluster. The returned
// arrays are indexed by node ID.
func startClusterWithSpare(t *testing.T, settings ...string) (nodes [5]operatorCLI, addresses [5]string) {
	settings = append(startSharedDatabase(t), settings...)
	var peers []string
	for n := 1; n <= 4; n++ {
		addresses[n] = freeport.Address(t)
		if n <= 3 {
			peers = append(peers, fmt.Sprintf("%d: %q", n, addresses[n]))
		}
	}
	for n := 1; n <= 4; n++ {
		nodes[n] = operatorCLI{t,
			appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"), fmt.Sprint("FOREBAY_NODE=", n),
				"FOREBAY_CLUSTER_LISTEN="+addresses[n], "FOREBAY_CLUSTER_PEERS={"+strings.Join(peers, ", ")+"}")}
		nodes[n].SetEnv(settings...)
		nodes[n].Spawn()
	}
	for n := 1; n <= 3; n++ {
		nodes[n].WaitUntilReady(time.Minute)
	}
	return nodes, addresses
}

// TestCLIAddsAndRemovesClusterMember uses the CLI to add a fourth node, make it the leader and
// remove it. Invalid or unsafe commands are rejected with the exit codes that scripts rely on.
func TestCLIAddsAndRemovesClusterMember(t *testing.T) {
	t.Parallel()
	const limit = 24
	nodes, addresses := startClusterWithSpare(t, "FOREBAY_RATE_LIMITING_WINDOW=1h",
		fmt.Sprintf("FOREBAY_RATE_LIMITING_PLANS={test: {highest_priority: critical, "+
			"requests_per_minute: 1000, burst: 1000, concurrent: 100}, "+
			"small: {requests_per_minute: %d, burst: %[1]d, concurrent: 30}}", limit))
	firstNode, fourthNode := nodes[1], nodes[4]
	appliancetest.Eventually(t, time.Minute, "node 4 is running, but is not ready before it is added", func() bool {
		healthzStatus, _ := fourthNode.getFromOpsPort("/healthz")
		readyStatus, _ := fourthNode.getFromOpsPort("/readyz")
		return healthzStatus == http.StatusOK && readyStatus == http.StatusServiceUnavailable
	})
	firstNode.checkCommandFails("cluster add 4", 2, "cluster add")
	firstNode.checkCommandFails("cluster add x 127.0.0.1:7000", 2, "is not a node number")
	firstNode.checkCommandFails("cluster add 4 nowhere", 1, "host:port")
	firstNode.checkCommandFails("cluster transfer --to 4", 1, "node 4 is not a voting member")
	firstNode.checkCommandFails("cluster recover", 1, "the node is running")

	nodes[2].mustRun("cluster add 4 " + addresses[4])
	fourthNode.WaitUntilReady(time.Minute)

	// The new node must accept admin commands and messages, and must share an account's rate limit
	// with the other nodes.
	fourthNode.mustRun("account create small --plan small")
	key := strings.TrimSpace(fourthNode.mustRun("key create small"))
	exhaustRateLimit(t, nodes[1:], key, limit)
	checkOutputOfLimitsShowCommand(t, nodes[1:], limit)

	appliancetest.EventuallyWithSlowPolling(t, time.Minute, "node 4 is a voter", func() bool {
		return !strings.Contains(firstNode.mustRun("cluster status"), "nonvoter")
	})
	nodes[2].mustRun("cluster transfer --to 4")
	firstNode.waitForOutput("cluster status", "leader          4")
	fourthNode.mustRun("cluster remove 4 --yes")
	appliancetest.Eventually(t, time.Minute, "node 4 is no longer ready", func() bool {
		readyStatus, _ := fourthNode.getFromOpsPort("/readyz")
		return readyStatus == http.StatusServiceUnavailable
	})
	appliancetest.EventuallyWithSlowPolling(t, time.Minute, "another node is the leader", func() bool {
		out := firstNode.mustRun("cluster status")
		return !regexp.MustCompile(`(?m)^leader +(4|none)\b`).MatchString(out)
	})
	firstNode.checkCommandFails("cluster remove 4 --yes", 1, "node 4 is not a member")

	// Removing a member is rejected if the remaining members would have no quorum. This holds even
	// if one of the remaining members died only a moment ago.
	nodes[2].mustRun("cluster transfer --to 1")
	firstNode.waitForOutput("cluster status", "leader          1")
	nodes[3].Kill()
	firstNode.checkCommandFails("cluster remove 2 --yes", 1, "not a quorum")
	firstNode.mustRun("cluster remove 3 --yes")
	firstNode.mustRun("account create after --plan test")
}

// exhaustRateLimit sends messages to all nodes in turn until the plan's rate limit is reached. It
// then checks that the nodes accepted exactly limit messages in total.
func exhaustRateLimit(t *testing.T, nodes []operatorCLI, key string, limit int) {
	t.Helper()
	acceptances := appliancetest.NewAcceptanceLog()
	send := func(o operatorCLI) int {
		target := o.Target()
		target.APIKey = key
		return acceptances.Submit(target, 0).StatusCode
	}
	for _, o := range nodes {
		appliancetest.Eventually(t, time.Minute, "the node accepts the key", func() bool {
			return send(o) != http.StatusUnauthorized
		})
	}
	appliancetest.Eventually(t, time.Minute, "the plan's limit is reached", func() bool {
		for _, o := range nodes {
			send(o)
		}
		return acceptances.CountWithOutcome("202") >= limit
	})
	for range limit / 2 {
		for _, o := range nodes {
			send(o)
		}
	}
	if got := acceptances.CountWithOutcome("202"); got != limit {
		t.Errorf("got %d messages accepted, want %d: %s", got, limit, acceptances.Summary())
	}
}

// checkOutputOfLimitsShowCommand checks the output of `forebay limits show`. For an account that
// has reached its plan's rate limit, every node must report the same usage. For an account that has
// submitted messages to two nodes, the output must list the rate limit tokens that those two nodes
// have leased.
func checkOutputOfLimitsShowCommand(t *testing.T, nodes []operatorCLI, limit int) {
	t.Helper()
	nodes[0].mustRun("account create served --plan test")
	key := strings.TrimSpace(nodes[0].mustRun("key create served"))
	const perNode = 3
	for _, o := range nodes[1:3] {
		target := o.Target()
		target.APIKey = key
		for acceptances := appliancetest.NewAcceptanceLog(); acceptances.CountWithOutcome("202") < perNode; {
			acceptances.Submit(target, 0)
		}
	}
	for _, o := range nodes {
		o.waitForOutput("limits show small",
			fmt.Sprintf("used                 %d\nleased               0\nremaining            0\n", limit))
		var v limits.PlanUsageView
		must(t, "decode the output", json.Unmarshal([]byte(o.mustRun("limits show small --output json")), &v))
		rejectedCount := uint64(0)
		for _, r := range v.RejectionStats {
			rejectedCount += r.Count
		}
		// The number of rejections on any single node is below the limit argument. rejectedCount
		// can therefore reach that number only if the output sums the rejections of all nodes.
		if rejectedCount < uint64(limit) || len(v.UnreachableNodes) > 0 {
			t.Errorf("rejections are not summed over all nodes: %+v", v.RejectionStats)
		}
		v = limits.PlanUsageView{}
		appliancetest.Eventually(t, time.Minute, "the leases of both nodes are shown", func() bool {
			must(t, "decode the output", json.Unmarshal([]byte(o.mustRun("limits show served --output json")), &v))
			return len(v.Leases) == 2 && v.Leases[0].Node == 2 && v.Leases[1].Node == 3
		})
		leasedTokens := int64(0)
		for _, lease := range v.Leases {
			leasedTokens += lease.LeasedTokens
			if lease.LeasedTokens == 0 || lease.LeasedSlots == 0 || lease.ExpiresInSeconds < 1 ||
				lease.ExpiresInSeconds > limiter.LeaseDuration.Seconds() {
				t.Errorf("invalid lease of a node that has served the account: %+v", lease)
			}
		}
		tablePattern := regexp.MustCompile(`(?m)^NODE .*\n2 +\d+ +\d+ +[\d.]+\n3 +\d+ +\d+ +[\d.]+\n$`)
		if text := o.mustRun("limits show served"); !tablePattern.MatchString(text) {
			t.Errorf("the output has no table of leases:\n%s", text)
		}
		// A node reports its spent rate limit tokens to the cluster with a delay, and until then
		// those tokens count as leased. The lower bound therefore applies to the sum of SpentTokens
		// and LeasedTokens.
		if v.LeasedTokens != leasedTokens || v.SpentTokens > 2*perNode || v.SpentTokens+v.LeasedTokens < 2*perNode ||
			v.SpentTokens+v.LeasedTokens+v.Remaining != v.RequestsPerMinute {
			t.Errorf("the sums are wrong: %+v", v)
		}
	}
	nodes[0].checkCommandFails("limits show nobody", 1, "there is no account nobody")
}

// TestMembershipCommandsFailOnStandaloneNode runs the membership commands on a node without
// cluster.listen.
func TestMembershipCommandsFailOnStandaloneNode(t *testing.T) {
	t.Parallel()
	o := operatorCLI{t, appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"))}
	o.checkCommandFails("cluster add 2 127.0.0.1:7000", 1, "set database.url_file and cluster.listen")
	o.checkCommandFails("cluster remove 1 --yes", 1, "not a quorum")
	o.checkCommandFails("cluster remove 2 --yes", 1, "node 2 is not a member")
	o.checkCommandFails("cluster transfer", 1, "no other voter")
	o.mustRun("account create after --plan test")
}
