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
	"forebay/appliance/reload"
	"forebay/raftstate/account"
	"forebay/raftstate/limiter"
)

// TestClusterCountsAlone: rate_limiting.distributed: false. Each node counts by
// itself, so three nodes give three times the plan, and none more than it.
func TestClusterCountsAlone(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const limit = 12
		c := appliancetest.StartCluster(t, 3, withLimits(time.Hour, account.Plan{RequestsPerMinute: limit, Burst: limit, Concurrent: 30}),
			func(c *config.Config) { c.RateLimiting.Distributed = false })
		key := smallAccount(t, c.Nodes[c.Leader()])
		c.WaitForKey(key)
		for number, n := range c.Nodes { // for a moment after its start a node counts with the others
			appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d says that it counts alone", number), func() bool {
				s, err := n.Admin.Status(t.Context())
				return err == nil && s.Limiter.Mode == "local"
			})
		}
		takings := appliancetest.NewAcceptanceLog()
		for number, n := range c.Nodes {
			target := n.Target()
			target.APIKey = key
			for i := range limit + 3 {
				a := takings.Submit(target, int(number))
				if want := http.StatusAccepted; i < limit && a.StatusCode != want {
					t.Errorf("node %d, message %d: got %d %s, want %d", number, i+1, a.StatusCode, a.ProblemCode, want)
				}
				if i >= limit && a.StatusCode != http.StatusTooManyRequests {
					t.Errorf("node %d, message %d: got %d, want 429", number, i+1, a.StatusCode)
				}
			}
		}
		// The checker that other tests hold against a shared limit finds what these did.
		if err := takings.CheckRateLimit(time.Hour, limit, 3*limit); err == nil || !strings.Contains(err.Error(), "accepted within") {
			t.Errorf("three times the limit, and the checker says %v", err)
		}
	})
}

// TestClusterCountsAloneAndTogether: rate_limiting.distributed is changed and changed back
// by a reload of one node, under load. All nodes follow. Alone they accept more than the
// plan, and together again no more than it.
func TestClusterCountsAloneAndTogether(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const limit, window = 20, 2 * time.Second
		text := "rate_limiting: {distributed: %t, window: 2s, plans: {development: {requests_per_minute: 100000000, burst: 1000000, concurrent: 100000}, " +
			"small: {requests_per_minute: 20, burst: 20, concurrent: 30}}}\n"
		c, files := appliancetest.StartClusterFromFiles(t, 3, fmt.Sprintf(text, true))
		key := smallAccount(t, c.Nodes[c.Leader()])
		c.WaitForKey(key)
		load := func(k *appliancetest.AcceptanceLog) (end func()) {
			ctx, stop := context.WithCancel(t.Context())
			var clients sync.WaitGroup
			for number, n := range c.Nodes {
				target := n.Target()
				target.APIKey = key
				clients.Go(func() { k.RunLoad(ctx, target, int(number), 2, 40*time.Millisecond) })
			}
			return func() { stop(); clients.Wait() }
		}
		by := c.Followers()[0]
		change := func(together bool, mode string) {
			t.Helper()
			for _, f := range files {
				f.Write(fmt.Sprintf(text, together))
			}
			if r := c.Nodes[by].ReloadConfig(); r.Outcome != reload.OutcomeApplied || !slices.Equal(appliancetest.ChangedKeys(r.Applied), []string{"rate_limiting.distributed"}) || len(r.NeedsRestart) > 0 {
				t.Fatalf("reload: %+v", r)
			}
			for number, n := range c.Nodes {
				appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d counts %s", number, mode), func() bool {
					s, err := n.Admin.Status(t.Context())
					return err == nil && s.Limiter.Mode == mode
				})
			}
		}
		all := appliancetest.NewAcceptanceLog()
		end := load(all)
		defer func() { end() }()
		appliancetest.Eventually(t, time.Minute, "the limit is reached", func() bool { return all.Count("429 rate_limited")+all.Count("429 burst_limited") > 20 })
		for range 2 {
			change(false, "local")
			since := time.Now()
			appliancetest.Eventually(t, time.Minute, "the nodes together accept more than the plan", func() bool {
				return all.Filter(func(k appliancetest.Acceptance) bool { return k.SentAt.After(since) }).CheckRateLimit(window, 2*limit, 100*limit) != nil
			})
			change(true, "distributed")
		}
		end()
		end = func() {}
		t.Log(all.Summary())
		together := appliancetest.NewAcceptanceLog()
		end = load(together)
		appliancetest.Eventually(t, time.Minute, "several windows pass", func() bool { return together.Count("202") > 4*limit })
		end()
		end = func() {}
		if err := together.CheckRateLimit(window, limit, limit); err != nil {
			t.Errorf("together again: %v", err)
		}
		for number, n := range c.Nodes {
			n.ReloadConfig()
			if d := drift(t, n); d != nil {
				t.Errorf("node %d: drift %q", number, d)
			}
		}
	})
}

// TestWindowOfANodeThatCountsAlone: the window also counts with
// rate_limiting.distributed: false, and a reload changes it: who was over the limit for ten
// minutes is let in within seconds.
func TestWindowOfANodeThatCountsAlone(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const limit = 5
		text := fmt.Sprintf("rate_limiting: {distributed: false, window: %%s, plans: {small: {requests_per_minute: %d, burst: %[1]d, concurrent: 9}}}\n", limit)
		// Spending is counted in parts of the window, which are five seconds of this one.
		f := appliancetest.NewConfigFile(t, fmt.Sprintf(text, "10m"))
		n := appliancetest.StartFromFile(t, f, func(o *appliance.Options) { o.DisableFileWatch = true })
		key := smallAccount(t, n)
		if _, last := sendUntil(t, n, key, limit+1); last.status != http.StatusTooManyRequests {
			t.Fatalf("message %d in ten minutes: got %d, want 429", limit+1, last.status)
		}
		f.Write(fmt.Sprintf(text, "1s"))
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied || !slices.Contains(appliancetest.ChangedKeys(r.Applied), "rate_limiting.window") {
			t.Fatalf("reload: %+v", r)
		}
		appliancetest.Eventually(t, time.Minute, "it is let in", func() bool {
			a, _ := submitAs(t, n, key, "/v1/messages", "application/json", storeBody)
			return a.status == http.StatusAccepted
		})
		if drift := n.RunningConfig().Drift; len(drift) > 0 {
			t.Errorf("drift %q", drift)
		}
	})
}

// TestClusterGoesOnWithoutQuorum: of three nodes one is left. It is never unready, refuses
// nobody for want of a leader, and after ten seconds accepts each account's share of its
// plan, also of one that was never used there: who comes earlier waits for that. Started anew without the others, it knows its accounts and does the same.
func TestClusterGoesOnWithoutQuorum(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const plan, nodes, window = 30, 3, 20 * time.Second
		c := appliancetest.StartCluster(t, nodes, withLimits(window, account.Plan{RequestsPerMinute: plan, Burst: plan, Concurrent: 30}))
		cold := smallAccount(t, c.Nodes[c.Leader()])
		time.Sleep(time.Second) // for the key to replicate; c.Await would use the account on every node
		leader, followers := c.Leader(), c.Followers()
		left := followers[0]
		c.Stop(followers[1]) // first, so that no other leader can be elected
		c.Stop(leader)
		n := c.Nodes[left]
		// The ten seconds begin when the node misses the leader, and Raft randomizes that timeout.
		asked := time.Now()
		a, text := submitAs(t, n, cold, "/v1/messages", "application/json", storeBody)
		if waited := time.Since(asked); a.status != http.StatusAccepted || waited < 10*time.Second || waited >= limiter.WaitTimeout {
			t.Errorf("the first message without a leader: got %d %s after %v, want 202 after 10s to %v", a.status, text, waited, limiter.WaitTimeout)
		}
		if s, err := n.Admin.Status(t.Context()); err != nil || s.Limiter.Mode != limiter.ModeShare {
			t.Errorf("limiter mode %q, %v; want %q", s.Limiter.Mode, err, limiter.ModeShare)
		}
		const most = plan/nodes - 1 // the first message is part of the share
		if taken, last := sendUntil(t, n, cold, plan); taken > most || last.status != http.StatusTooManyRequests {
			t.Errorf("%d accepted, then %d %s, want at most %d of a plan of %d, and 429", taken, last.status, last.Code, most, plan)
		}
		wantReadiness(t, n, http.StatusOK, "degraded")

		c.Stop(left)
		n = c.Launch(left)
		wantReadiness(t, n, http.StatusOK, "degraded")
		appliancetest.Eventually(t, time.Minute, "started without the others, it accepts for an account of a large plan", func() bool {
			a, _ := submitAs(t, n, n.APIKey, "/v1/messages", "application/json", storeBody)
			return a.status == http.StatusAccepted
		})
		if a, text := submitAs(t, n, "fb_live_unknown", "/v1/messages", "application/json", storeBody); a.status != http.StatusUnauthorized {
			t.Errorf("an unknown key: got %d %s, want 401", a.status, text)
		}
	})
}
