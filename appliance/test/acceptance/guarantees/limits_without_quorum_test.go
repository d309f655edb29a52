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
	"forebay/appliance/internal/reload"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
)

// With rate_limiting.distributed set to false, each node enforces the full plan independently.
// Three nodes accept three times the limit, and no node accepts more than the limit.
func TestLocalLimitsApplyPerNode(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const limit = 12
		c := appliancetest.StartCluster(t, 3,
			acceptance.WithSmallPlan(time.Hour,
				account.Plan{RequestsPerMinute: limit, Burst: limit, MaxConcurrent: 30}),
			func(c *config.Config) { c.RateLimiting.EnforceClusterWide = false })
		key := acceptance.EnsureAccountOnSmallPlan(t, c.Nodes[c.WaitForLeader()])
		c.WaitForAPIKey(key)
		// Wait for each node to switch to local limits. A node briefly uses distributed limits
		// after it starts.
		for nodeID, n := range c.Nodes {
			appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d reports local limits", nodeID), func() bool {
				s, err := n.Admin.Status(t.Context())
				return err == nil && s.Limiter.Mode == "local"
			})
		}
		acceptanceLog := appliancetest.NewAcceptanceLog()
		for nodeID, n := range c.Nodes {
			target := n.Target()
			target.APIKey = key
			for i := range limit + 3 {
				resp := acceptanceLog.Submit(target, int(nodeID))
				if want := http.StatusAccepted; i < limit && resp.StatusCode != want {
					t.Errorf("node %d, message %d: got %d %s, want %d",
						nodeID, i+1, resp.StatusCode, resp.ProblemCode, want)
				}
				if i >= limit && resp.StatusCode != http.StatusTooManyRequests {
					t.Errorf("node %d, message %d: got %d, want 429", nodeID, i+1, resp.StatusCode)
				}
			}
		}
		// Together, the nodes exceeded the limit. This is a chance to test the helper
		// CheckRateLimit, which other tests rely on. CheckRateLimit must report a violation here.
		if err := acceptanceLog.CheckRateLimit(time.Hour, limit, 3*limit); err == nil ||
			!strings.Contains(err.Error(), "accepted within") {
			t.Errorf("CheckRateLimit of three times the limit: got %v, want a violation", err)
		}
	})
}

// A change to rate_limiting.distributed takes effect on all nodes when just one node is reloaded,
// even under load. While each node enforces the limits on its own, the nodes together accept more
// than the plan allows. After the switch back to distributed limits, they accept no more than the
// plan allows.
func TestReloadSwitchesBetweenLocalAndDistributedLimits(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const limit, window = 20, 2 * time.Second
		text := "rate_limiting: {distributed: %t, window: 2s, plans: {development: {requests_per_minute: 100000000, " +
			"burst: 1000000, concurrent: 100000}, " +
			"small: {requests_per_minute: 20, burst: 20, concurrent: 30}}}\n"
		c, files := appliancetest.StartClusterFromFiles(t, 3, fmt.Sprintf(text, true))
		key := acceptance.EnsureAccountOnSmallPlan(t, c.Nodes[c.WaitForLeader()])
		c.WaitForAPIKey(key)
		startLoad := func(k *appliancetest.AcceptanceLog) (stopLoad func()) {
			ctx, stop := context.WithCancel(t.Context())
			var clientGroup sync.WaitGroup
			for nodeID, n := range c.Nodes {
				target := n.Target()
				target.APIKey = key
				clientGroup.Go(func() { k.RunLoad(ctx, target, int(nodeID), 2, 40*time.Millisecond) })
			}
			return func() { stop(); clientGroup.Wait() }
		}
		follower := c.Followers()[0]
		setDistributed := func(distributed bool, mode string) {
			t.Helper()
			for _, f := range files {
				f.Write(fmt.Sprintf(text, distributed))
			}
			if r := c.Nodes[follower].ReloadConfig(); r.Outcome != reload.OutcomeApplied ||
				!slices.Equal(appliancetest.ChangedKeys(r.AppliedChanges), []string{"rate_limiting.distributed"}) ||
				len(r.NeedsRestart) > 0 {
				t.Fatalf("reload: %+v", r)
			}
			for nodeID, n := range c.Nodes {
				appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d is in mode %s", nodeID, mode),
					func() bool {
						s, err := n.Admin.Status(t.Context())
						return err == nil && s.Limiter.Mode == mode
					})
			}
		}
		acceptanceLog := appliancetest.NewAcceptanceLog()
		stopLoad := startLoad(acceptanceLog)
		defer func() { stopLoad() }()
		appliancetest.Eventually(t, time.Minute, "the limit is reached", func() bool {
			return acceptanceLog.CountWithOutcome("429 rate_limited")+
				acceptanceLog.CountWithOutcome("429 burst_limited") > 20
		})
		for range 2 {
			setDistributed(false, "local")
			since := time.Now()
			appliancetest.Eventually(t, time.Minute, "the nodes together accept more than the plan", func() bool {
				return acceptanceLog.Filter(func(k appliancetest.AcceptedMessage) bool {
					return k.SentAt.After(since)
				}).CheckRateLimit(window, 2*limit, 100*limit) != nil
			})
			setDistributed(true, "distributed")
		}
		stopLoad()
		stopLoad = func() {}
		t.Log(acceptanceLog.Summary())
		distributed := appliancetest.NewAcceptanceLog()
		stopLoad = startLoad(distributed)
		appliancetest.Eventually(t, time.Minute, "several windows pass", func() bool {
			return distributed.CountWithOutcome("202") > 4*limit
		})
		stopLoad()
		stopLoad = func() {}
		if err := distributed.CheckRateLimit(window, limit, limit); err != nil {
			t.Errorf("after switching back to distributed limits: %v", err)
		}
		for nodeID, n := range c.Nodes {
			n.ReloadConfig()
			if d := acceptance.DriftedConfigKeys(t, n); d != nil {
				t.Errorf("node %d: drift %q", nodeID, d)
			}
		}
	})
}

// The setting rate_limiting.window also applies when a node enforces limits locally, and a reload
// can change the setting. After a ten-minute window is shortened, an account that was over its
// limit can submit again within seconds.
func TestReloadChangesWindowOfLocalLimits(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const limit = 5
		text := fmt.Sprintf("rate_limiting: {distributed: false, window: %%s, "+
			"plans: {small: {requests_per_minute: %d, burst: %[1]d, concurrent: 9}}}\n", limit)
		// With a ten-minute rate limit window, the limiter counts usage in steps of about five
		// seconds. After the reload shortens the window, old usage may therefore still count for a
		// few seconds.
		f := appliancetest.NewConfigFile(t, fmt.Sprintf(text, "10m"))
		n := appliancetest.StartFromFile(t, f, func(o *appliance.Options) { o.DisableFileWatch = true })
		key := acceptance.EnsureAccountOnSmallPlan(t, n)
		if _, lastResponse := sendUntilRejected(t, n, key, limit+1); lastResponse.status != http.StatusTooManyRequests {
			t.Fatalf("message %d in ten minutes: got %d, want 429", limit+1, lastResponse.status)
		}
		f.Write(fmt.Sprintf(text, "1s"))
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied ||
			!slices.Contains(appliancetest.ChangedKeys(r.AppliedChanges), "rate_limiting.window") {
			t.Fatalf("reload: %+v", r)
		}
		appliancetest.Eventually(t, time.Minute, "a message is accepted", func() bool {
			resp, _ := requestWithAPIKey(t, n, key, "/v1/messages", "application/json", acceptance.ArchiveMessageJSON)
			return resp.status == http.StatusAccepted
		})
		if driftedKeys := n.RunningConfig().KeysDifferingFromFiles; len(driftedKeys) > 0 {
			t.Errorf("drift %q", driftedKeys)
		}
	})
}

// When two of three nodes are down, the surviving node must stay ready, and must not reject
// requests just because there is no leader. For the first ten seconds without a leader, the node
// delays requests. After that, it lets each account use one third of the account's rate limit. This
// holds even for an account that the node has never served.
//
// If the surviving node restarts while the other two are still down, it must still know the
// accounts and accept their messages.
func TestNodeWithoutQuorumEnforcesItsShareOfPlan(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const planLimit, nodeCount, window = 30, 3, 20 * time.Second
		c := appliancetest.StartCluster(t, nodeCount,
			acceptance.WithSmallPlan(window,
				account.Plan{RequestsPerMinute: planLimit, Burst: planLimit, MaxConcurrent: 30}))
		unusedKey := acceptance.EnsureAccountOnSmallPlan(t, c.Nodes[c.WaitForLeader()])
		// Give the API key time to replicate. c.WaitForAPIKey would send requests with the key, but
		// this test needs an account that no node has served yet.
		time.Sleep(time.Second)
		leader, followers := c.WaitForLeader(), c.Followers()
		survivor := followers[0]
		// Stop this follower before the leader. In the opposite order, the two followers would
		// still have a quorum and could elect a new leader.
		c.Stop(followers[1])
		c.Stop(leader)
		n := c.Nodes[survivor]
		// The request below is slow. The node first has to detect that the leader is gone, and then
		// delays the request for another ten seconds. Raft randomizes how long the detection takes,
		// so the test accepts a range of durations.
		start := time.Now()
		resp, text := requestWithAPIKey(t, n, unusedKey, "/v1/messages", "application/json",
			acceptance.ArchiveMessageJSON)
		if waitTime := time.Since(start); resp.status != http.StatusAccepted || waitTime < 10*time.Second ||
			waitTime >= limiter.LeaseWaitTimeout {
			t.Errorf("the first message without a leader: got %d %s after %v, want 202 after 10s to %v",
				resp.status, text, waitTime, limiter.LeaseWaitTimeout)
		}
		if s, err := n.Admin.Status(t.Context()); err != nil || s.Limiter.Mode != limiter.ModeLocalShare {
			t.Errorf("limiter mode %q, %v; want %q", s.Limiter.Mode, err, limiter.ModeLocalShare)
		}
		// The message sent above has already used one token of this node's share of the plan.
		const maxAccepted = planLimit/nodeCount - 1
		if acceptedCount, lastResponse := sendUntilRejected(t, n, unusedKey, planLimit); acceptedCount > maxAccepted ||
			lastResponse.status != http.StatusTooManyRequests {
			t.Errorf("%d accepted, then %d %s, want at most %d of a plan of %d, and 429",
				acceptedCount, lastResponse.status, lastResponse.Code, maxAccepted, planLimit)
		}
		acceptance.AwaitReadiness(t, n, http.StatusOK, "degraded")

		c.Stop(survivor)
		n = c.StartWithoutWaiting(survivor)
		acceptance.AwaitReadiness(t, n, http.StatusOK, "degraded")
		appliancetest.Eventually(t, time.Minute,
			"the node accepts messages of a large plan after a restart without quorum", func() bool {
				resp, _ := requestWithAPIKey(t, n, n.APIKey, "/v1/messages", "application/json",
					acceptance.ArchiveMessageJSON)
				return resp.status == http.StatusAccepted
			})
		if resp, text := requestWithAPIKey(t, n, "fb_live_unknown", "/v1/messages", "application/json",
			acceptance.ArchiveMessageJSON); resp.status != http.StatusUnauthorized {
			t.Errorf("an unknown key: got %d %s, want 401", resp.status, text)
		}
	})
}
