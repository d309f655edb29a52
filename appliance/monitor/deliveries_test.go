package monitor

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/endpoint"
	"forebay/raftstate/limiter"
	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/wal/message"
)

func TestOutcomesLeaveTheirWindows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c OutcomeCounter
		c.Record([]sink.DeliveryOutcome{
			{Channel: message.ChannelEmail, Status: message.Sent, Duration: 128 * time.Millisecond},
			{Channel: message.ChannelEmail, Status: message.Sent, Duration: 4096 * time.Millisecond},
			{Channel: message.ChannelEmail, Status: message.Expired}})
		all, none := OutcomeSummary{2, 1, Quantiles{.128, 4.096, 4.096}, "expired"}, OutcomeSummary{}
		for _, step := range []struct {
			sleep        time.Duration
			minute, hour OutcomeSummary
		}{{59 * time.Second, all, all}, {time.Second, none, all}, {59 * time.Minute, none, none}} {
			time.Sleep(step.sleep)
			minute, hour := c.Totals()
			if summarizeOutcomes(minute["email"]) != step.minute ||
				summarizeOutcomes(hour["email"]) != step.hour {
				t.Errorf("got %v and %v, want %+v", minute, hour, step)
			}
		}
	})
}

func TestSharedStoreIsCountedByANodeThatReachesIt(t *testing.T) {
	emails := func(n int) map[string]roster.Waiting {
		return map[string]roster.Waiting{"email": {Count: n}}
	}
	sums, accuracy := sumBacklogs([]roster.Backlog{
		{WAL: emails(1), Store: emails(900)},
		{WAL: emails(2), Store: emails(40), StoreCounted: true, StoreEstimated: true}}, true)
	if sums["email"].Count != 43 || accuracy.Uncounted != nil || !accuracy.Estimated {
		t.Errorf("got %v with accuracy %+v, want an estimate of 43", sums, accuracy)
	}
}

func BenchmarkRank100000Accounts(b *testing.B) {
	var ids []message.AccountID
	backlog := roster.Backlog{Store: map[string]roster.Waiting{}}
	for i := range 100_000 {
		id := fmt.Sprint("customer-", i*7919%100_000)
		ids = append(ids, message.AccountID(id))
		backlog.Store[id] = roster.Waiting{Count: i % 100, OldestSeconds: 60}
	}
	a := Accounts{Source: idleAccounts{}}
	b.ReportAllocs()
	for b.Loop() {
		a.rank(ids, "", []NodeAccountCounts{{Backlog: backlog}})
	}
}

// idleAccounts is an AccountSource in which all accounts exist, without traffic or endpoints.
type idleAccounts struct{ AccountSource }

func (idleAccounts) Exists(message.AccountID) bool                { return true }
func (idleAccounts) ListBusiest() []limiter.AccountTraffic        { return nil }
func (idleAccounts) ListUnhealthyEndpoints() []*endpoint.Endpoint { return nil }
