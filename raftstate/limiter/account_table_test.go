package limiter

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

// stubLeaseServer is a placeholder LeaseServer for tests that never call Client.Run.
type stubLeaseServer struct{}

func (stubLeaseServer) Exchange(context.Context, *Request) (*Response, error) {
	return nil, errors.New("not used")
}

// touchAccount returns an account's state, creating it if necessary, and sets its time of last use
// to the given time.
func touchAccount(client *Client, account string, l Limits, now time.Duration) *accountState {
	acct := client.accounts.getOrCreateAndLock(account, l)
	defer acct.mu.Unlock()
	acct.demandEstimator.lastUsedAt = now
	return acct
}

// Maintenance evicts exactly those accounts that have been idle for leaseIdleTimeout.
func TestMaintenanceEvictsOnlyIdleAccounts(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		client := NewClient(Config{Node: 1, LeaseServer: stubLeaseServer{}}, 1)
		idleFlags := rapid.SliceOfN(rapid.Bool(), 1, 400).Draw(t, "idle")
		now := leaseIdleTimeout + time.Hour
		activeAccounts := map[*accountState]bool{}
		for i, isIdle := range idleFlags {
			if isIdle {
				touchAccount(client, fmt.Sprint(i), generousLimits, now-leaseIdleTimeout)
			} else {
				activeAccounts[touchAccount(client, fmt.Sprint(i), generousLimits, now-leaseIdleTimeout+1)] = true
			}
		}
		client.maintainLeasesAndEvictIdle(now)
		if len(client.accounts.list) != len(client.accounts.byName) {
			t.Fatalf("the list has %d accounts, but the map has %d",
				len(client.accounts.list), len(client.accounts.byName))
		}
		for _, acct := range client.accounts.list {
			if !activeAccounts[acct] || client.accounts.byName[acct.account] != acct {
				t.Fatalf("idle account %s was not evicted", acct.account)
			}
			delete(activeAccounts, acct)
		}
		if len(activeAccounts) > 0 {
			t.Fatalf("%d active accounts were evicted", len(activeAccounts))
		}
	})
}

// An evicted accountState must not send a lease report, even if a caller that still has a pointer
// to it enqueues it. The node may meanwhile have created a new accountState for the same account,
// with a new lease. The evicted accountState would report an empty lease. The cluster would then
// conclude that the node holds no tokens, and would grant the same tokens twice.
func TestEvictedAccountIsOmittedFromLeaseRequest(t *testing.T) {
	l := Limits{Rate: 1000, Burst: 1000, MaxConcurrent: 10}
	server := NewLocalServer(LocalConfig{NodeCount: alwaysOneNode,
		Plans: fakePlans{fixedWindow(time.Minute), func(string) (Limits, bool) { return l, true }}})
	client := NewClient(Config{Node: 1, LeaseServer: server}, 1)
	evictedAccount := touchAccount(client, "a", l, -leaseIdleTimeout)
	client.maintainLeasesAndEvictIdle(0)
	requestLease := func(acct *accountState) (freeTokens int64) {
		acct.mu.Lock()
		client.queue.push(acct)
		acct.mu.Unlock()
		client.sendQueuedLeaseRequest(t.Context())
		acct.mu.Lock()
		defer acct.mu.Unlock()
		return acct.lease.tokens.free
	}
	freshAccount := touchAccount(client, "a", l, 0)
	freeTokens := requestLease(freshAccount)
	if freshAccount == evictedAccount || freeTokens == 0 {
		t.Fatalf("setup: got %d tokens, want a new accountState with at least one token", freeTokens)
	}
	freeTokens += requestLease(evictedAccount)
	if leasedTokens := server.Usage("a", l).LeasedTokens; leasedTokens != freeTokens {
		t.Errorf("the node holds %d tokens, but the cluster counts %d", freeTokens, leasedTokens)
	}
}

// An account with a lease request in flight is not evicted, because the response has to be applied
// to the account's state.
func TestAccountWithPendingRequestIsNotEvicted(t *testing.T) {
	client := NewClient(Config{Node: 1, LeaseServer: stubLeaseServer{}}, 1)
	acct := touchAccount(client, "a", generousLimits, -leaseIdleTimeout)
	for i, inFlight := range []bool{true, false} {
		acct.mu.Lock()
		acct.pendingLeaseRequest.isInFlight = inFlight
		acct.mu.Unlock()
		client.maintainLeasesAndEvictIdle(time.Duration(i) * time.Second)
		if acct.evictable == inFlight {
			t.Errorf("request in flight = %v: got evictable = %v", inFlight, acct.evictable)
		}
	}
}

func TestUpdateAccountPlanChangesOnlyThatAccountAndItsQuotas(t *testing.T) {
	c := NewClient(Config{Node: 1}, 1)
	wantChanged := map[string]bool{
		"a": true, "a/2026-12": true, "a/2026-12-01 bytes": true, "b": false, "b/2026-12": false,
	}
	for name := range wantChanged {
		c.accounts.getOrCreateAndLock(name, Limits{}).mu.Unlock()
	}
	c.UpdateAccountPlan("a", func(string) (Limits, bool) {
		return Limits{Rate: 5, QuotaLimits: [3]int64{5, 5, 5}}, true
	})
	for name, want := range wantChanged {
		acct := c.accounts.byName[name]
		if changed := acct.limits.Rate == 5 && acct.queuedForLeaseRequest; changed != want {
			t.Errorf("%s: got changed %t, want %t", name, changed, want)
		}
		c.accounts.deleteNameLocked(name)
	}
	if len(c.accounts.quotaKeysByAccount) > 0 {
		t.Errorf("the index still has %v after all accounts were evicted", c.accounts.quotaKeysByAccount)
	}
}
