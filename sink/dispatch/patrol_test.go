package dispatch_test

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/testenv"
	"forebay/sink"
	"forebay/sink/anomaly"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
)

// forgetful is a store whose reader finds nothing: what is ready there doesn't get into memory.
// The patrol, which reads single messages, finds it.
type forgetful struct{ *storeView }

func (f forgetful) ReadFlows(ctx context.Context, from []sink.Cursor) ([]*sink.Delivery, error) {
	for _, c := range from {
		if c.Limit > 1 {
			return nil, nil
		}
	}
	return f.storeView.ReadFlows(ctx, from)
}

// TestOverdue: a message that could be sent and isn't is found, and only that.
func TestOverdue(t *testing.T) {
	awaitOverdue := func(t *testing.T, w *world, within time.Duration) (all []sink.StuckMessage) {
		for range int(within / time.Second) {
			time.Sleep(time.Second)
			if all = w.OverdueMessages(); len(all) > 0 {
				return all
			}
		}
		return nil
	}
	slowly := func(d time.Duration) *receiver {
		return &receiver{answer: func(ctx context.Context, _ *sink.Delivery) error { return retry.Wait(ctx, d) }}
	}
	t.Run("lost to memory", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			v := newTable().process(1, 1)
			v.insert(false, hook("a", "x", 1)) // before the start, so that the first scan finds it
			w := runOn(t, v, forgetful{v}, dispatch.Config{Settings: webhooks(&receiver{})})
			defer w.stop()
			w.nets.Expect(anomaly.CheckWatchdog)
			began := time.Now()
			all := awaitOverdue(t, w, 2*time.Minute)
			if len(all) != 1 || all[0].ID.IsZero() || all[0].Since.Sub(began) > 20*time.Second {
				t.Errorf("got %+v, want the message", all)
			}
			time.Sleep(time.Minute)
			if lines := w.nets.Anomalies(anomaly.CheckWatchdog); len(lines) != 1 {
				t.Errorf("the patrol has told %q, want the message once", lines)
			}
		})
	})
	t.Run("the store can't be read", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			v := newTable().process(1, 1)
			w := run(t, v, dispatch.Config{Settings: webhooks(&receiver{})})
			defer w.stop()
			v.fail(true)
			if all := awaitOverdue(t, w, 2*time.Minute); len(all) != 1 || !strings.Contains(all[0].Cause, "no route") {
				t.Errorf("got %+v, want the store's error", all)
			}
		})
	})
	// The default tier shrinks the backlog and the dispatcher by the same factor.
	shrink := testenv.Rounds(8, 1)
	for name, backlog := range map[string]struct {
		*receiver
		accounts, endpoints, each, shrink int
	}{
		"an honest backlog":           {slowly(900 * time.Millisecond), 10, 10, 1000 / shrink, shrink},
		"many endpoints":              {slowly(500 * time.Millisecond), 3, 5000 / shrink, 2, shrink},
		"an endpoint with its share":  {slowly(20 * time.Second), 1, 1, 50, 1},
		"calls that take a long time": {slowly(29 * time.Second), 20, 100, 3, 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				v := newTable().process(1, 1)
				settings := whole(webhooks(backlog.receiver))
				settings.Workers /= backlog.shrink
				settings.SlowSlots /= backlog.shrink
				settings.CacheBytes /= backlog.shrink
				w := run(t, v, dispatch.Config{Settings: settings})
				defer w.stop()
				for a := range backlog.accounts {
					for e := range backlog.endpoints {
						v.insert(true, hooksTo(string(rune('a'+a)), string(rune('0'+e)), backlog.each)...)
					}
				}
				if all := awaitOverdue(t, w, 5*time.Minute); all != nil {
					t.Errorf("%d of %d are left, and %+v are overdue", v.left(), backlog.accounts*backlog.endpoints*backlog.each, all)
				}
			})
		})
	}
}
