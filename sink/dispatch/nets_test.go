package dispatch_test

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/anomaly"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// lateRecords is a store that answers a while after it has recorded something.
type lateRecords struct{ *storeView }

func (l lateRecords) RecordChanges(ctx context.Context, changes []sink.Change) error {
	defer time.Sleep(3 * time.Second)
	return l.storeView.RecordChanges(ctx, changes)
}

// TestNets: a delivery that the store never announces is sent all the same, and the net that has
// found it says so. One whose announcement is late, or missing for a known reason, is no catch.
func TestNets(t *testing.T) {
	scheduled := func() message.Record {
		r := hook("a", "x", 0)
		r.SendAt = time.Now().Add(time.Second)
		return r
	}
	for name, c := range map[string]struct {
		plant func(w *world, v *storeView)
		net   string // empty means that none catches anything
	}{
		"never offered": {net: anomaly.CheckScan, plant: func(_ *world, v *storeView) {
			v.insert(false, hook("a", "x", 0))
		}},
		"its time is never announced": {net: anomaly.CheckDue, plant: func(w *world, v *storeView) {
			w.nets.Expect(anomaly.CheckDue)
			v.hooks.OnDue = nil
			v.hooks.BeginOffer = nil
			v.insert(true, scheduled())
		}},
		"offered a minute late": {plant: func(w *world, v *storeView) {
			v.hooks.BeginOffer = func() func([]*sink.Delivery) {
				stored := w.BeginOffer()
				return func(all []*sink.Delivery) {
					time.Sleep(time.Minute)
					stored(all)
				}
			}
			v.insert(true, hook("a", "x", 0))
		}},
		"its time is announced just after the look": {plant: func(w *world, v *storeView) {
			v.hooks.BeginOffer = nil
			v.hooks.OnDue = func(in time.Duration) {
				time.Sleep(21 * time.Second)
				w.NotifyDue(in)
			}
			v.insert(true, scheduled())
		}},
		"the answer to the write was lost": {plant: func(w *world, v *storeView) {
			w.BeginOffer()(nil)
			v.insert(false, hook("a", "x", 0))
		}},
		"the store was away": {plant: func(_ *world, v *storeView) {
			v.fail(true)
			time.Sleep(time.Minute)
			v.insert(false, hook("a", "x", 0))
			v.fail(false)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				v, r := newTable().process(1, 7), &receiver{}
				w := run(t, v, dispatch.Config{Settings: webhooks(r)})
				defer w.stop()
				time.Sleep(40 * time.Second) // until the start is no reason to look any more
				c.plant(w, v)
				time.Sleep(2 * time.Minute)
				if arrived, repeated := r.tally(); arrived != 1 || repeated != 0 {
					t.Errorf("%d arrived, %d repeatedly; want 1 and 0", arrived, repeated)
				}
				for _, net := range []string{anomaly.CheckScan, anomaly.CheckDue} {
					lines := w.nets.Anomalies(net)
					if net != c.net && len(lines) > 0 {
						t.Errorf("%s has caught %q", net, lines)
					}
					if net == c.net && (len(lines) != 1 || !strings.Contains(lines[0], " id=")) {
						t.Errorf("%s has caught %q, want the message", net, lines)
					}
				}
			})
		})
	}
}

// TestWokenBeforeTheAnswer: the store has recorded that a message is to be tried again, and wakes
// it before its answer has arrived. The message does not wait for a scan.
func TestWokenBeforeTheAnswer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, r := newTable().process(1, 7), &receiver{}
		r.set(func(_ context.Context, d *sink.Delivery) error {
			if d.Attempt == 1 {
				return fault(sink.OutcomeTemporaryFailure)
			}
			return nil
		})
		w := runOn(t, v, lateRecords{v}, dispatch.Config{Settings: webhooks(r)})
		defer w.stop()
		time.Sleep(time.Second)
		v.insert(true, hook("a", "x", 0))
		w.NotifyDue(2 * time.Second) // for some other message
		time.Sleep(10 * time.Second)
		if arrived, _ := r.tally(); arrived != 1 {
			t.Error("the message has not been tried again")
		}
	})
}

// TestProbesGoRound: of the messages that are held, one after the other is tried. So a first one
// that is never taken does not keep the others waiting when their endpoint works again.
func TestProbesGoRound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, r := newTable().process(1, 7), &receiver{}
		back := time.Now().Add(time.Minute)
		r.set(func(_ context.Context, d *sink.Delivery) error {
			if time.Now().Before(back) || d.Record.Body == "a x 0" {
				answer := sink.Classification{Outcome: sink.OutcomeTemporaryFailure, Code: "busy"}
				return answer.Err("503", 0, nil)
			}
			return nil
		})
		w := run(t, v, dispatch.Config{Settings: webhooks(r)})
		defer w.stop()
		v.insert(true, hooksTo("a", "x", 8)...)
		time.Sleep(3 * time.Minute)
		if arrived, _ := r.tally(); arrived != 7 {
			t.Errorf("%d arrived, want all but the first: 7", arrived)
		}
	})
}
