package dispatch_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// startWithFallback runs a dispatcher with two providers that are each other's fallback. send
// submits a message to the first.
func startWithFallback(t *testing.T, first, second sink.Channel) (send func(recipient int, p message.Priority)) {
	queue := newFakeStore().queueForNewProcess(1, 7)
	h := startDispatcher(t, queue,
		dispatch.Config{Settings: dispatch.Settings{Channels: map[string]dispatch.ChannelSettings{
			"first": {Channel: first, Fallback: "second"}, "second": {Channel: second, Fallback: "first"}}}})
	t.Cleanup(h.stop)
	return func(recipient int, p message.Priority) {
		m := newEmail("a", "x.example", recipient)
		m.Destination, m.Priority = "first/x.example", p
		queue.insert(true, m)
	}
}

// respondAfter100ms returns a provider that counts its requests, and responds to them with respond.
func respondAfter100ms(requests *atomic.Int32, respond func(*sink.Delivery) *sink.DeliveryError) *fakeChannel {
	return &fakeChannel{handler: func(_ context.Context, d *sink.Delivery) error {
		requests.Add(1)
		time.Sleep(100 * time.Millisecond)
		if err := respond(d); err != nil {
			return err
		}
		return nil
	}}
}

func TestFallbackTakesOverProviderThatThrottlesEverything(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	for name, response := range map[string]*sink.DeliveryError{
		"429":                        retryAfterError(sink.OutcomeThrottled, 0, false),
		"429 for an hour":            retryAfterError(sink.OutcomeThrottled, time.Hour, false),
		"provider-wide":              markProviderWide(retryAfterError(sink.OutcomeThrottled, 0, false)),
		"provider-wide, for an hour": markProviderWide(retryAfterError(sink.OutcomeThrottled, time.Hour, false)),
	} {
		for _, count := range []int{1, 300} {
			t.Run(fmt.Sprint(name, "/", count), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					var requests atomic.Int32
					first, second := respondAfter100ms(&requests, func(*sink.Delivery) *sink.DeliveryError {
						return response
					}), &fakeChannel{}
					send := startWithFallback(t, first, second)
					for round := 1; round <= 20; round++ {
						for n := range count {
							send(round*count+n, message.Priority((round+n)%message.NumPriorities))
						}
						time.Sleep(15 * time.Second)
						if sent, repeated := second.countAcceptedAndDuplicated(); sent != round*count || repeated > 0 {
							t.Fatalf("the fallback sent %d of %d messages, %d repeatedly", sent, round*count, repeated)
						}
					}
					first.setHandler(nil)
					time.Sleep(time.Hour)
					send(0, message.Normal)
					time.Sleep(time.Second)
					if sent, _ := first.countAcceptedAndDuplicated(); sent != 1 {
						t.Error("the provider has recovered, but did not send its new message")
					}
				})
			})
		}
	}
}

// A provider that accepts some messages is available, however many it throttles.
func TestRateLimitedProviderKeepsItsMessages(t *testing.T) {
	for _, forRecipient := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			var requests atomic.Int32
			var lastAcceptedSecond atomic.Int64
			first, second := respondAfter100ms(&requests, func(*sink.Delivery) *sink.DeliveryError {
				if now := time.Now().Unix(); lastAcceptedSecond.Swap(now) == now {
					return retryAfterError(sink.OutcomeThrottled, time.Second, forRecipient)
				}
				return nil
			}), &fakeChannel{}
			send := startWithFallback(t, first, second)
			for n := range 30 {
				if forRecipient {
					n = 0
				}
				send(n, message.Normal)
			}
			time.Sleep(20 * time.Minute)
			if sent, _ := first.countAcceptedAndDuplicated(); sent != 30 {
				t.Errorf("limit for the recipient %v: the provider sent %d of its 30 messages", forRecipient, sent)
			}
		})
	}
}

func TestThrottledMessageDoesNotBounceBetweenFallbacks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var requests atomic.Int32
		provider := respondAfter100ms(&requests, func(*sink.Delivery) *sink.DeliveryError {
			return retryAfterError(sink.OutcomeThrottled, time.Minute, false)
		})
		startWithFallback(t, provider, provider)(0, message.Critical)
		time.Sleep(50 * time.Second)
		if n := requests.Load(); n != 2 {
			t.Errorf("got %d requests, want one for each provider", n)
		}
	})
}

// Telegram responds to a banned bot as it does for a busy chat.
func TestBanThatLooksLikeRecipientLimitsSlowsSending(t *testing.T) {
	const duration, ban = 5 * time.Minute, 30 * time.Second
	for _, recipients := range []int{1000, 100} {
		traffic := trafficSimulation{channel: message.ChannelHTTP, duration: duration,
			messages: generateMessages(duration, []messageStream{{Count: 1000, RecipientCount: recipients}}),
			provider: temporarilyRejectingProvider(0, ban, matchAnyMessage,
				retryAfterError(sink.OutcomeThrottled, ban, true))}
		traffic.run(t)
		if traffic.rejectedCount > 200 || traffic.acceptedCount != 1000 {
			t.Errorf("%d recipients: %d requests during the ban, and %d messages sent; want at most 200, and 1000",
				recipients, traffic.rejectedCount, traffic.acceptedCount)
		}
	}
}

func TestManyBusyChatsDoNotDelayOthers(t *testing.T) {
	const duration = 2 * time.Minute
	perChatLimit := rateLimitedProvider(1, recipientGroupingKey)
	traffic := trafficSimulation{channel: message.ChannelHTTP, duration: duration,
		messages: generateMessages(duration, []messageStream{
			{Count: 500, RecipientCount: 50}, {Start: 2 * time.Second, Interval: time.Second, Count: 100}}),
		provider: func(m *trackedMessage, now time.Duration) *sink.DeliveryError {
			if perChatLimit(m, now) != nil {
				return retryAfterError(sink.OutcomeThrottled, time.Second, true)
			}
			return nil
		}}
	traffic.run(t)
	for _, m := range traffic.messages {
		if m.RecipientCount == 0 && (m.acceptedAt == 0 || m.acceptedAt-m.arrivedAt > time.Second) {
			t.Fatalf("a message to a quiet chat arrived at %v and was accepted at %v", m.arrivedAt, m.acceptedAt)
		}
	}
}
