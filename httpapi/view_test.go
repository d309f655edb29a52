package httpapi

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/wal/message"
)

// TestAttemptsAreNumbered: a throttled attempt is kept with the number of the one
// before it, and shown with its own.
func TestAttemptsAreNumbered(t *testing.T) {
	for name, test := range map[string]struct{ kept, want []int }{
		"none":            {nil, nil},
		"throttled first": {[]int{0, 0, 1}, []int{1, 2, 3}},
		"throttled later": {[]int{1, 1, 2, 2}, []int{1, 2, 3, 4}},
		"the last ones":   {[]int{7, 7, 8}, []int{7, 8, 9}},
	} {
		var list []message.Attempt
		for _, n := range test.kept {
			list = append(list, message.Attempt{Number: n})
		}
		var got []int
		for _, v := range newAttemptViews(list) {
			got = append(got, v.Number)
		}
		if diff := cmp.Diff(test.want, got); diff != "" {
			t.Errorf("%s: want (-), got (+):\n%s", name, diff)
		}
	}
}

// TestTimesAreInOrder: what a provider reports in whole seconds comes before nothing
// that led to it.
func TestTimesAreInOrder(t *testing.T) {
	accepted := time.Date(2026, 12, 1, 10, 0, 5, 640e6, time.UTC)
	second, sent := accepted.Truncate(time.Second), accepted.Add(70*time.Millisecond)
	r := message.Record{ID: message.NewID(uint64(accepted.UnixMilli()), 0, 1, message.Normal, 1)}
	for name, c := range map[string]struct{ is, want message.State }{
		"delivered":   {message.State{SentAt: sent, DeliveredAt: second}, message.State{SentAt: sent, DeliveredAt: sent}},
		"read":        {message.State{SentAt: second, ReadAt: second}, message.State{SentAt: accepted, ReadAt: accepted}},
		"undelivered": {message.State{SentAt: sent, FailedAt: second}, message.State{SentAt: sent, FailedAt: sent}},
		"later":       {message.State{SentAt: sent, DeliveredAt: sent.Add(time.Hour)}, message.State{SentAt: sent, DeliveredAt: sent.Add(time.Hour)}},
		"failed":      {message.State{FailedAt: sent}, message.State{FailedAt: sent}},
		"arrived":     {message.State{Status: message.Read, ReadAt: sent, FailedAt: sent}, message.State{ReadAt: sent}},
	} {
		r.State = c.is
		got := NewMessageView(&r)
		if !got.SentAt.Equal(c.want.SentAt) || !got.DeliveredAt.Equal(c.want.DeliveredAt) || !got.ReadAt.Equal(c.want.ReadAt) || !got.FailedAt.Equal(c.want.FailedAt) {
			t.Errorf("%s: %v", name, got)
		}
	}
}
