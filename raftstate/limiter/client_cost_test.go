package limiter

import (
	"context"
	"fmt"
	"runtime"
	"testing"
	"testing/synctest"
	"time"
)

// generousLimits is a plan that no test exhausts.
var generousLimits = Limits{Rate: 100_000_000_000, Burst: 1_000_000_000, MaxConcurrent: 100_000}

func startClient(tb testing.TB, l Limits) *Client {
	tb.Helper()
	client := NewClient(Config{Node: 1, LeaseServer: NewLocalServer(LocalConfig{NodeCount: alwaysOneNode,
		Plans: fakePlans{fixedWindow(time.Minute), func(string) (Limits, bool) { return l, true }}})}, 1)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- client.Run(ctx, time.Second) }()
	tb.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			tb.Error(err)
		}
	})
	return client
}

func submitOneMessage(client *Client, account string) Decision {
	p, decision := client.Admit(context.Background(), account, generousLimits)
	if decision.Reason != ReasonNone {
		return decision
	}
	got, decision := p.AcquireTokens(context.Background(), 1, 0)
	p.ChargeOrRefundTokens(got)
	p.Release()
	return decision
}

func TestRateLimitCheckWithLeaseDoesNotAllocate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := startClient(t, generousLimits)
		submitOneMessage(client, "a")
		if n := testing.AllocsPerRun(1000, func() { submitOneMessage(client, "a") }); n >= 1 {
			t.Errorf("got %v allocations per decision, want none", n)
		}
	})
}

func TestIdleAccountUsesLittleMemory(t *testing.T) {
	const accounts = 20_000
	heapBytes := func() uint64 {
		runtime.GC()
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		return m.HeapAlloc
	}
	names := make([]string, accounts)
	for i := range names {
		names[i] = fmt.Sprintf("account-%d", i)
	}
	plans := func(string) (Limits, bool) { return Limits{Rate: 1000, Burst: 200, MaxConcurrent: 100}, true }
	heapBefore := heapBytes()
	s := NewState()
	s.Apply(1, &Request{Node: 1, Session: 1}, plans)
	for i, name := range names {
		s.Apply(1, &Request{
			Node: 1, Session: 1, Seq: uint64(i) + 1,
			Reports: []AccountLeaseReport{{Account: name, NeededTokens: 1, WantedSlots: 1}},
		},
			plans)
	}
	bytesPerAccount := (heapBytes() - heapBefore) / accounts
	t.Logf("%d bytes per account", bytesPerAccount)
	if bytesPerAccount > 400 {
		t.Errorf("got %d bytes per account, want under 400", bytesPerAccount)
	}
	later := (LeaseDuration + time.Hour).Milliseconds()
	s.DeleteIdleAccounts(later, s.IdleAccounts(later))
	if s.UsageByAccount.Len() != 0 {
		t.Errorf("got %d accounts in the state after all usage expired, want none", s.UsageByAccount.Len())
	}
	runtime.KeepAlive(names)
}
