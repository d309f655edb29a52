package limiter

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

func drawLimits(t *rapid.T) Limits {
	return Limits{Rate: rapid.Int64Range(1, 300).Draw(t, "rate"), Burst: rapid.Int64Range(1, 300).Draw(t, "burst"),
		MaxConcurrent: rapid.Int64Range(1, 20).Draw(t, "concurrent")}
}

// acquireUntilRejected submits single messages until one is rejected. It returns the number
// accepted and the rejection.
func acquireUntilRejected(client *Client, account string, l Limits) (n int64, decision Decision) {
	for {
		p, decision := client.Admit(context.Background(), account, l)
		if decision.Reason != ReasonNone {
			return n, decision
		}
		got, decision := p.AcquireTokens(context.Background(), 1, 0)
		p.ChargeOrRefundTokens(got)
		p.Release()
		if decision.Reason != ReasonNone {
			return n, decision
		}
		n += got
	}
}

// withSingleNode calls f with the Client of a single-node cluster, using virtual time. Because f
// runs in another goroutine, it must report a failure by returning an error instead of calling
// rt.Fatal.
func withSingleNode(t *testing.T, rt *rapid.T, window time.Duration, plans LimitsFunc, f func(client *Client) error) {
	var err error
	synctest.Test(t, func(*testing.T) {
		client := NewClient(Config{
			Node: 1,
			LeaseServer: NewLocalServer(LocalConfig{
				NodeCount: alwaysOneNode, Plans: fakePlans{fixedWindow(window), plans},
			}),
		}, 1)
		ctx, cancel := context.WithCancel(context.Background())
		done := make(chan error, 1)
		go func() { done <- client.Run(ctx, time.Second) }()
		defer func() { cancel(); <-done }()
		err = f(client)
	})
	if err != nil {
		rt.Fatal(err)
	}
}

func TestProperty11_LimitMatchesPlan(t *testing.T) {
	testenv.CheckProperty(t, func(rt *rapid.T) {
		limitsByAccount := map[string]Limits{"a": drawLimits(rt), "b": drawLimits(rt)}
		withSingleNode(t, rt, time.Hour, func(a string) (Limits, bool) {
			l, ok := limitsByAccount[a]
			return l, ok
		}, func(client *Client) error {
			for account, l := range limitsByAccount {
				n, decision := acquireUntilRejected(client, account, l)
				if want := min(l.Rate, l.Burst); n != want {
					return fmt.Errorf("%s: got a burst of %d, want %d with limits %+v", account, n, want, l)
				}
				// The reason must name the lower of the two limits. If the limits are equal, both
				// are exhausted. The reason must then be the rate limit, because the rate limit
				// blocks for longer than the burst limit.
				want := ReasonBurstLimit
				if l.Rate <= l.Burst {
					want = ReasonRateLimit
				}
				if decision.Reason != want {
					return fmt.Errorf("%s: got reason %s, want %s; limits %+v", account, decision.Reason, want, l)
				}
			}
			return nil
		})
	})
}

func TestProperty12_RetryAfterSuffices(t *testing.T) {
	testenv.CheckProperty(t, func(rt *rapid.T) {
		l := drawLimits(rt)
		pausesMillis := rapid.SliceOfN(rapid.IntRange(0, 40_000), 1, 8).Draw(rt, "pauses")
		withSingleNode(t, rt, time.Minute, func(string) (Limits, bool) { return l, true }, func(client *Client) error {
			for _, ms := range pausesMillis {
				time.Sleep(time.Duration(ms) * time.Millisecond)
				_, decision := acquireUntilRejected(client, "a", l)
				quota := client.Quota("a", l, time.Minute)
				if remainingQuota := map[RejectionReason]int64{
					ReasonRateLimit: quota.WindowRemaining, ReasonBurstLimit: quota.BurstRemaining,
				}[decision.Reason]; remainingQuota != 0 {
					return fmt.Errorf("rejected with reason %s, but the quota shows %d remaining: %+v",
						decision.Reason, remainingQuota, quota)
				}
				wait := (decision.RetryAfter + time.Second - 1) / time.Second * time.Second
				if wait < time.Second || wait > 90*time.Second {
					return fmt.Errorf("got a wait of %s, want between 1 s and 90 s", wait)
				}
				time.Sleep(wait)
				if n, decision := acquireUntilRejected(client, "a", l); n == 0 {
					return fmt.Errorf("rejected with reason %s after waiting %s; limits %+v", decision.Reason, wait, l)
				}
			}
			return nil
		})
	})
}

// inProcessCluster is a three-node cluster without Raft. The nodes share one State. When the State
// reclaims unused tokens, Client.ReturnUnusedLeases is called on every node, as in a real cluster.
type inProcessCluster struct {
	limitsForAccount LimitsFunc
	startedAt        time.Time
	nodes            [3]*Client

	mu    sync.Mutex // guards state
	state *State
}

// Exchange implements LeaseServer.
func (c *inProcessCluster) Exchange(_ context.Context, req *Request) (*Response, error) {
	c.mu.Lock()
	resp, accountsToReclaim := c.state.Apply(time.Since(c.startedAt).Milliseconds(), withAllNodesReachable(*req),
		c.limitsForAccount)
	c.mu.Unlock()
	for _, client := range c.nodes {
		client.ReturnUnusedLeases(accountsToReclaim)
	}
	return &resp, nil
}

// withThreeNodes runs f on virtual time, with the Clients of an inProcessCluster.
func withThreeNodes(t *testing.T, rt *rapid.T, plans LimitsFunc, f func(nodes []*Client) error) {
	var err error
	synctest.Test(t, func(*testing.T) {
		cluster := &inProcessCluster{limitsForAccount: plans, startedAt: time.Now(), state: NewState()}
		ctx, cancel := context.WithCancel(context.Background())
		var clientGoroutines sync.WaitGroup
		for i := range cluster.nodes {
			cluster.nodes[i] = NewClient(Config{Node: uint16(i + 1), LeaseServer: cluster}, uint64(i+1))
		}
		for _, client := range cluster.nodes {
			clientGoroutines.Go(func() { _ = client.Run(ctx, time.Second) })
		}
		defer clientGoroutines.Wait()
		defer cancel()
		err = f(cluster.nodes[:])
	})
	if err != nil {
		rt.Fatal(err)
	}
}

// A client moves from node to node, and sends to each node until it gets a rejection. After the
// client has waited for the rejection's RetryAfter, any node must admit the client. This must hold
// even if the remaining tokens are leased to another node at that time.
func TestProperty12_RetryAfterSufficesOnAnyNode(t *testing.T) {
	testenv.CheckProperty(t, func(rt *rapid.T) {
		l := drawLimits(rt)
		pauses := rapid.SliceOfN(rapid.IntRange(0, 40_000), 1, 8).Draw(rt, "pauses")
		nodeIndexes := rapid.SliceOfN(rapid.IntRange(0, 2), 2*len(pauses), 2*len(pauses)).Draw(rt, "visits")
		withThreeNodes(t, rt, func(string) (Limits, bool) { return l, true }, func(nodes []*Client) error {
			for i, ms := range pauses {
				time.Sleep(time.Duration(ms) * time.Millisecond)
				_, decision := acquireUntilRejected(nodes[nodeIndexes[2*i]], "a", l)
				wait := (decision.RetryAfter + time.Second - 1) / time.Second * time.Second
				if wait < time.Second || wait > 90*time.Second {
					return fmt.Errorf("round %d: got a wait of %s, want between 1 s and 90 s", i, wait)
				}
				time.Sleep(wait)
				if n, decision := acquireUntilRejected(nodes[nodeIndexes[2*i+1]], "a", l); n == 0 {
					return fmt.Errorf("round %d: rejected with reason %s after waiting %s; limits %+v",
						i, decision.Reason, wait, l)
				}
			}
			return nil
		})
	})
}

// When one node uses all of an account's concurrency slots, a second node must reject the account's
// requests promptly. At most one request may be rejected late. That request waits and then asks for
// a slot again, in case the first node has returned one.
func TestRequestOverConcurrencyLimitIsRejectedPromptly(t *testing.T) {
	l := Limits{Rate: 100, Burst: 100, MaxConcurrent: 2}
	testenv.CheckProperty(t, func(rt *rapid.T) {
		callers := rapid.IntRange(1, 20).Draw(rt, "calls")
		withThreeNodes(t, rt, func(string) (Limits, bool) { return l, true }, func(nodes []*Client) error {
			for range l.MaxConcurrent {
				p, decision := nodes[0].Admit(context.Background(), "a", l)
				if decision.Reason != ReasonNone {
					return fmt.Errorf("request within the concurrency limit was rejected: %+v", decision)
				}
				defer p.Release()
			}
			start := time.Now()
			latencies := make(chan time.Duration, callers)
			for range callers {
				go func() {
					if _, decision := nodes[1].Admit(context.Background(), "a",
						l); decision.Reason != ReasonConcurrencyLimit {
						latencies <- time.Hour
					}
					latencies <- time.Since(start)
				}()
			}
			lateCount := 0
			for range callers {
				switch d := <-latencies; {
				case d >= 2*slotRejectionCacheTTL:
					return fmt.Errorf("a request was admitted, or was rejected only after %v", d)
				case d >= slotRejectionCacheTTL:
					lateCount++
				}
			}
			if lateCount > 1 {
				return fmt.Errorf("%d of %d callers retried, want at most one", lateCount, callers)
			}
			return nil
		})
	})
}
