package dispatch_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
)

// waitsFor answers like a relay that needs so long after the whole mail has come.
func waitsFor(long time.Duration) func(context.Context, *sink.Delivery) error {
	return func(ctx context.Context, _ *sink.Delivery) error {
		if retry.Wait(ctx, long) == nil {
			return nil
		}
		return sink.Classification{Outcome: sink.OutcomeUnknown, BreakerResult: breaker.Failure, Code: "code"}.Err("", 0, ctx.Err())
	}
}

// TestPatience: a relay that answers minutes after the end of a mail gets each mail once. Those that hang keep no place from
// others, unless the relay takes only so many connections.
func TestPatience(t *testing.T) {
	for calls, want := range map[int]int{0: 12, 2: 2} {
		synctest.Test(t, func(t *testing.T) {
			r := &receiver{answer: waitsFor(8 * time.Minute)}
			settings := mails(r)
			settings.Workers = 4
			settings.Channels["email"] = dispatch.ChannelSettings{Channel: r, Timeout: time.Hour, MaxConcurrency: calls}
			v := newTable().process(1, 7)
			w := run(t, v, dispatch.Config{Settings: settings})
			defer w.stop()
			for n := range 12 {
				v.insert(true, mailTo("a", "x.test", n))
			}
			time.Sleep(7 * time.Minute)
			r.mu.Lock()
			most := r.most
			r.mu.Unlock()
			if most != want {
				t.Errorf("%d calls at once after 7 minutes with a limit of %d, want %d", most, calls, want)
			}
			time.Sleep(time.Hour)
			if arrived, repeated := r.tally(); arrived != 12 || repeated != 0 {
				t.Errorf("%d of 12 mails arrived, %d more than once", arrived, repeated)
			}
		})
	}
}

// TestPatienceEndsWithTheRightToSend: another node takes over what this one was sending when its right to send has been over for
// AttemptTimeout. No attempt may be under way then.
func TestPatienceEndsWithTheRightToSend(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began, ended := time.Now(), time.Duration(0)
		r := &receiver{answer: func(ctx context.Context, _ *sink.Delivery) error {
			<-ctx.Done()
			ended = time.Since(began)
			return unreachable()
		}}
		settings := mails(r)
		settings.Channels["email"] = dispatch.ChannelSettings{Channel: r, Timeout: time.Hour}
		v := newTable().process(1, 7)
		w := run(t, v, dispatch.Config{Settings: settings})
		defer w.stop()
		v.set(func(o *sink.Ownership) { o.LeaseExpiry = began.Add(15 * time.Second) })
		v.insert(true, mailTo("a", "x.test", 0))
		time.Sleep(10 * time.Second)
		v.set(func(o *sink.Ownership) { o.LeaseExpiry = began.Add(5 * time.Minute) }) // the last renewal
		time.Sleep(10 * time.Minute)
		if want := 5*time.Minute + 30*time.Second; ended != want {
			t.Errorf("the attempt ended after %v, want %v", ended, want)
		}
	})
}
