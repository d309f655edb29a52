package monitor

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/wal/message"
)

func TestPeriodNamesTheNodesThatHaveNotCountedAllOfIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := NewCoverage(1, time.Now())
		upFor := func(d time.Duration) []roster.Member {
			return []roster.Member{{Node: 1, Reachable: true},
				{Node: 2, Reachable: true, Summary: &roster.NodeSummary{UptimeSeconds: d.Seconds()}}}
		}
		unreachable := upFor(time.Hour)
		unreachable[1].Reachable = false

		for _, step := range []struct {
			name    string
			sleep   time.Duration
			members []roster.Member
			want    []uint16
		}{
			{"both have started", 59 * time.Minute, upFor(59 * time.Minute), []uint16{1, 2}},
			{"both have run for an hour", time.Minute, upFor(time.Hour), nil},
			{"node 2 is unreachable", 0, unreachable, []uint16{2}},
			{"node 2 has restarted", time.Minute, upFor(time.Second), []uint16{2}},
			{"node 2 was removed", 59 * time.Minute, nil, []uint16{2}},
			{"an hour after the removal", time.Minute, nil, nil},
		} {
			time.Sleep(step.sleep)
			if got := c.Period(time.Hour, step.members); !slices.Equal(got.UncountedNodes, step.want) {
				t.Errorf("%s: got %v, want %v", step.name, got.UncountedNodes, step.want)
			}
		}
	})
}

func TestPeriodStartsWithTheOldestOutcomeThatCounts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		counter := newOutcomeCounter()
		time.Sleep(2*time.Hour + 17*time.Second)
		start := NewCoverage(1, time.Time{}).Period(time.Hour, nil).Start
		email := &message.Record{Message: message.Message{Channel: message.ChannelEmail}}
		for status, at := range map[message.Status]time.Time{
			message.Failed: start, message.Expired: start.Add(-time.Millisecond)} {
			counter.Record([]sink.OutcomeChange{
				{Record: email, After: sink.DeliveryOutcome{Status: status, At: at}}})
		}
		if got := counter.Totals().LastHour["email"].Failed; got["failed"] != 1 || len(got) != 1 {
			t.Errorf("got %v, want only the failure at %v", got, start)
		}
	})
}

func TestTopAccountsArePartialIfANodeMayHaveLeftOneOut(t *testing.T) {
	others := map[string]int64{"acme": 1}
	for i := range maxSharedAccounts {
		others[fmt.Sprint("shop", i)] = 2
	}
	for name, c := range map[string]struct {
		peer        map[string]int64
		want        int64
		wantPartial bool
	}{
		"idle":            {map[string]int64{}, 90, false},
		"busy":            {map[string]int64{"acme": 5}, 95, false},
		"busy for others": {others, 90, true},
		"not counting":    {nil, 90, true},
	} {
		report := roster.DeliveryReport{BusiestAccounts: SelectBusiestAccounts(c.peer)}
		top, isPartial := SumDeliveries(
			roster.DeliveryReport{BusiestAccounts: map[string]int64{"acme": 90}},
			[]roster.Member{{Reachable: true, Summary: &roster.NodeSummary{Deliveries: report}}},
		).TopAccounts()
		if top[0].MessagesInWindow != c.want || isPartial != c.wantPartial || len(top) > maxTopAccounts {
			t.Errorf("with a peer that is %s: got %v, partial: %v", name, top, isPartial)
		}
	}
}
