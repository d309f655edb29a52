package dispatch_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink/dispatch"
	"forebay/wal/message"
)

func TestPauseHoldsOnlyItsCampaignAndEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		insert := func(account, endpoint, clientRef string) {
			m := newWebhook(account, endpoint, 0)
			m.ClientRef, m.SendAt = clientRef, time.Now().Add(2*time.Second)
			queue.insert(true, m)
		}
		insert("a", "paused", "sale")
		insert("a", "other", "order")
		insert("b", "live", "sale")
		event := newWebhook("a", "event", 0)
		event.EventClientRef, event.SendAt = "sale", time.Now().Add(2*time.Second)
		queue.insert(true, event)
		time.Sleep(time.Second)
		sale, pausedAt := dispatch.Campaign{Account: "a", ClientRef: "sale", Mode: message.LiveOnly}, time.Now()
		isEarlier := func(id message.ID) bool { return id.Time().Before(pausedAt) }
		h.PauseCampaign(sale, isEarlier)
		h.PauseCampaign(dispatch.Campaign{Account: "b", ClientRef: "sale", Mode: message.TestOnly}, isEarlier)
		insert("a", "later", "sale")
		for _, want := range [][]string{
			{"a later 0", "a other 0", "b live 0"},
			{"a event 0", "a later 0", "a other 0", "a paused 0", "b live 0"},
		} {
			time.Sleep(time.Minute)
			if got := slices.Sorted(slices.Values(channel.acceptedMessageBodies())); !slices.Equal(got, want) {
				t.Errorf("got %q, want %q", got, want)
			}
			h.ResumeCampaign(sale)
		}
	})
}

// A crash or a failover can leave a message with the status sending, which cannot be canceled. The
// pause must neither hold it, because the cancellation could then never finish, nor send it.
func TestInterruptedMessageOfPausedCampaignBecomesCancelable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel)})
		defer h.stop()
		h.PauseCampaign(dispatch.Campaign{Account: "a", ClientRef: "sale"}, func(message.ID) bool { return true })

		m := newWebhook("a", "endpoint", 0)
		m.ClientRef, m.Status = "sale", message.Sending
		queue.insert(true, m)
		time.Sleep(time.Minute)

		if err := h.CancelAll(t.Context(), "a", func(message.CancelCounts) {}); err != nil {
			t.Fatal(err)
		}
		if s := queue.soleMessageState(); s.Status != message.Canceled || !s.MaybeSent {
			t.Errorf("got the status %v with maybe_sent %v, want canceled and true", s.Status, s.MaybeSent)
		}
		if sent := channel.acceptedMessageBodies(); len(sent) > 0 {
			t.Errorf("%q was sent", sent)
		}
	})
}
