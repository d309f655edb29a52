package guarantees

import (
	"net/http"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/limiter"
)

// A node holds a lease of rate limit tokens for each account that has recently submitted messages
// to that node. Spending leased tokens needs no Raft leader, so an election does not delay those
// accounts. A request from an account without a lease waits for the new leader and is not rejected.
func TestActiveAccountsAreServedDuringLeaderElection(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		leader, follower := c.WaitForLeader(), c.Nodes[c.Followers()[0]]
		activeAccount, idleAccount := follower.Target(), follower.Target()
		activeAccount.APIKey = appliancetest.EnsureAccount(t, follower.Admin, "active", "premium")
		idleAccount.APIKey = appliancetest.EnsureAccount(t, follower.Admin, "idle", "premium")
		responseTime := func(target appliancetest.APITarget) time.Duration {
			start := time.Now()
			response := target.Send("", map[string]any{"channel": "archive", "body": "b"}, nil)
			if response.StatusCode != http.StatusAccepted {
				t.Errorf("got %+v, want 202", response)
			}
			return time.Since(start)
		}
		const interval = 200 * time.Millisecond // 300 messages per minute; the plan allows 1,000
		var baseline time.Duration
		for range 50 {
			baseline = responseTime(activeAccount)
			time.Sleep(interval)
		}

		// To the other nodes, the isolated leader looks like a machine that has lost power.
		sim.NetworkOf(t).Isolate(appliancetest.HostName(leader))
		defer sim.NetworkOf(t).Heal()
		var idleClient sync.WaitGroup
		defer idleClient.Wait()
		idleClient.Go(func() {
			if elapsed := responseTime(idleAccount); elapsed < 500*time.Millisecond ||
				elapsed >= limiter.LeaseWaitTimeout {
				t.Errorf("the idle account waited %v, want the duration of an election", elapsed)
			}
		})
		for i := range 25 {
			if elapsed := responseTime(activeAccount); elapsed > baseline {
				t.Errorf("request %d of the active account took %v, want at most %v as before the election",
					i, elapsed, baseline)
			}
			time.Sleep(interval)
		}
	})
}
