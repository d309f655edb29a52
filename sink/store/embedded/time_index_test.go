package embedded

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

const scheduleTTL = 10 * time.Minute

// schedule inserts count webhooks that are due after delay, and expire scheduleTTL later.
func (f *fixture) schedule(account string, count int, delay time.Duration) []message.Record {
	batch := make([]message.Record, count)
	for i := range batch {
		r := f.newRecord(message.Message{Account: account, TTL: scheduleTTL})
		r.Channel, r.Destination = message.ChannelWebhook, "destination"
		if delay > 0 {
			r.SendAt = r.AcceptedAt().Add(delay)
		}
		batch[i] = r
	}
	return f.insert(batch...)
}

func (f *fixture) deferDelivery(r message.Record, isRetry bool, delay time.Duration) {
	change := sink.DeliveryChange{Delivery: &sink.Delivery{Record: r}, State: r.State, RetryDelay: delay}
	if isRetry {
		change.State.Attempts = []message.Attempt{{Number: 1, Outcome: "temporary_failure"}}
	}
	if err := f.RecordChanges(f.t.Context(), []sink.DeliveryChange{change}); err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) markDue(limit int) (ids []message.ID, nextDue time.Duration) {
	f.t.Helper()
	ready, nextDue, err := f.MarkDueDeliveriesReady(f.t.Context(), limit)
	if err != nil {
		f.t.Fatal(err)
	}
	for _, d := range ready {
		ids = append(ids, d.Record.ID)
	}
	return ids, nextDue
}

func (f *fixture) wantTimeKeys(ungroupedDue, groupedDue, ungroupedExpiry, groupedExpiry int) {
	f.t.Helper()
	n := f.countEntriesByKeyPrefix()
	got := []int{n[keyPrefixDeferredDelivery], n[keyPrefixDeferredByGroup], n[keyPrefixDeliveryExpiry],
		n[keyPrefixExpiryByGroup]}
	if want := []int{ungroupedDue, groupedDue, ungroupedExpiry, groupedExpiry}; !slices.Equal(got, want) {
		f.t.Errorf("the indexes t, T, o and O have %v keys, want %v", got, want)
	}
}

// rewriteAsFormat2 moves deliveries to the indexes of format version 2, and reopens the store.
func (f *fixture) rewriteAsFormat2(deliveries []message.Record) {
	f.t.Helper()
	err := f.update(f.t.Context(), "test", func(w *writer) error {
		for _, d := range deliveries {
			r, err := w.readEnvelope(d.ID)
			if err != nil {
				return err
			}
			grouped := indexEntries(&r)
			r.isGrouped = false
			w.setKey(messageStateKey(r.ID), appendMutableState(nil, &r))
			w.replaceIndexEntries(grouped, indexEntries(&r))
		}
		return nil
	})
	if err != nil {
		f.t.Fatal(err)
	}
	f.reopen()
}

func TestDeliveriesFromBeforeFinalizationStayDue(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		campaign, moved := f.schedule("campaign", 10, time.Minute), f.schedule("bystander", 1, 0)[0]
		f.deferDelivery(moved, true, time.Hour)
		f.rewriteAsFormat2(append(campaign, moved))
		f.wantTimeKeys(11, 0, 11, 0)

		f.deferDelivery(moved, true, 2*time.Minute)
		f.wantTimeKeys(10, 1, 10, 1)
		f.reopen()
		backlogs, _, err := f.Backlog(t.Context())
		for _, b := range backlogs {
			if want := map[string][2]int{"campaign": {10, 10}, "bystander": {1, 0}}[b.Account]; [2]int{
				b.DeferredCount, b.ScheduledCount,
			} != want {
				t.Errorf("got %+v, want %v deferred and scheduled", b, want)
			}
		}
		if err != nil || len(backlogs) != 2 {
			t.Errorf("got %d backlogs and the error %v", len(backlogs), err)
		}

		time.Sleep(2 * time.Minute)
		if ids, _ := f.markDue(2); !slices.Contains(ids, moved.ID) || !slices.Contains(ids, campaign[0].ID) {
			t.Errorf("got %v, want the retry and the campaign's first message", ids)
		}
		f.wantTimeKeys(9, 0, 9, 2)
		time.Sleep(scheduleTTL)
		expired, err := f.ListExpired(t.Context(), 100)
		if err != nil || len(expired) != 11 {
			t.Fatalf("got %d expired deliveries and the error %v, want 11", len(expired), err)
		}
		for _, d := range expired {
			d.Record.Status = message.Expired
			f.saveMessageStates(d.Record)
		}
		f.wantTimeKeys(0, 0, 0, 0)
	})
}

func TestCorruptMessagesDoNotBlockTheirGroup(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		records := f.schedule("account", 5, time.Minute)
		for _, r := range records[:4] {
			f.corruptMessageState(r.ID)
		}
		time.Sleep(time.Minute)
		f.markDue(2)
		f.markDue(2)
		if ids, nextDue := f.markDue(2); !slices.Equal(ids, []message.ID{records[4].ID}) || nextDue >= 0 {
			t.Errorf("got %v and the next due in %v, want only the intact message", ids, nextDue)
		}
	})
}

func TestDeliveryStaysDueIfMarkingFails(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		f.schedule("account", 3, time.Minute)
		time.Sleep(time.Minute)
		ctx, cancel := context.WithCancel(t.Context())
		f.Store.cfg.Hooks.Router = sinktest.Router{CallbackOf: func(*message.Record) *message.Record {
			cancel()
			return nil
		}}
		if _, _, err := f.MarkDueDeliveriesReady(ctx, 10); !errors.Is(err, context.Canceled) {
			t.Fatalf("got %v, want the transaction to be abandoned", err)
		}
		if ids, _ := f.markDue(10); len(ids) != 3 {
			t.Errorf("%d of 3 deliveries are still due", len(ids))
		}
	})
}

// The dispatcher looks for expired deliveries every second. Each message that was sent in time has
// left a tombstone in the index. One attempt, at the front of those, is still in flight.
func TestSearchForExpiredDeliveriesSkipsEachTombstoneOnce(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := openMeasuredStore(t).(*measuredStore)
		f := &fixture{Store: s.Store, t: t, lastAcceptedAt: time.Now()}
		sent := f.schedule("account", 1, 0)
		time.Sleep(time.Minute)
		sent = append(sent, f.schedule("account", 2000, 0)...)
		inFlight := sent[1].ID
		sent = slices.Delete(sent, 1, 2)
		for i := range sent {
			sent[i].Status = message.Delivered
		}
		f.saveMessageStates(sent...)
		s.Flush(t)
		blocksRead := func() int {
			return s.CountPages(t, func() {
				if expired, err := s.ListExpired(t.Context(), 10, inFlight); err != nil || len(expired) > 0 {
					t.Errorf("got %d expired deliveries and the error %v", len(expired), err)
				}
			})
		}
		time.Sleep(scheduleTTL - time.Minute)
		first, idle := blocksRead(), blocksRead()
		time.Sleep(time.Minute)
		if all, again := blocksRead(), blocksRead(); first > all/4 || idle > 0 || again > all/4 {
			t.Errorf("read %d and %d blocks after the first expiry time, and %d and %d after the others",
				first, idle, all, again)
		}
	})
}

func TestEarlyReportOfTemporaryFailureLeavesNoExpiryKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.Hooks.Router = sinktest.Router{} })
		r := f.newRecord(message.Message{Account: "acme", TTL: 2 * time.Hour})
		r.Channel, r.Destination = message.ChannelWhatsApp, "destination"
		r = f.insert(r)[0]

		err := f.ApplyReports(t.Context(), []message.Report{{
			Channel: r.Channel, ProviderID: "wamid.1", Status: message.Queued, At: time.Now(),
			Failure: &message.Failure{Code: "busy", Retryable: true},
		}})
		if err != nil {
			t.Fatal(err)
		}

		r.Status, r.ProviderID, r.SentAt = message.Sent, "wamid.1", time.Now()
		r.Attempts = []message.Attempt{{Number: 1, At: time.Now(), Outcome: "sent"}}
		f.saveMessageStates(r)
		f.wantTimeKeys(0, 1, 0, 1)

		r.Status = message.Expired
		f.saveMessageStates(r)
		f.wantTimeKeys(0, 0, 0, 0)
	})
}

// The dispatcher would try to finalize such a message again and again.
func TestLeftoverExpiryKeyOfFinishedMessageIsIgnored(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		id := f.schedule("acme", 1, 0)[0].ID
		err := f.update(t.Context(), "test", func(w *writer) error {
			r, err := w.readEnvelope(id)
			r.Status = message.Expired
			w.setKey(messageStateKey(id), appendMutableState(nil, &r))
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		f.wantTimeKeys(0, 0, 0, 1)

		time.Sleep(scheduleTTL)
		if expired, err := f.ListExpired(t.Context(), 100); err != nil || len(expired) > 0 {
			t.Errorf("got %d expired deliveries and the error %v, want none", len(expired), err)
		}
	})
}
