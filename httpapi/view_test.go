package httpapi

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/wal/message"
)

// A delivery attempt that the provider throttled is stored with the same number as the previous
// attempt. The API must nevertheless number the attempts consecutively.
func TestAttemptsAreNumberedConsecutively(t *testing.T) {
	for name, test := range map[string]struct{ storedNumbers, want []int }{
		"none":                    {nil, nil},
		"throttled first":         {[]int{0, 0, 1}, []int{1, 2, 3}},
		"throttled later":         {[]int{1, 1, 2, 2}, []int{1, 2, 3, 4}},
		"oldest attempts dropped": {[]int{7, 7, 8}, []int{7, 8, 9}},
	} {
		var storedAttempts []message.Attempt
		for _, n := range test.storedNumbers {
			storedAttempts = append(storedAttempts, message.Attempt{Number: n})
		}
		var got []int
		for _, v := range newAttemptViews(&message.Record{State: message.State{Attempts: storedAttempts}}) {
			got = append(got, v.Number)
		}
		if diff := cmp.Diff(test.want, got); diff != "" {
			t.Errorf("%s: want (-), got (+):\n%s", name, diff)
		}
	}
}

// Providers report times in whole seconds, so a message can appear to have been delivered before it
// was sent. The API must still show the message's timestamps in order.
func TestMessageViewTimestampsAreInOrder(t *testing.T) {
	acceptedAt := time.Date(2026, 12, 1, 10, 0, 5, 640e6, time.UTC)
	wholeSecond, sentAt := acceptedAt.Truncate(time.Second), acceptedAt.Add(70*time.Millisecond)
	r := message.Record{ID: message.NewID(uint64(acceptedAt.UnixMilli()), 0, 1, message.Normal, 1)}
	for name, c := range map[string]struct{ state, want message.State }{
		"delivered": {message.State{SentAt: sentAt, DeliveredAt: wholeSecond},
			message.State{SentAt: sentAt, DeliveredAt: sentAt}},
		"read": {message.State{SentAt: wholeSecond, ReadAt: wholeSecond},
			message.State{SentAt: acceptedAt, ReadAt: acceptedAt}},
		"undelivered": {message.State{SentAt: sentAt, FailedAt: wholeSecond},
			message.State{SentAt: sentAt, FailedAt: sentAt}},
		"later": {message.State{SentAt: sentAt, DeliveredAt: sentAt.Add(time.Hour)},
			message.State{SentAt: sentAt, DeliveredAt: sentAt.Add(time.Hour)}},
		"failed": {message.State{FailedAt: sentAt}, message.State{FailedAt: sentAt}},
		"failure after delivery": {message.State{Status: message.Read, ReadAt: sentAt, FailedAt: sentAt},
			message.State{ReadAt: sentAt}},
	} {
		r.State = c.state
		got := NewMessageView(&r)
		if !got.SentAt.Equal(c.want.SentAt) || !got.DeliveredAt.Equal(c.want.DeliveredAt) ||
			!got.ReadAt.Equal(c.want.ReadAt) || !got.FailedAt.Equal(c.want.FailedAt) {
			t.Errorf("%s: %v", name, got)
		}
	}
}
