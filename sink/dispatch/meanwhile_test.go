package dispatch_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// suppress ends a message in the store, as a suppression list does.
func suppress(t *testing.T, v *storeView, id message.ID) {
	t.Helper()
	d, _, err := v.FindDelivery(t.Context(), id)
	if err == nil {
		state := message.State{Status: message.Suppressed}
		err = v.RecordChanges(t.Context(), []sink.Change{{Delivery: d, State: state}})
	}
	if err != nil {
		t.Fatal(err)
	}
}

// TestEndedDuringAnAttempt: the attempt goes on, but if it fails there is no other.
func TestEndedDuringAnAttempt(t *testing.T) {
	for _, want := range []message.Status{message.Canceled, message.Suppressed} {
		for _, answer := range []*sink.DeliveryError{said(sink.OutcomeTemporaryFailure, "451"), said(sink.OutcomeChannelStopped, "401")} {
			t.Run(want.String()+"/"+answer.ChannelCode, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					calls := make(chan message.ID, 1000)
					r := &receiver{answer: func(_ context.Context, d *sink.Delivery) error {
						calls <- d.Record.ID
						time.Sleep(time.Second)
						return new(*answer)
					}}
					v := newTable().process(1, 7)
					w := run(t, v, dispatch.Config{Settings: mails(r)})
					defer w.stop()
					v.insert(true, mailTo("a", "a.example", 1))
					id := <-calls
					if want == message.Suppressed {
						suppress(t, v, id)
						w.Evict([]message.ID{id})
						time.Sleep(2 * time.Second)
						w.Configure(mails(r)) // a sender that has stopped tries again at once
					} else if _, err := w.CancelAll(t.Context(), "a"); err != nil {
						t.Fatal(err)
					}
					time.Sleep(time.Hour)
					if n := v.count(); n[want] != 1 || len(calls) > 0 {
						t.Errorf("%v after %d more calls, want it %s after none", n, len(calls), want)
					}
				})
			})
		}
	}
}

// TestCanceledBeforeTheCall: an account is suspended and its messages are canceled, as when it is
// deleted, after one of them was picked and before it is sent.
func TestCanceledBeforeTheCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const call = 10 * time.Second // after which the store is asked about the second message
		r := &receiver{answer: func(context.Context, *sink.Delivery) error {
			time.Sleep(call)
			return nil
		}}
		var suspended atomic.Bool
		hold := func(string) string {
			if suspended.Load() {
				return sink.HoldSuspended
			}
			return ""
		}
		v := newTable().process(1, 7)
		oneByOne := map[string]dispatch.ChannelSettings{"email": {Channel: r, MaxConcurrency: 1}}
		w := run(t, v, dispatch.Config{Settings: dispatch.Settings{Channels: oneByOne}, AccountHoldReason: hold})
		defer w.stop()
		v.insert(true, mailTo("a", "a.example", 1), mailTo("a", "a.example", 2))
		time.Sleep(call - time.Second)
		v.mu.Lock()
		v.latency = 2 * time.Second
		v.mu.Unlock()
		time.Sleep(2 * time.Second) // the store has not answered yet
		v.mu.Lock()
		v.latency = 0
		v.mu.Unlock()
		suspended.Store(true)
		if _, err := w.CancelAll(t.Context(), "a"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		if n := v.count(); n[message.Canceled] != 1 || v.left() != 0 {
			t.Errorf("%v, want the second message canceled", n)
		}
	})
}

// TestSuppressedAtAnotherNode, which does not tell this one: a message that has waited in memory
// is not sent.
func TestSuppressedAtAnotherNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var calls atomic.Int32
		r := &receiver{answer: func(context.Context, *sink.Delivery) error {
			calls.Add(1)
			time.Sleep(10 * time.Second)
			return nil
		}}
		v := newTable().process(1, 7)
		oneByOne := map[string]dispatch.ChannelSettings{"email": {Channel: r, MaxConcurrency: 1}}
		w := run(t, v, dispatch.Config{Settings: dispatch.Settings{Channels: oneByOne}})
		defer w.stop()
		all := []message.Record{mailTo("a", "a.example", 1), mailTo("a", "a.example", 2), mailTo("a", "a.example", 3)}
		for i := range all {
			all[i].ID = message.NewID(uint64(time.Now().UnixMilli()), uint16(i), 1, message.Normal, uint64(i+1))
		}
		v.insert(true, all...)
		time.Sleep(time.Second)
		suppress(t, v, all[1].ID)
		time.Sleep(time.Hour)
		if n := v.count(); calls.Load() != 2 || n[message.Suppressed] != 1 || v.left() != 0 {
			t.Errorf("%v after %d calls, want the two others sent", n, calls.Load())
		}
	})
}
