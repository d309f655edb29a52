package dispatch_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// fakeEndpoint is a webhook endpoint that can move to another host. Its service field holds the
// name of the current host's circuit breaker, or nil if the endpoint was deleted.
type fakeEndpoint struct{ service atomic.Pointer[string] }

func (endpoint *fakeEndpoint) resolveService(destination string) (string, bool) {
	if destination != "webhook:ep_a" {
		return sink.ParseRoute(destination).Service, true
	}
	service := endpoint.service.Load()
	if service == nil {
		return "webhook", false
	}
	return *service, true
}

// messagesToEndpoint returns n messages addressed to the fakeEndpoint.
func messagesToEndpoint(n int) []message.Record {
	records := newWebhooks("acme", "", n)
	for i := range records {
		records[i].Destination = "webhook:ep_a"
	}
	return records
}

// TestEndpointChangeSendsOrCancelsPendingMessages starts with an endpoint whose host is unreachable
// or rejects everything. When the endpoint's URL changes, all pending messages must arrive
// immediately, although the old host's breaker is open and some retries are hours away. When the
// endpoint is deleted instead, all pending messages must be canceled.
func TestEndpointChangeSendsOrCancelsPendingMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	rejectionError := func() error {
		return sink.Classification{Outcome: sink.OutcomeTemporaryFailure, Code: "code"}.ToError("503", 0, nil)
	}
	for name, newError := range map[string]func() error{
		"unreachable": unreachableServiceError, "rejects": rejectionError,
	} {
		for _, changesURL := range []bool{true, false} {
			t.Run(name, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					queue, channel, endpoint := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}, &fakeEndpoint{}
					endpoint.service.Store(new("webhook:old:443"))
					channel.setHandler(func(_ context.Context, d *sink.Delivery) error {
						if service, _ := endpoint.resolveService(d.Record.Destination); service != "webhook:new:443" {
							return newError()
						}
						return nil
					})
					h := startDispatcher(t, queue, dispatch.Config{
						Settings: webhookSettings(channel), Policy: fakePolicy{resolveService: endpoint.resolveService},
					})
					defer h.stop()
					queue.insert(true, messagesToEndpoint(3)...)
					queue.insert(true, newWebhook("acme", "other", 1)) // another endpoint, which also fails
					time.Sleep(10 * time.Hour)
					queue.insert(true, messagesToEndpoint(300)...)
					time.Sleep(time.Minute)
					if queue.pendingCount() != 304 {
						t.Fatalf("%d messages are pending, want 304", queue.pendingCount())
					}
					want, service := message.Canceled, (*string)(nil)
					if changesURL {
						want, service = message.Delivered, new("webhook:new:443")
					}
					endpoint.service.Store(service)
					if err := h.DestinationChanged(t.Context(), "acme", "webhook:ep_a"); err != nil {
						t.Fatal(err)
					}
					time.Sleep(2 * time.Second)
					if n := queue.countByStatus(); n[want] != 303 || n[message.Queued] != 1 {
						t.Errorf("two seconds later: got %v, want 303 %s and the other endpoint's message queued",
							n, want)
					}
				})
			})
		}
	}
}

// TestDestinationChangeDuringAttemptRetriesOrCancels changes an endpoint either during a request or
// while the request's outcome is being recorded. A Retry-After header from the old URL must not
// delay the message.
func TestDestinationChangeDuringAttemptRetriesOrCancels(t *testing.T) {
	const requestDuration, storeLatency = time.Second, 400 * time.Millisecond
	for want, newService := range map[message.Status]*string{
		message.Delivered: new("webhook:new:443"), message.Canceled: nil,
	} {
		for _, changeDelay := range []time.Duration{requestDuration / 2, requestDuration + storeLatency/2} {
			synctest.Test(t, func(t *testing.T) {
				queue, channel, endpoint := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}, &fakeEndpoint{}
				endpoint.service.Store(new("webhook:old:443"))
				requestStarted := make(chan bool, 1)
				channel.setHandler(func(context.Context, *sink.Delivery) error {
					if *endpoint.service.Load() == "webhook:new:443" {
						return nil
					}
					requestStarted <- true
					time.Sleep(requestDuration)
					return sink.Classification{Outcome: sink.OutcomeTemporaryFailure, Code: "code"}.ToError("503",
						time.Hour, nil)
				})
				queue.latency = storeLatency
				h := startDispatcher(t, queue, dispatch.Config{
					Settings: webhookSettings(channel), Policy: fakePolicy{resolveService: endpoint.resolveService},
				})
				defer h.stop()
				queue.insert(true, messagesToEndpoint(1)...)
				<-requestStarted
				time.Sleep(changeDelay)
				endpoint.service.Store(newService)
				if err := h.DestinationChanged(t.Context(), "acme", "webhook:ep_a"); err != nil {
					t.Fatal(err)
				}
				time.Sleep(10 * time.Second)
				if n := queue.countByStatus(); n[want] != 1 {
					t.Errorf("changed %v after the request started: got %v, want the message %s", changeDelay, n, want)
				}
			})
		}
	}
}

// TestEndpointDeletedWhileNodeWasDownCancelsMessages checks that messages to a deleted endpoint are
// canceled and not sent, even if DestinationChanged is never called.
func TestEndpointDeletedWhileNodeWasDownCancelsMessages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel, endpoint := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}, &fakeEndpoint{}
		queue.insert(false, messagesToEndpoint(20)...)
		h := startDispatcher(t, queue, dispatch.Config{
			Settings: webhookSettings(channel), Policy: fakePolicy{resolveService: endpoint.resolveService},
		})
		defer h.stop()
		time.Sleep(time.Minute)
		if arrived, _ := channel.countAcceptedAndDuplicated(); arrived != 0 ||
			queue.countByStatus()[message.Canceled] != 20 {
			t.Errorf("%d arrived, with statuses %v; want 0 and all 20 canceled", arrived, queue.countByStatus())
		}
	})
}

func TestMessagesToForgottenEndpointAreCanceled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, channel := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		queue.insert(false, messagesToEndpoint(20)...)
		h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel),
			Policy: fakePolicy{isForgotten: true}})
		defer h.stop()
		time.Sleep(time.Minute)
		if got := queue.countByStatus(); got[message.Canceled] != 20 {
			t.Errorf("got the statuses %v, want all 20 messages canceled", got)
		}
	})
}
