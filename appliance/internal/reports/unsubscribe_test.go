package reports

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// slowTracker is a Tracker whose lookups take a second.
type slowTracker struct{ Tracker }

func (slowTracker) GetWithContent(context.Context, string, message.ID) (message.Record, error) {
	time.Sleep(time.Second)
	return message.Record{}, nil
}

func (slowTracker) ApplyReports(context.Context, []message.Report) error { return nil }

func (slowTracker) UpdateSuppressions(context.Context, []message.Suppression, int) error { return nil }

type namelessChannels struct{ noCallbackURL }

func (namelessChannels) SenderName(*message.Message) string { return "" }

func TestOneUnsubscribeLinkRunsOneQueryAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newUnconfiguredHandler(Config{Tracker: slowTracker{}, Channels: namelessChannels{}})
		unsubscribe := func(id message.ID) {
			if _, err := h.unsubscribeRecipient(t.Context(), id, true); err != nil {
				t.Error(err)
			}
		}
		var flood sync.WaitGroup
		start := time.Now()
		for range 100 {
			flood.Go(func() { unsubscribe(message.ID{1}) })
		}
		synctest.Wait()
		unsubscribe(message.ID{2})
		if got := time.Since(start); got != time.Second {
			t.Errorf("another recipient's request took %v, want 1s", got)
		}
		flood.Wait()
		if got := time.Since(start); got != 100*time.Second {
			t.Errorf("100 requests with one link took %v, want 100s", got)
		}
	})
}

// signingChannels issues unsubscribe tokens whose signature is just a hash of the ID.
type signingChannels struct{ namelessChannels }

func (signingChannels) UnsubscribeToken(id message.ID) (string, error) {
	return id.String() + "." + hashText(id.String()), nil
}

func TestUnsubscribeLinkIsValidOnlyForItsOwnMessage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newUnconfiguredHandler(Config{Tracker: slowTracker{}, Channels: signingChannels{}})
		own := message.RandomID(time.Now(), 1, message.Normal)
		other := message.RandomID(time.Now(), 1, message.Normal)

		for _, id := range []message.ID{own, other} {
			_, err := h.Unsubscribe(t.Context(), id.String()+"."+hashText(own.String()), true)
			if (err == nil) != (id == own) {
				t.Errorf("signed for this message = %v: got %v", id == own, err)
			}
		}
	})
}
