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

// endpoints says where the only endpoint is: a service, or nothing once it is deleted.
type endpoints struct{ at atomic.Pointer[string] }

func (e *endpoints) service(destination string) (string, bool) {
	if destination != "webhook:ep_a" {
		return sink.ServiceOf(destination), true
	}
	at := e.at.Load()
	if at == nil {
		return "webhook", false
	}
	return *at, true
}

// toEndpoint returns messages that are for an endpoint, wherever it is.
func toEndpoint(n int) []message.Record {
	all := hooksTo("acme", "", n)
	for i := range all {
		all[i].Destination = "webhook:ep_a"
	}
	return all
}

// TestWhatWaitsForAnEndpoint: its host can't be reached, or it refuses everything. When it moves, all that waits arrives at once,
// although the gate of the old host is closed and some retries are hours away. When it is deleted, all is canceled.
func TestWhatWaitsForAnEndpoint(t *testing.T) {
	refuses := func() error {
		return sink.Classification{Outcome: sink.OutcomeTemporaryFailure, Code: "code"}.Err("503", 0, nil)
	}
	for name, answer := range map[string]func() error{"unreachable": unreachable, "refuses": refuses} {
		for _, moves := range []bool{true, false} {
			t.Run(name, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					v, r, e := newTable().process(1, 7), &receiver{}, &endpoints{}
					e.at.Store(new("webhook:old:443"))
					r.set(func(_ context.Context, d *sink.Delivery) error {
						if service, _ := e.service(d.Record.Destination); service != "webhook:new:443" {
							return answer()
						}
						return nil
					})
					w := run(t, v, dispatch.Config{Settings: webhooks(r), ResolveService: e.service})
					defer w.stop()
					v.insert(true, toEndpoint(3)...)
					v.insert(true, hook("acme", "other", 1)) // on another host, where it is refused, too
					time.Sleep(10 * time.Hour)
					v.insert(true, toEndpoint(300)...)
					time.Sleep(time.Minute)
					if v.left() != 304 {
						t.Fatalf("%d wait, want 304", v.left())
					}
					want := message.Canceled
					e.at.Store(nil)
					if moves {
						want = message.Delivered
						e.at.Store(new("webhook:new:443"))
					}
					if err := w.DestinationChanged(t.Context(), "acme", "webhook:ep_a"); err != nil {
						t.Fatal(err)
					}
					time.Sleep(2 * time.Second)
					if n := v.count(); n[want] != 303 || n[message.Queued] != 1 {
						t.Errorf("two seconds later: %v, want 303 %s and the other endpoint's", n, want)
					}
				})
			})
		}
	}
}

// TestMovedDuringAnAttempt, or while its outcome is being recorded: what the old address has
// answered does not make the message wait.
func TestMovedDuringAnAttempt(t *testing.T) {
	const call, write = time.Second, 400 * time.Millisecond
	for want, to := range map[message.Status]*string{
		message.Delivered: new("webhook:new:443"), message.Canceled: nil,
	} {
		for _, after := range []time.Duration{call / 2, call + write/2} {
			synctest.Test(t, func(t *testing.T) {
				v, r, e := newTable().process(1, 7), &receiver{}, &endpoints{}
				e.at.Store(new("webhook:old:443"))
				called := make(chan bool, 1)
				r.set(func(context.Context, *sink.Delivery) error {
					if *e.at.Load() == "webhook:new:443" {
						return nil
					}
					called <- true
					time.Sleep(call)
					return sink.Classification{Outcome: sink.OutcomeTemporaryFailure, Code: "code"}.Err("503", time.Hour, nil)
				})
				v.latency = write
				w := run(t, v, dispatch.Config{Settings: webhooks(r), ResolveService: e.service})
				defer w.stop()
				v.insert(true, toEndpoint(1)...)
				<-called
				time.Sleep(after)
				e.at.Store(to)
				if err := w.DestinationChanged(t.Context(), "acme", "webhook:ep_a"); err != nil {
					t.Fatal(err)
				}
				time.Sleep(10 * time.Second)
				if n := v.count(); n[want] != 1 {
					t.Errorf("moved %v after the call began: %v, want it %s", after, n, want)
				}
			})
		}
	}
}

// TestDeletedWhileTheNodeWasAway: nobody has told it, and nothing is sent to where the endpoint was.
func TestDeletedWhileTheNodeWasAway(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, r, e := newTable().process(1, 7), &receiver{}, &endpoints{}
		v.insert(false, toEndpoint(20)...)
		w := run(t, v, dispatch.Config{Settings: webhooks(r), ResolveService: e.service})
		defer w.stop()
		time.Sleep(time.Minute)
		if arrived, _ := r.tally(); arrived != 0 || v.count()[message.Canceled] != 20 {
			t.Errorf("%d arrived; %v", arrived, v.count())
		}
	})
}
