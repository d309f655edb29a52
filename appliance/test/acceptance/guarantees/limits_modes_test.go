package guarantees

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/internal/limits"
	"forebay/appliance/internal/reload"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/raftstate/account"
)

// sendUntilRejected submits up to n messages with the API key and stops at the first response other
// than 202. It returns the number of accepted messages and the last response.
func sendUntilRejected(
	t *testing.T, node *appliancetest.Node, key string, n int,
) (acceptedCount int, lastResponse rateLimitResponse) {
	t.Helper()
	for acceptedCount < n {
		if lastResponse, _ = requestWithAPIKey(t, node, key, "/v1/messages", "application/json",
			acceptance.ArchiveMessageJSON); lastResponse.status != http.StatusAccepted {
			return acceptedCount, lastResponse
		}
		acceptedCount++
	}
	return acceptedCount, lastResponse
}

// If rate_limiting.without_quorum is set to "reject", a node that has lost quorum must reject all
// messages, even if it still holds unused rate limit tokens. The node must respond with 503, not
// 429, and must accept messages again once the other nodes are back.
func TestClusterRejectsMessagesWithoutQuorum(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3,
			acceptance.WithSmallPlan(time.Hour, account.Plan{RequestsPerMinute: 1000, Burst: 1000, MaxConcurrent: 30}),
			func(c *config.Config) { c.RateLimiting.QuorumLossPolicy = "reject" })
		key := acceptance.EnsureAccountOnSmallPlan(t, c.Nodes[c.WaitForLeader()])
		c.WaitForAPIKey(key)
		survivor := c.Followers()[0]
		n := c.Nodes[survivor]
		if acceptedCount, lastResponse := sendUntilRejected(t, n, key, 5); acceptedCount != 5 {
			t.Fatalf("with quorum: %d of 5 accepted, then %d %s", acceptedCount, lastResponse.status, lastResponse.Code)
		}
		// Wait until the node has leased rate limit tokens. A node without tokens would reject
		// messages regardless of the without_quorum setting, and the test would prove nothing.
		appliancetest.Eventually(t, time.Minute, "the node has leased tokens", func() bool {
			limitsView, err := n.Admin.Limits(t.Context(), "small")
			must(t, "show the limits", err)
			return slices.ContainsFunc(limitsView.Leases, func(lease limits.LeaseView) bool {
				return lease.Node == survivor && lease.LeasedTokens > 0
			})
		})
		stoppedNodeIDs := []uint16{}
		for _, node := range []uint16{1, 2, 3} {
			if node != survivor {
				stoppedNodeIDs = append(stoppedNodeIDs, node)
				c.Stop(node)
			}
		}
		appliancetest.Eventually(t, time.Minute, "the surviving node rejects messages", func() bool {
			resp, _ := requestWithAPIKey(t, n, key, "/v1/messages", "application/json", acceptance.ArchiveMessageJSON)
			return resp.status != http.StatusAccepted
		})
		for range 20 {
			resp, text := requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
				acceptance.ArchiveMessageJSON)
			if resp.status != http.StatusServiceUnavailable || resp.Code != "unavailable" ||
				resp.header.Get("Retry-After") == "" {
				t.Fatalf("without quorum: got %d %s, want 503 unavailable", resp.status, text)
			}
		}
		acceptance.AwaitReadiness(t, n, http.StatusServiceUnavailable, "unready")
		c.Start(stoppedNodeIDs...)
		appliancetest.Eventually(t, time.Minute, "the node accepts messages after quorum is restored", func() bool {
			resp, _ := requestWithAPIKey(t, n, key, "/v1/messages", "application/json", acceptance.ArchiveMessageJSON)
			return resp.status == http.StatusAccepted
		})
		acceptance.AwaitReadiness(t, n, http.StatusOK, "ready")
	})
}

// A reload can change rate_limiting.enabled. While rate limiting is disabled, no request is limited
// and responses have no RateLimit headers. When it is enabled again, earlier usage still counts.
func TestRateLimitingCanBeToggledByReload(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const limit = 5
		text := fmt.Sprintf("rate_limiting: {enabled: %%v, window: 1h, plans: {small: {requests_per_minute: %d, "+
			"burst: %[1]d, concurrent: 9}}}\n", limit)
		f := appliancetest.NewConfigFile(t, fmt.Sprintf(text, true))
		n := appliancetest.StartFromFile(t, f, func(o *appliance.Options) { o.DisableFileWatch = true })
		key := acceptance.EnsureAccountOnSmallPlan(t, n)
		if accepted, lastResponse := sendUntilRejected(t, n, key, limit+1); accepted != limit ||
			lastResponse.status != http.StatusTooManyRequests {
			t.Fatalf("%d accepted, then %d, want %d and 429", accepted, lastResponse.status, limit)
		}
		setEnabled := func(enabled bool, mode string) {
			t.Helper()
			f.Write(fmt.Sprintf(text, enabled))
			if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied {
				t.Fatalf("reload: %+v", r)
			}
			if _, text := requestWithAPIKey(t, n, key, "/v1/limits", "", ""); !strings.Contains(text,
				`"mode":"`+mode+`"`) {
				t.Errorf("GET /v1/limits: %s, want mode %s", text, mode)
			}
		}
		setEnabled(false, "off")
		if accepted, lastResponse := sendUntilRejected(t, n, key, 4*limit); accepted != 4*limit ||
			len(lastResponse.header["Ratelimit"]) > 0 || len(lastResponse.header["Ratelimit-Policy"]) > 0 {
			t.Errorf("rate limiting disabled: %d accepted, then %d with %v",
				accepted, lastResponse.status, lastResponse.header)
		}
		setEnabled(true, "enforce")
		if resp, text := requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
			acceptance.ArchiveMessageJSON); resp.status != http.StatusTooManyRequests {
			t.Errorf("rate limiting enabled again: got %d %s, want 429 because earlier usage counts", resp.status, text)
		}
	})
}

// A plan in shadow mode counts the messages that exceed its limits, but rejects none of them.
func TestShadowModeRejectsNothing(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const limit, messageCount, batchSize = 5, 20, 10
		n := appliancetest.Start(t,
			acceptance.WithSmallPlan(time.Hour,
				account.Plan{RequestsPerMinute: limit, Burst: limit, MaxConcurrent: 2, Mode: "shadow"}))
		key := acceptance.EnsureAccountOnSmallPlan(t, n)
		for i := range messageCount {
			if resp, text := requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
				acceptance.ArchiveMessageJSON); resp.status != http.StatusAccepted {
				t.Fatalf("message %d: got %d %s", i+1, resp.status, text)
			}
		}
		_, text := requestWithAPIKey(t, n, key, "/v1/messages/batch", "application/x-ndjson",
			strings.Repeat(acceptance.ArchiveMessageJSON+"\n", batchSize))
		if got := strings.Count(text, `"status":"accepted"`); got != batchSize {
			t.Errorf("%d of %d lines accepted:\n%s", got, batchSize, text)
		}
		if _, text := requestWithAPIKey(t, n, key, "/v1/limits", "application/json", ""); !strings.Contains(text,
			`"mode":"shadow"`) {
			t.Errorf("GET /v1/limits: %s", text)
		}
		v, err := n.Admin.Limits(t.Context(), "small")
		must(t, "show the limits", err)
		// The messages beyond the plan's limit were accepted, but the limiter's metric must count
		// each of them with the outcome "shadow".
		want := float64(messageCount + batchSize - limit)
		appliancetest.Eventually(t, time.Minute, "the messages over the limit are counted", func() bool {
			return limiterDecisionCount(t, n, "shadow") >= want
		})
		if overLimit := limiterDecisionCount(t, n, "shadow"); !v.InShadowMode || overLimit != want {
			t.Errorf("shadow %v, %v counted as over the limit of %d messages, want %v",
				v.InShadowMode, overLimit, limit, want)
		}
		if got := limiterDecisionCount(t, n, "rate") + limiterDecisionCount(t, n, "burst") +
			limiterDecisionCount(t, n, "concurrent"); got != 0 {
			t.Errorf("%v messages were rejected, want 0", got)
		}
	})
}

// limiterDecisionCount returns the node's count of rate limiter decisions with the given outcome.
func limiterDecisionCount(t *testing.T, n *appliancetest.Node, outcome string) float64 {
	t.Helper()
	return n.Metric(`forebay_limiter_decisions_total{outcome="` + outcome + `"}`)
}

// checkAppliedWithinOneSecond fails the test if applyChange takes more than a second. applyChange
// must block until the change is visible on every node.
func checkAppliedWithinOneSecond(t *testing.T, what string, applyChange func()) {
	t.Helper()
	start := time.Now()
	applyChange()
	if elapsed := time.Since(start); elapsed > time.Second {
		t.Errorf("%s: in effect on all nodes after %v, want at most 1s", what, elapsed)
	}
}

// When an account moves to another plan, every node enforces the new plan within a second. After a
// downgrade, a node applies the lower limits as soon as it learns of the change, even if the node
// still has many leased tokens. Usage under the old plan counts against the new limits. An empty
// token bucket refills at the new plan's rate, which is 500 tokens per second in this test.
func TestPlanChangeReachesAllNodesWithinOneSecond(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3,
			acceptance.WithSmallPlan(time.Minute, account.Plan{RequestsPerMinute: 9, Burst: 9, MaxConcurrent: 30}),
			func(c *config.Config) {
				c.RateLimiting.Plans["large"] = account.Plan{
					RequestsPerMinute: 30000, Burst: 3000, MaxConcurrent: 30, HighestPriority: "critical",
					Mode: "enforce",
				}
			})
		key := acceptance.EnsureAccountOnSmallPlan(t, c.Nodes[c.WaitForLeader()])
		c.WaitForAPIKey(key)
		follower := c.Followers()[0]
		for nodeID, n := range c.Nodes { // Use up the plan's rate limit, so that every node rejects requests.
			if _, lastResponse := sendUntilRejected(t, n, key, 20); lastResponse.status != http.StatusTooManyRequests {
				t.Fatalf("node %d: got %d %s, want the small plan to be exhausted",
					nodeID, lastResponse.status, lastResponse.Code)
			}
		}
		isOnPlan := func(n *appliancetest.Node, plan string) bool {
			_, text := requestWithAPIKey(t, n, key, "/v1/limits", "", "")
			return strings.Contains(text, `"plan":"`+plan+`"`)
		}
		changePlan := func(plan string, checkNode func(nodeID uint16, n *appliancetest.Node)) {
			t.Helper()
			checkAppliedWithinOneSecond(t, "plan "+plan, func() {
				_, err := c.Nodes[follower].Admin.PatchAccount(t.Context(), "small", account.FieldChanges{Plan: &plan})
				must(t, "change the plan", err)
				for nodeID, n := range c.Nodes {
					appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d reports plan %s", nodeID, plan),
						func() bool { return isOnPlan(n, plan) })
					checkNode(nodeID, n)
				}
			})
		}
		changePlan("large", func(nodeID uint16, n *appliancetest.Node) {
			appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d accepts messages", nodeID), func() bool {
				accepted, _ := sendUntilRejected(t, n, key, 1)
				return accepted == 1
			})
		})
		for nodeID, n := range c.Nodes {
			if accepted, lastResponse := sendUntilRejected(t, n, key, 5); accepted != 5 {
				t.Errorf("node %d on the large plan: %d of 5 accepted, then %d %s",
					nodeID, accepted, lastResponse.status, lastResponse.Code)
			}
		}
		changePlan("small", func(nodeID uint16, n *appliancetest.Node) {
			if resp, _ := requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
				acceptance.ArchiveMessageJSON); resp.status != http.StatusTooManyRequests {
				t.Errorf("node %d after the downgrade: got %d %s, want 429 because earlier usage counts",
					nodeID, resp.status, resp.Code)
			}
		})
	})
}

// These constants set the load in TestReloadedLimitReachesAllNodesUnderLoad: the number of clients
// per node, and each client's pause between messages.
const (
	clientsPerNodeDuringReload  = 4
	requestIntervalDuringReload = 50 * time.Millisecond
)

// TestReloadedLimitReachesAllNodesUnderLoad changes a limit in a cluster's configuration files and
// reloads one node, while clients keep sending requests. All three nodes must enforce the new limit
// within a second, and none of the clients' requests may fail.
func TestReloadedLimitReachesAllNodesUnderLoad(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		configWithLimit := func(limit int) string {
			return fmt.Sprintf("rate_limiting: {window: 1h, plans: {development: {requests_per_minute: 100000000, "+
				"burst: 1000000, concurrent: 100000}, "+
				"small: {requests_per_minute: %d, burst: %d, concurrent: 30}}}\n", limit, limit)
		}
		c, files := appliancetest.StartClusterFromFiles(t, 3, configWithLimit(9))
		key := acceptance.EnsureAccountOnSmallPlan(t, c.Nodes[c.WaitForLeader()])
		c.WaitForAPIKey(key)
		acceptanceLog := appliancetest.NewAcceptanceLog()
		ctx, stop := context.WithCancel(t.Context())
		var clients sync.WaitGroup
		for nodeID, n := range c.Nodes {
			clients.Go(func() {
				acceptanceLog.RunLoad(ctx, n.Target(), int(nodeID), clientsPerNodeDuringReload,
					requestIntervalDuringReload)
			})
		}
		defer clients.Wait()
		defer stop()
		appliancetest.Eventually(t, time.Minute, "the load is running", func() bool {
			return acceptanceLog.CountWithOutcome("202") > 100
		})
		follower := c.Followers()[0]
		for _, limit := range []int{4000, 6} {
			for _, f := range files {
				f.Write(configWithLimit(limit))
			}
			checkAppliedWithinOneSecond(t, fmt.Sprint("reload of limit ", limit), func() {
				if r := c.Nodes[follower].ReloadConfig(); r.Outcome != reload.OutcomeApplied ||
					len(r.RejectedChanges) > 0 {
					t.Fatalf("reload: %+v", r)
				}
				for nodeID, n := range c.Nodes {
					appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d enforces the new limit", nodeID),
						func() bool {
							resp, _ := requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
								acceptance.ArchiveMessageJSON)
							return (resp.status == http.StatusAccepted) == (limit == 4000) &&
								strings.Contains(resp.header.Get("RateLimit-Policy"),
									fmt.Sprintf(`"minute";q=%d;`, limit))
						})
				}
			})
			if limit == 4000 {
				for _, n := range c.Nodes {
					// Send more than 6 messages, so that the account is already over its limit when
					// the next reload lowers the limit to 6.
					sendUntilRejected(t, n, key, 20)
				}
			}
		}
		before := acceptanceLog.CountWithOutcome("202")
		appliancetest.Eventually(t, time.Minute, "the load continues", func() bool {
			return acceptanceLog.CountWithOutcome("202") > before+100
		})
		stop()
		clients.Wait()
		if want := fmt.Sprintf("map[202:%d]", acceptanceLog.CountWithOutcome("202")); acceptanceLog.Summary() != want {
			t.Errorf("got %s, want every request of the load accepted", acceptanceLog.Summary())
		}
	})
}
