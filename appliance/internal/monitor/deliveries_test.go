package monitor

import (
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/compat"
	"forebay/wal/message"
)

func newOutcomeCounter() *OutcomeCounter {
	return NewOutcomeCounter(func(*message.Record) string { return "provider" })
}

func TestOutcomesLeaveTheirWindows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newOutcomeCounter()
		email := &message.Record{Message: message.Message{Channel: message.ChannelEmail}}
		for _, outcome := range []sink.DeliveryOutcome{
			{Status: message.Sent, At: time.Now(), Duration: 128 * time.Millisecond},
			{Status: message.Sent, At: time.Now(), Duration: 4096 * time.Millisecond},
			{Status: message.Expired, At: time.Now()}} {
			c.Record([]sink.OutcomeChange{{Record: email, After: outcome}})
		}
		all, none := OutcomeSummary{2, 1, Quantiles{.128, 4.096, 4.096}, "expired"}, OutcomeSummary{}
		for _, step := range []struct {
			sleep        time.Duration
			minute, hour OutcomeSummary
		}{{59 * time.Second, all, all}, {time.Second, none, all}, {59 * time.Minute, none, none}} {
			time.Sleep(step.sleep)
			report := c.Totals()
			minute, hour := report.LastMinute, report.LastHour
			if summarizeOutcomes(minute["email"]) != step.minute ||
				summarizeOutcomes(hour["email"]) != step.hour {
				t.Errorf("got %v and %v, want %+v", minute, hour, step)
			}
		}
	})
}

// Each change is applied as a store applies it, and reaches another node than the previous one.
func TestMessageCountsOnceByItsLatestOutcome(t *testing.T) {
	for _, c := range []struct {
		statuses     []message.Status
		pause        time.Duration
		sent, failed int
	}{
		{[]message.Status{message.Sent, message.Delivered, message.Read}, time.Minute, 1, 0},
		{[]message.Status{message.Sent, message.Undelivered}, time.Minute, 0, 1},
		{[]message.Status{message.Sent, message.Undelivered}, 2 * time.Hour, 0, 1},
		{[]message.Status{message.Sent, message.Queued}, time.Minute, 0, 0},
		{[]message.Status{message.Sent, message.Queued, message.Sent}, time.Minute, 1, 0},
		{[]message.Status{message.Expired, message.Delivered}, time.Minute, 1, 0},
		{[]message.Status{message.Sent, message.Undelivered, message.Read}, time.Minute, 1, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			nodes := []*OutcomeCounter{newOutcomeCounter(), newOutcomeCounter()}
			r := message.Record{Message: message.Message{Channel: message.ChannelWhatsApp}}
			r.Status = message.Queued
			for i, status := range c.statuses {
				time.Sleep(c.pause)
				previous := r.State
				switch r.Status = status; status {
				case message.Sent:
					r.SentAt = time.Now()
				case message.Undelivered, message.Expired:
					r.FailedAt = time.Now()
				}
				effects := sink.SideEffects{Format: new(compat.Tracker),
					Hooks: &sink.StoreHooks{Listener: outcomeListener{counter: nodes[i%2]}}}
				effects.CollectFromChange(&r, &previous, 1)
				effects.CallHooks(nil)
			}
			d := SumDeliveries(nodes[0].Totals(), []roster.Member{{Reachable: true,
				Summary: &roster.NodeSummary{Deliveries: nodes[1].Totals()}}})
			if got := d.LastHourOf("provider"); got.Sent != c.sent || got.Failed != c.failed {
				t.Errorf("%+v: got %+v for the provider", c, got)
			}
			if got := d.Channel("whatsapp").LastHour; got.Sent != c.sent || got.Failed != c.failed ||
				(got.TimeToSend.P50 > 0) != (c.sent > 0) {
				t.Errorf("%+v: got %+v", c, got)
			}
		})
	}
}

type outcomeListener struct {
	sinktest.Listener
	counter *OutcomeCounter
}

func (l outcomeListener) OnDeliveryOutcomes(changes []sink.OutcomeChange) { l.counter.Record(changes) }

func TestSharedStoreIsCountedByANodeThatReachesIt(t *testing.T) {
	emails := func(n int) map[string]roster.Waiting {
		return map[string]roster.Waiting{"email": {Count: n}}
	}
	sums, accuracy := sumBacklogs([]roster.Backlog{
		{WAL: emails(1), Store: emails(900)},
		{WAL: emails(2), Store: emails(40), StoreCounted: true, StoreEstimated: true}})
	if sums["email"].Count != 43 || accuracy.Uncounted != nil || !accuracy.Estimated {
		t.Errorf("got %v with accuracy %+v, want an estimate of 43", sums, accuracy)
	}
}
