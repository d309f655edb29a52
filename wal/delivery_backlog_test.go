package wal

import (
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// The WAL is never without a critical email, but only the newsletter is old.
func TestOldMessageDoesNotAgeOtherPriorities(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		appendEmail := func(priority message.Priority) {
			mustAppend(t, l,
				&message.Message{Account: "acme", Channel: message.ChannelEmail, Priority: priority})
		}
		appendEmail(message.Critical)
		first, err := l.NextBatch(t.Context(), 1, 0)
		if err != nil {
			t.Fatal(err)
		}
		appendEmail(message.Low)
		time.Sleep(time.Minute)
		appendEmail(message.Critical)
		if err := l.Complete(t.Context(), first); err != nil {
			t.Fatal(err)
		}
		critical := l.DeliveryBacklogByChannel(message.Critical)["email"]
		low := l.DeliveryBacklogByChannel(message.Low)["email"]
		if critical.Count != 1 || critical.OldestAge > time.Second ||
			low.Count != 1 || low.OldestAge < time.Minute {
			t.Errorf("got %+v critical and %+v low, want one new and one old email", critical, low)
		}
	})
}
