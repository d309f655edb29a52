package acceptance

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
	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/limits"
	"forebay/appliance/reload"
	"forebay/raftstate/account"
)

// sendUntil sends messages of a key to a node until an answer is not 202, at most
// n, and returns how many were and that answer.
func sendUntil(t *testing.T, node *appliancetest.Node, key string, n int) (taken int, last limitedAnswer) {
	t.Helper()
	for taken < n {
		if last, _ = submitAs(t, node, key, "/v1/messages", "application/json", storeBody); last.status != http.StatusAccepted {
			return taken, last
		}
		taken++
	}
	return taken, last
}

// TestClusterRefusesWithoutQuorum: rate_limiting.without_quorum: refuse. A node
// that is left alone takes nothing, whatever it holds, and says 503 and not 429;
// with the others back it goes on.
func TestClusterRefusesWithoutQuorum(t *testing.T) {
	simulate(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, withLimits(time.Hour, account.Plan{RequestsPerMinute: 1000, Burst: 1000, Concurrent: 30}),
			func(c *config.Config) { c.RateLimiting.WithoutQuorum = "reject" })
		key := smallAccount(t, c.Nodes[c.Leader()])
		c.WaitForKey(key)
		alone := c.Followers()[0]
		n := c.Nodes[alone]
		if taken, last := sendUntil(t, n, key, 5); taken != 5 {
			t.Fatalf("with the group: %d of 5 taken, then %d %s", taken, last.status, last.Code)
		}
		// Else that it refuses would say nothing.
		appliancetest.Eventually(t, time.Minute, "the node holds something", func() bool {
			held, err := n.Admin.Limits(t.Context(), "small")
			must(t, "show the limits", err)
			return slices.ContainsFunc(held.Leases, func(h limits.LeaseView) bool { return h.Node == alone && h.Tokens > 0 })
		})
		gone := []uint16{}
		for _, node := range []uint16{1, 2, 3} {
			if node != alone {
				gone = append(gone, node)
				c.Stop(node)
			}
		}
		appliancetest.Eventually(t, time.Minute, "the node that is left refuses", func() bool {
			a, _ := submitAs(t, n, key, "/v1/messages", "application/json", storeBody)
			return a.status != http.StatusAccepted
		})
		for range 20 {
			a, text := submitAs(t, n, key, "/v1/messages", "application/json", storeBody)
			if a.status != http.StatusServiceUnavailable || a.Code != "unavailable" || a.header.Get("Retry-After") == "" {
				t.Fatalf("without the group: got %d %s, want 503 unavailable", a.status, text)
			}
		}
		wantReadiness(t, n, http.StatusServiceUnavailable, "unready")
		c.Start(gone...)
		appliancetest.Eventually(t, time.Minute, "with the group back it takes again", func() bool {
			a, _ := submitAs(t, n, key, "/v1/messages", "application/json", storeBody)
			return a.status == http.StatusAccepted
		})
		wantReadiness(t, n, http.StatusOK, "ready")
	})
}

// wantReadiness waits for what /readyz says to a load balancer.
func wantReadiness(t *testing.T, n *appliancetest.Node, status int, word string) {
	t.Helper()
	appliancetest.Eventually(t, time.Minute, fmt.Sprintf("/readyz says %d %s", status, word), func() bool {
		got, r := readiness(t, n)
		return got == status && r.Status == word
	})
}

// TestLimitsSwitchedOffAndOn: rate_limiting.enabled while the appliance runs. Off,
// nothing is limited and no answer speaks of limits; on again, what was spent before
// still counts.
func TestLimitsSwitchedOffAndOn(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const limit = 5
		text := fmt.Sprintf("rate_limiting: {enabled: %%v, window: 1h, plans: {small: {requests_per_minute: %d, burst: %[1]d, concurrent: 9}}}\n", limit)
		f := appliancetest.NewConfigFile(t, fmt.Sprintf(text, true))
		n := appliancetest.StartFromFile(t, f, func(o *appliance.Options) { o.DisableFileWatch = true })
		key := smallAccount(t, n)
		if taken, last := sendUntil(t, n, key, limit+1); taken != limit || last.status != http.StatusTooManyRequests {
			t.Fatalf("%d taken, then %d, want %d and 429", taken, last.status, limit)
		}
		set := func(on bool, mode string) {
			t.Helper()
			f.Write(fmt.Sprintf(text, on))
			if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied {
				t.Fatalf("reload: %+v", r)
			}
			if _, text := submitAs(t, n, key, "/v1/limits", "", ""); !strings.Contains(text, `"mode":"`+mode+`"`) {
				t.Errorf("GET /v1/limits: %s, want mode %s", text, mode)
			}
		}
		set(false, "off")
		if taken, last := sendUntil(t, n, key, 4*limit); taken != 4*limit || len(last.header["Ratelimit"]) > 0 || len(last.header["Ratelimit-Policy"]) > 0 {
			t.Errorf("switched off: %d taken, then %d with %v", taken, last.status, last.header)
		}
		set(true, "enforce")
		if a, text := submitAs(t, n, key, "/v1/messages", "application/json", storeBody); a.status != http.StatusTooManyRequests {
			t.Errorf("on again: got %d %s, want 429: what was spent counts", a.status, text)
		}
	})
}

// TestShadowRefusesNothing: scenario 27, over HTTP. A plan of mode shadow counts
// what it would refuse, and refuses nothing.
func TestShadowRefusesNothing(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const limit, sent, inBatch = 5, 20, 10
		n := appliancetest.Start(t, withLimits(time.Hour, account.Plan{RequestsPerMinute: limit, Burst: limit, Concurrent: 2, Mode: "shadow"}))
		key := smallAccount(t, n)
		for i := range sent {
			if a, text := submitAs(t, n, key, "/v1/messages", "application/json", storeBody); a.status != http.StatusAccepted {
				t.Fatalf("message %d: got %d %s", i+1, a.status, text)
			}
		}
		_, text := submitAs(t, n, key, "/v1/messages/batch", "application/x-ndjson", strings.Repeat(storeBody+"\n", inBatch))
		if got := strings.Count(text, `"status":"accepted"`); got != inBatch {
			t.Errorf("%d of %d lines accepted:\n%s", got, inBatch, text)
		}
		if _, text := submitAs(t, n, key, "/v1/limits", "application/json", ""); !strings.Contains(text, `"mode":"shadow"`) {
			t.Errorf("GET /v1/limits: %s", text)
		}
		v, err := n.Admin.Limits(t.Context(), "small")
		must(t, "show the limits", err)
		// The group tells a moment later of messages for which the node did not know.
		want := float64(sent + inBatch - limit)
		appliancetest.Eventually(t, time.Minute, "what is over the limit has been counted", func() bool { return decisions(t, n, "shadow") >= want })
		if over := decisions(t, n, "shadow"); !v.Shadow || over != want {
			t.Errorf("shadow %v, %v counted as over the limit of %d messages, want %v", v.Shadow, over, limit, want)
		}
		if got := decisions(t, n, "rate") + decisions(t, n, "burst") + decisions(t, n, "concurrent"); got != 0 {
			t.Errorf("%v refused", got)
		}
	})
}

// decisions is what a node's metrics say of its limiter's decisions.
func decisions(t *testing.T, n *appliancetest.Node, outcome string) float64 {
	t.Helper()
	return n.Metric(`forebay_limiter_decisions_total{outcome="` + outcome + `"}`)
}

// withinASecond runs change, which returns when the change is in force on every node, and fails
// the test if that takes more than a second.
func withinASecond(t *testing.T, what string, change func()) {
	t.Helper()
	began := time.Now()
	change()
	if took := time.Since(began); took > time.Second {
		t.Errorf("%s: in force on all nodes after %v, want at most 1s", what, took)
	}
}

// TestClusterPlanChangesEverywhere: an account is put on another plan, and every
// node holds it to that within a second. A lowered one holds from the first message
// on a node that knows of it, though the node had much in stock, and nothing is
// forgotten that was spent. (The bucket of a burst that was used up fills at the new
// pace, here 500/s.)
func TestClusterPlanChangesEverywhere(t *testing.T) {
	simulate(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, withLimits(time.Minute, account.Plan{RequestsPerMinute: 9, Burst: 9, Concurrent: 30}), func(c *config.Config) {
			c.RateLimiting.Plans["large"] = account.Plan{RequestsPerMinute: 30000, Burst: 3000, Concurrent: 30, HighestPriority: "critical", Mode: "enforce"}
		})
		key := smallAccount(t, c.Nodes[c.Leader()])
		c.WaitForKey(key)
		by := c.Followers()[0]
		for number, n := range c.Nodes { // warm and used up everywhere
			if _, last := sendUntil(t, n, key, 20); last.status != http.StatusTooManyRequests {
				t.Fatalf("node %d: got %d %s, want the small plan to be used up", number, last.status, last.Code)
			}
		}
		onPlan := func(n *appliancetest.Node, tier string) bool {
			_, text := submitAs(t, n, key, "/v1/limits", "", "")
			return strings.Contains(text, `"plan":"`+tier+`"`)
		}
		change := func(tier string, holds func(number uint16, n *appliancetest.Node)) {
			t.Helper()
			withinASecond(t, "plan "+tier, func() {
				_, err := c.Nodes[by].Admin.PatchAccount(t.Context(), "small", account.Changes{Plan: &tier})
				must(t, "change the plan", err)
				for number, n := range c.Nodes {
					appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d knows of plan %s", number, tier), func() bool { return onPlan(n, tier) })
					holds(number, n)
				}
			})
		}
		change("large", func(number uint16, n *appliancetest.Node) {
			appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d takes messages", number), func() bool {
				taken, _ := sendUntil(t, n, key, 1)
				return taken == 1
			})
		})
		for number, n := range c.Nodes {
			if taken, last := sendUntil(t, n, key, 5); taken != 5 {
				t.Errorf("node %d on the large plan: %d of 5 taken, then %d %s", number, taken, last.status, last.Code)
			}
		}
		change("small", func(number uint16, n *appliancetest.Node) {
			if a, _ := submitAs(t, n, key, "/v1/messages", "application/json", storeBody); a.status != http.StatusTooManyRequests {
				t.Errorf("node %d knows that the plan is lowered, and answers %d %s, want 429: what was spent counts", number, a.status, a.Code)
			}
		})
	})
}

// The cluster's load in TestClusterReload: clients on
// each node, and the pause of each between two messages.
const (
	reloadClients = 4
	reloadPause   = 50 * time.Millisecond
)

// TestClusterReload changes a limit in the files of a cluster under load and
// reloads one node: within a second all three hold accounts to it, and no request
// fails.
func TestClusterReload(t *testing.T) {
	simulate(t, func(t *testing.T) {
		tiers := func(limit int) string {
			return fmt.Sprintf("rate_limiting: {window: 1h, plans: {development: {requests_per_minute: 100000000, burst: 1000000, concurrent: 100000}, "+
				"small: {requests_per_minute: %d, burst: %d, concurrent: 30}}}\n", limit, limit)
		}
		c, files := appliancetest.StartClusterFromFiles(t, 3, tiers(9))
		key := smallAccount(t, c.Nodes[c.Leader()])
		c.WaitForKey(key)
		load := appliancetest.NewAcceptanceLog()
		ctx, stop := context.WithCancel(t.Context())
		var clients sync.WaitGroup
		for number, n := range c.Nodes {
			clients.Go(func() { load.RunLoad(ctx, n.Target(), int(number), reloadClients, reloadPause) })
		}
		defer clients.Wait()
		defer stop()
		appliancetest.Eventually(t, time.Minute, "the load is there", func() bool { return load.Count("202") > 100 })
		by := c.Followers()[0]
		for _, limit := range []int{4000, 6} {
			for _, f := range files {
				f.Write(tiers(limit))
			}
			withinASecond(t, fmt.Sprint("reload of limit ", limit), func() {
				if r := c.Nodes[by].ReloadConfig(); r.Outcome != reload.OutcomeApplied || len(r.Rejected) > 0 {
					t.Fatalf("reload: %+v", r)
				}
				for number, n := range c.Nodes {
					appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d holds to the new limit", number), func() bool {
						a, _ := submitAs(t, n, key, "/v1/messages", "application/json", storeBody)
						return (a.status == http.StatusAccepted) == (limit == 4000) && strings.Contains(a.header.Get("RateLimit-Policy"), fmt.Sprintf(`"minute";q=%d;`, limit))
					})
				}
			})
			if limit == 4000 {
				for _, n := range c.Nodes {
					sendUntil(t, n, key, 20) // so that six are spent when six are the limit
				}
			}
		}
		before := load.Count("202")
		appliancetest.Eventually(t, time.Minute, "the load goes on", func() bool { return load.Count("202") > before+100 })
		stop()
		clients.Wait()
		if want := fmt.Sprintf("map[202:%d]", load.Count("202")); load.Summary() != want {
			t.Errorf("got %s, want every request of the load accepted", load.Summary())
		}
	})
}
