package drain_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/drain"
	"forebay/wal/message"
)

// fakeStops is a drain.Stops.
type fakeStops struct{ erasesByID sync.Map }

func (s *fakeStops) cancel(id message.ID) { s.erasesByID.Store(id, false) }
func (s *fakeStops) erase(id message.ID)  { s.erasesByID.Store(id, true) }

func (s *fakeStops) BeforeInsert(records []message.Record) {
	for i := range records {
		r := &records[i]
		if erases, ok := s.erasesByID.Load(r.ID); ok && erases.(bool) {
			*r = r.Tombstone()
		} else if ok {
			r.State = r.AsCanceled()
		}
	}
}

func (f *fixture) wantStored(id message.ID, status message.Status, maybeSent bool) {
	f.t.Helper()
	if r, err := f.store.Get(f.t.Context(), "", id); err != nil || r.Status != status || r.MaybeSent != maybeSent {
		f.t.Errorf("%s: got %v, MaybeSent %v, error %v; want %v and %v", id, r.Status, r.MaybeSent, err,
			status, maybeSent)
	}
}

// The worker has read the message before the stop, and keeps failing to insert it.
func TestStopAppliesToRetriedInsert(t *testing.T) {
	refused := &sink.UnavailableError{Err: errors.New("connection refused")}
	for name, test := range map[string]struct {
		err       error
		maybeSent bool
	}{
		"refused":         {refused, false},
		"unknown outcome": {&sink.UnavailableError{Err: errors.New("reset"), OutcomeUnknown: true}, true},
		"partly stored":   {errors.Join(sink.ErrPartlyStored, refused), true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, stops := newFixture(t), &fakeStops{}
				var isUp atomic.Bool
				f.store.BeforeInsert = func(context.Context) error {
					if isUp.Load() {
						return nil
					}
					return test.err
				}
				defer f.start(drain.Config{Workers: 1, Stops: stops}).stop()
				id := f.appendMessageCopies(webhookMessage("a"), 1)[0]
				time.Sleep(5 * time.Second)

				stops.cancel(id)
				isUp.Store(true)
				time.Sleep(5 * time.Second)
				f.wantStored(id, message.Canceled, test.maybeSent)
			})
		})
	}
}

// The insert of all four messages times out, so that it is retried in parts.
func TestErasedMessagesLeaveWALThroughSplitBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, stops := newFixture(t), &fakeStops{}
		f.timePerRecord, f.insertTimeout = 10*time.Second, 30*time.Second
		ids := f.appendMessageCopies(webhookMessage("a"), 4)
		stops.erase(ids[0])
		var drainedCount atomic.Int64
		onDrained := func(entries []message.Entry) { drainedCount.Add(int64(len(entries))) }
		defer f.start(drain.Config{Workers: 1, Stops: stops, OnDrained: onDrained}).stop()
		time.Sleep(35 * time.Second)
		stops.erase(ids[3])
		time.Sleep(time.Minute)

		f.wantInsertSizes(4, 2, 2)
		if n := drainedCount.Load(); n != 4 || f.remainingInWAL() != 0 {
			t.Errorf("%d of 4 messages were drained, and %d remain", n, f.remainingInWAL())
		}
		for i, wantBody := range []string{"", "hello", "hello", ""} {
			if r, err := f.store.Get(t.Context(), "", ids[i]); err != nil || r.Body != wantBody {
				t.Errorf("message %d: got the body %q and the error %v, want %q", i, r.Body, err, wantBody)
			}
		}
	})
}

func TestStopAppliesToEntriesFromOutsideTheWAL(t *testing.T) {
	for _, reinsert := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			f, stops := newFixture(t), &fakeStops{}
			p := f.start(drain.Config{Stops: stops})
			defer p.stop()
			m := webhookMessage("a")
			e := message.Entry{ID: message.NewID(1, 0, 2, m.Priority, 0), Payload: m.AppendEncoded(nil)}

			stops.cancel(e.ID)
			if err := p.StoreEntries(t.Context(), []message.Entry{e}, reinsert); err != nil {
				t.Fatal(err)
			}
			f.wantStored(e.ID, message.Canceled, reinsert)
		})
	}
}

func TestEntryIsStoredWithItsStateFromTheWAL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		id := f.appendMessageCopies(webhookMessage("a"), 1)[0]
		f.encodedStateByID[id] = (&message.State{Status: message.Canceled}).AppendEncoded(nil)
		defer f.start(drain.Config{Stops: &fakeStops{}}).stop()
		time.Sleep(time.Second)
		f.wantStored(id, message.Canceled, false)
	})
}

// A message that may have been stored may also have been sent, even if the store lacks the message,
// because a failover may have lost it.
func TestMessageFromBeforeRestartIsMaybeSentIfDue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, stops := newFixture(t), &fakeStops{}
		scheduled := webhookMessage("a")
		scheduled.SendAt = time.Now().Add(time.Hour)
		ids := f.appendMessageCopies(webhookMessage("a"), 2)
		notDue := f.appendMessageCopies(scheduled, 1)[0]

		f.store.SetDown("connection refused")
		defer f.start(drain.Config{Stops: stops}).stop()
		afterRestart := f.appendMessageCopies(webhookMessage("a"), 1)[0]
		for _, id := range []message.ID{ids[1], notDue, afterRestart} {
			stops.cancel(id)
		}
		f.store.SetDown("")
		time.Sleep(time.Second)

		f.wantStored(ids[0], message.Queued, true)
		f.wantStored(ids[1], message.Canceled, true)
		f.wantStored(notDue, message.Canceled, false)
		f.wantStored(afterRestart, message.Canceled, false)
	})
}
