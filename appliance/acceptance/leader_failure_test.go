package acceptance

import (
	"net/http"
	"sync"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv/sim"
	"forebay/raftstate/limiter"
)

// A node holds a lease for each account that it has been serving, so these accounts do not notice
// an election. An account that the node has not seen yet waits for the new leader, and is not
// rejected.
func TestActiveAccountsDoNotWaitForAnElection(t *testing.T) {
	simulate(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		leader, follower := c.Leader(), c.Nodes[c.Followers()[0]]
		active, idle := follower.Target(), follower.Target()
		active.APIKey = appliancetest.EnsureAccount(t, follower.Admin, "active", "premium")
		idle.APIKey = appliancetest.EnsureAccount(t, follower.Admin, "idle", "premium")
		responseTime := func(target appliancetest.Target) time.Duration {
			start := time.Now()
			response := target.Send("", map[string]any{"channel": "archive", "body": "b"}, nil)
			if response.StatusCode != http.StatusAccepted {
				t.Errorf("got %+v, want 202", response)
			}
			return time.Since(start)
		}
		const interval = 200 * time.Millisecond // 300 a minute, of the 1,000 that the plan allows
		var usual time.Duration
		for range 50 {
			usual = responseTime(active)
			time.Sleep(interval)
		}

		// To the other nodes, this is a machine that has lost power.
		sim.NetworkOf(t).Isolate(appliancetest.HostName(leader))
		defer sim.NetworkOf(t).Heal()
		var waiting sync.WaitGroup
		defer waiting.Wait()
		waiting.Go(func() {
			if took := responseTime(idle); took < 500*time.Millisecond || took >= limiter.WaitTimeout {
				t.Errorf("the idle account waited %v, want the time of an election", took)
			}
		})
		for i := range 25 {
			if took := responseTime(active); took > usual {
				t.Errorf("request %d of the active account took %v, and %v before the election", i, took, usual)
			}
			time.Sleep(interval)
		}
	})
}
