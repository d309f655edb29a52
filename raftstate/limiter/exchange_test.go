package limiter

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// alwaysOneNode is a LocalConfig.NodeCount function. With one node, a plan's limits are not
// divided among nodes.
func alwaysOneNode() int64 { return 1 }

// startSingleNodeClient runs the Client of a single-node cluster. Every account has the limits l,
// and the rate limit window is one hour.
func startSingleNodeClient(t *testing.T, l Limits) (client *Client, stop func()) {
	t.Helper()
	return startClientWithServer(t, NewLocalServer(LocalConfig{NodeCount: alwaysOneNode,
		Plans: fakePlans{fixedWindow(time.Hour), func(string) (Limits, bool) { return l, true }}}))
}

func startClientWithServer(t *testing.T, server LeaseServer) (client *Client, stop func()) {
	t.Helper()
	client = NewClient(Config{Node: 1, LeaseServer: server}, 1)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- client.Run(ctx, time.Second) }()
	return client, func() { cancel(); <-done }
}

// A lease request that a caller is waiting for is sent immediately. A request that only reports
// usage waits for leaseRequestBatchDelay.
func TestUrgentRequestSkipsBatchDelay(t *testing.T) {
	// These limits are so low that every message triggers a usage report.
	l := Limits{Rate: 16, Burst: 16, MaxConcurrent: 4}
	synctest.Test(t, func(t *testing.T) {
		client, stop := startSingleNodeClient(t, l)
		defer stop()
		start := time.Now()
		p, decision := client.Admit(t.Context(), "cold", l)
		got, _ := p.AcquireTokens(t.Context(), 1, 0)
		if took := time.Since(start); got != 1 || took >= leaseRequestBatchDelay {
			t.Fatalf("first request of an account: got %d tokens after %v (%+v), want 1 without delay",
				got, took, decision)
		}
		time.Sleep(minLeaseRequestInterval)
		synctest.Wait()
		leaseRequestsBefore := client.stats.succeededLeaseRequests.Load()
		p.ChargeOrRefundTokens(1)
		p.Release()
		time.Sleep(leaseRequestBatchDelay - time.Millisecond)
		synctest.Wait()
		if n := client.stats.succeededLeaseRequests.Load(); n != leaseRequestsBefore {
			t.Errorf("got %d lease requests before batchDelay, want none", n-leaseRequestsBefore)
		}
		time.Sleep(minLeaseRequestInterval)
		synctest.Wait()
		if n := client.stats.succeededLeaseRequests.Load(); n != leaseRequestsBefore+1 {
			t.Errorf("got %d lease requests, want one with the report", n-leaseRequestsBefore)
		}
	})
}

func TestStartOfBurstNeedsNoLeaseRequest(t *testing.T) {
	l := Limits{Rate: 100_000, Burst: 10_000, MaxConcurrent: 1000}
	synctest.Test(t, func(t *testing.T) {
		client, stop := startSingleNodeClient(t, l)
		defer stop()
		p, _ := client.Admit(t.Context(), "a", l)
		p.Release()
		before := client.stats.succeededLeaseRequests.Load()
		for range l.MaxConcurrent / minPrefetchRateDivisor {
			if _, decision := client.Admit(t.Context(), "a", l); decision.Reason != ReasonNone {
				t.Fatalf("got %+v", decision)
			}
		}
		if n := client.stats.succeededLeaseRequests.Load() - before; n != 0 {
			t.Errorf("the requests waited for %d lease requests", n)
		}
	})
}

// When an account is far from its limit, accepting a few messages does not make the node send a
// usage report. The node reports that usage only when it renews its lease (its share of the
// account's limit). Until then, the other nodes do not know about the usage.
func TestUsageFarBelowLimitIsReportedOnlyOnLeaseRenewal(t *testing.T) {
	l := Limits{Rate: 1600, Burst: 1600, MaxConcurrent: 4}
	synctest.Test(t, func(t *testing.T) {
		client, stop := startSingleNodeClient(t, l)
		defer stop()
		server := client.cfg.LeaseServer.(*LocalServer)
		p, _ := client.Admit(t.Context(), "calm", l)
		got, _ := p.AcquireTokens(t.Context(), 3, 0)
		p.ChargeOrRefundTokens(got)
		p.Release()
		for _, test := range []struct {
			sleepDuration      time.Duration
			wantReportedTokens int64
		}{
			{0, 0}, {localLeaseDuration/2 - time.Second, 0},
			{accountMaintenanceInterval + leaseRequestBatchDelay + time.Second, 3},
		} {
			time.Sleep(test.sleepDuration)
			synctest.Wait()
			replicatedUsage := server.Usage("calm", l)
			usageWithUnreported := replicatedUsage
			usageWithUnreported.Leases = slices.Clone(replicatedUsage.Leases)
			client.AddUnreportedTokens("calm", &usageWithUnreported)
			if replicatedUsage.SpentTokens != test.wantReportedTokens || usageWithUnreported.SpentTokens != 3 ||
				usageWithUnreported.LeasedTokens != usageWithUnreported.Leases[0].Tokens ||
				usageWithUnreported.SpentTokens+usageWithUnreported.LeasedTokens != replicatedUsage.SpentTokens+
					replicatedUsage.LeasedTokens {
				t.Errorf("after another %v: the cluster has %+v, or %+v with unreported usage; want %d of 3 reported",
					test.sleepDuration, replicatedUsage,
					usageWithUnreported, test.wantReportedTokens)
			}
		}
	})
}

// flakyServer is a LeaseServer that fails every request while unreachable is set.
type flakyServer struct {
	*LocalServer
	unreachable atomic.Bool
}

// Exchange implements LeaseServer.
func (s *flakyServer) Exchange(ctx context.Context, req *Request) (*Response, error) {
	if s.unreachable.Load() {
		return nil, errors.New("server is unreachable")
	}
	return s.LocalServer.Exchange(ctx, req)
}

// A node shuts down before the cluster has acknowledged its report of how many tokens it used. The
// node must resend that report before it returns its unused tokens to the cluster.
func TestShutdownResendsUnacknowledgedUsageReport(t *testing.T) {
	// Limits so low that the node reports its usage after every message.
	l := Limits{Rate: 16, Burst: 16, MaxConcurrent: 4}
	synctest.Test(t, func(t *testing.T) {
		server := &flakyServer{LocalServer: NewLocalServer(LocalConfig{NodeCount: alwaysOneNode,
			Plans: fakePlans{fixedWindow(time.Hour), func(string) (Limits, bool) { return l, true }}})}
		client, stop := startClientWithServer(t, server)
		p, _ := client.Admit(t.Context(), "a", l)
		got, decision := p.AcquireTokens(t.Context(), 3, 0)
		server.unreachable.Store(true)
		p.ChargeOrRefundTokens(got)
		p.Release()
		time.Sleep(time.Second)
		if failedRequests := client.stats.failedLeaseRequests.Load(); failedRequests == 0 || got != 3 {
			t.Fatalf("got %d tokens (%+v) and %d failed reports, want 3 tokens and a failed report",
				got, decision, failedRequests)
		}
		go func() {
			time.Sleep(100 * time.Millisecond)
			server.unreachable.Store(false)
		}()
		stop()
		if u := server.Usage("a", l); u.SpentTokens != 3 || u.LeasedTokens != 0 {
			t.Errorf("after shutdown: got %d tokens spent and %d leased, want 3 and 0", u.SpentTokens, u.LeasedTokens)
		}
	})
}

// If several limits block a message, the rejection names the limit with the longest wait.
func TestRejectionReportsTheLimitWithLongestWait(t *testing.T) {
	for name, test := range map[string]struct {
		limits Limits
		want   RejectionReason
	}{
		"burst": {Limits{Rate: 100, Burst: 5, MaxConcurrent: 2}, ReasonBurstLimit},
		"rate":  {Limits{Rate: 5, Burst: 50, MaxConcurrent: 2}, ReasonRateLimit},
		"both":  {Limits{Rate: 5, Burst: 5, MaxConcurrent: 2}, ReasonRateLimit},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				client, stop := startSingleNodeClient(t, test.limits)
				defer stop()
				p, _ := client.Admit(t.Context(), "a", test.limits)
				defer p.Release()
				got, _ := p.AcquireTokens(t.Context(), 5, 0)
				p.ChargeOrRefundTokens(got)
				if extraTokens, decision := p.AcquireTokens(t.Context(), 1, 0); got != 5 || extraTokens != 0 ||
					decision.Reason != test.want {
					t.Errorf("acquired %d tokens, then %d with reason %v and retry after %v; want reason %v",
						got, extraTokens, decision.Reason, decision.RetryAfter, test.want)
				}
			})
		})
	}
}

// The response to a lease request can arrive at the very moment when the client's wait times out.
// The client must still notice the response, because no other response will follow.
func TestResponseAtTimeoutIsNotMissed(t *testing.T) {
	client := NewClient(Config{Node: 1, LeaseServer: stubLeaseServer{}}, 1)
	acct := client.accounts.getOrCreateAndLock("account", Limits{Rate: 1, Burst: 1, MaxConcurrent: 1})
	defer acct.mu.Unlock()
	for _, responded := range []bool{true, false} {
		client.waitForSignal = func(context.Context, time.Duration, <-chan struct{}, <-chan struct{}) wakeReason {
			if responded {
				acct.mu.Lock()
				acct.waiters.wakeAll()
				acct.mu.Unlock()
			}
			return wokenByTimeout
		}
		if got := client.awaitLeaseResponseAtMost(t.Context(), acct, time.Second); got != responded {
			t.Errorf("awaitResponseFor = %v, want %v", got, responded)
		}
	}
}
