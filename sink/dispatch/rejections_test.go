package dispatch_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// newEmail returns an email from an account. Each n gives a different recipient.
func newEmail(account, domain string, n int) message.Record {
	return message.Record{Message: message.Message{Account: account, Channel: message.ChannelEmail,
		Priority: message.Normal,
		To:       fmt.Sprintf("%s%d@%s", account, n, domain)}, Destination: "email/" + domain}
}

func emailSettings(c sink.Channel) dispatch.Settings {
	return dispatch.Settings{Channels: map[string]dispatch.ChannelSettings{"email": {Channel: c}}}
}

// unclassified550Error returns an SMTP rejection that does not say whether the recipient or the
// relay is the cause.
func unclassified550Error() *sink.DeliveryError {
	return &sink.DeliveryError{
		Classification: sink.Classification{Outcome: sink.OutcomeUnclassifiedFailure, Code: "code", Text: "text"},
		Source:         sink.InResponse, ChannelCode: "550", Cause: fmt.Errorf("550 go away"),
	}
}

// fakeRelay is a fake SMTP relay that takes 50 ms per email and measures delivery delays. It
// rejects an email if shouldReject returns true.
type fakeRelay struct {
	fakeChannel
	shouldReject func(*message.Record) bool
	// maxDelayByAccount holds each account's longest delay. A message's delay is the time from its
	// submission until the relay accepted the message.
	maxDelayByAccount map[string]time.Duration
	rejectedCount     int
}

func newFakeRelay(shouldReject func(*message.Record) bool) *fakeRelay {
	relay := &fakeRelay{shouldReject: shouldReject, maxDelayByAccount: map[string]time.Duration{}}
	var mu sync.Mutex
	relay.handler = func(_ context.Context, d *sink.Delivery) error {
		time.Sleep(50 * time.Millisecond)
		mu.Lock()
		defer mu.Unlock()
		if relay.shouldReject(&d.Record) {
			relay.rejectedCount++
			return unclassified550Error()
		}
		relay.maxDelayByAccount[d.Record.Account] = max(relay.maxDelayByAccount[d.Record.Account],
			time.Since(d.Record.ID.Time()))
		return nil
	}
	return relay
}

// TestBulkEmailToInvalidAddressesDoesNotDelayOtherEmail has one account send thousands of emails to
// undeliverable addresses. Those emails must not delay other accounts, nor the same account's
// emails to valid addresses.
func TestBulkEmailToInvalidAddressesDoesNotDelayOtherEmail(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	synctest.Test(t, func(t *testing.T) {
		queue := newFakeStore().queueForNewProcess(1, 7)
		relay := newFakeRelay(func(r *message.Record) bool { return strings.Contains(r.To, "dead") })
		h := startDispatcher(t, queue, dispatch.Config{Settings: emailSettings(relay)})
		defer h.stop()
		for i := range 5000 {
			queue.insert(true, newEmail("bad", fmt.Sprintf("dead%d.example", i%100), i))
		}
		for i := range 600 {
			queue.insert(true, newEmail("good", fmt.Sprintf("%d.example", i%7), i))
			if i%60 == 30 {
				queue.insert(true, newEmail("bad", "fine.example", i))
			}
			time.Sleep(time.Second)
		}
		time.Sleep(time.Minute)
		h.stop()
		if arrivedCount, duplicateCount := relay.countAcceptedAndDuplicated(); arrivedCount != 610 ||
			duplicateCount > 0 {
			t.Errorf("%d good emails arrived, %d repeatedly; want 610 and 0", arrivedCount, duplicateCount)
		}
		t.Logf("%d requests were rejected", relay.rejectedCount)
		if relay.rejectedCount > 5000+300 {
			t.Errorf("%d requests were rejected, want one for each dead address, and few retries", relay.rejectedCount)
		}
		if relay.maxDelayByAccount["good"] > 2*time.Second || relay.maxDelayByAccount["bad"] > 2*time.Second {
			t.Errorf("good emails waited for up to %v, want at most 2 s", relay.maxDelayByAccount)
		}
	})
}

// In this test, the relay rejects every message for a long time, with a 550 reply that gives no
// details. No message may fail, and the hold reason of waiting messages must name the retry budget.
// All messages must be sent soon after the relay recovers.
func TestNoMessageFailsPermanentlyWhileRelayRejectsAllMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	synctest.Test(t, func(t *testing.T) {
		queue := newFakeStore().queueForNewProcess(1, 7)
		var recovered atomic.Bool
		relay := newFakeRelay(func(*message.Record) bool { return !recovered.Load() })
		h := startDispatcher(t, queue, dispatch.Config{Settings: emailSettings(relay)})
		defer h.stop()
		for i := range 900 {
			m := newEmail(fmt.Sprint("a", i%9), fmt.Sprintf("%d.example", i%100), i)
			m.Priority = message.Priority(i % message.NumPriorities)
			queue.insert(true, m)
			time.Sleep(time.Second)
		}
		m := newEmail("a1", "1.example", 1)
		m.Status, m.Attempts = message.Queued, []message.Attempt{{Outcome: "unclassified_failure"}}
		if s := h.LiveMessageState(&m); s.HoldReason != sink.HoldReasonRetryBudget || s.Hold == nil {
			t.Errorf("got hold reason %q and hold %+v, want the retry budget", s.HoldReason, s.Hold)
		}
		recovered.Store(true)
		time.Sleep(35 * time.Second)
		if arrived, _ := relay.countAcceptedAndDuplicated(); arrived < 880 {
			t.Errorf("%d of 900 arrived within 35 s of the relay's recovery, want at least 880", arrived)
		}
		time.Sleep(15 * time.Minute)
		if n := queue.countByStatus()[message.Delivered]; n != 900 {
			t.Errorf("%d of 900 are delivered", n)
		}
	})
}

// TestThrottleAdaptsToRelayLimit checks that throttling is not treated as a failure, and that a
// backlog is sent about as fast as the relay's limit allows. The test covers three kinds of limit:
// messages per second, messages per minute, and connections. Frequent configuration reloads must
// not change the result.
func TestThrottleAdaptsToRelayLimit(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	for name, c := range map[string]struct {
		window                       time.Duration
		maxPerWindow, maxConnections int
		idealDuration                time.Duration
	}{
		"14 per second":                {time.Second, 14, 1000, 43 * time.Second},
		"1 per second":                 {time.Second, 1, 1000, 600 * time.Second},
		"100 per second":               {time.Second, 100, 1000, 6 * time.Second},
		"3 connections":                {time.Second, 1000, 3, 20 * time.Second},
		"14 per second, 3 connections": {time.Second, 14, 3, 43 * time.Second},
		"60 per minute":                {time.Minute, 60, 1000, 9 * time.Minute},
		"200 per hour":                 {time.Hour, 200, 1000, 2 * time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				jitter := retry.NewJitter(testenv.Seed(t))
				queue, relay := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
				var mu sync.Mutex
				var windowStart time.Time
				requestsInWindow, connections, rejectedCount := 0, 0, 0
				relay.handler = func(context.Context, *sink.Delivery) error {
					mu.Lock()
					defer mu.Unlock()
					throttledErr := markProviderWide(errorWithOutcome(sink.OutcomeThrottled))
					if connections >= c.maxConnections {
						rejectedCount++
						throttledErr.IsConcurrencyLimit = true
						return throttledErr
					}
					connections++
					mu.Unlock()
					time.Sleep(50*time.Millisecond + jitter.Below(100*time.Millisecond))
					mu.Lock()
					connections--
					if time.Since(windowStart) >= c.window {
						windowStart, requestsInWindow = time.Now().Truncate(c.window), 0
					}
					if requestsInWindow++; requestsInWindow > c.maxPerWindow {
						rejectedCount++
						return throttledErr
					}
					return nil
				}
				h := startDispatcher(t, queue, dispatch.Config{Settings: emailSettings(relay)})
				defer h.stop()
				start := time.Now()
				for i := range 600 {
					queue.insert(true, newEmail("a", "b.example", i))
				}
				for i := 0; queue.pendingCount() > 0 && time.Since(start) < 3*c.idealDuration; i++ {
					time.Sleep(10 * time.Millisecond)
					if i%100 == 99 {
						// Simulate a reload that leaves the relay's settings unchanged.
						h.Configure(emailSettings(relay))
					}
				}
				elapsed := time.Since(start)
				t.Logf("took %v, %.2f times the ideal; %d requests rejected",
					elapsed, elapsed.Seconds()/c.idealDuration.Seconds(), rejectedCount)
				// The time limit has some slack, because the dispatcher occasionally pauses for one
				// more cooldown than necessary.
				if elapsed > c.idealDuration*6/5+2*time.Second || rejectedCount > 600 {
					t.Errorf("took %v with %d rejections, want about %v with at most 600",
						elapsed, rejectedCount, c.idealDuration)
				}
			})
		})
	}
}

// TestRetriesBackOffWhileRelayRejectsAllConnections checks that a relay that temporarily allows no
// connections at all is retried at growing intervals.
func TestRetriesBackOffWhileRelayRejectsAllConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, relay, start := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}, time.Now()
		var rejectedCount atomic.Int32
		relay.handler = func(context.Context, *sink.Delivery) error {
			if time.Since(start) > 10*time.Minute || rejectedCount.Load() > 100 {
				return nil
			}
			rejectedCount.Add(1)
			return &sink.DeliveryError{
				Classification: sink.Classification{
					Outcome: sink.OutcomeThrottled, IsProviderWide: true, IsConcurrencyLimit: true,
				},
			}
		}
		h := startDispatcher(t, queue, dispatch.Config{Settings: emailSettings(relay)})
		defer h.stop()
		for i := range 100 {
			queue.insert(true, newEmail("a", "b.example", i))
		}
		queue.waitForPending(0)
		if elapsed := time.Since(start); elapsed > 13*time.Minute || rejectedCount.Load() > 100 {
			t.Errorf("took %v with %d rejections, want at most 13 minutes and 100", elapsed, rejectedCount.Load())
		}
	})
}

// TestManyDomainsDoNotSlowDelivery sends a newsletter in which every recipient has a different
// domain. It must be sent as fast as a newsletter to a single domain, even if the cache is too
// small to track all of the domains.
func TestManyDomainsDoNotSlowDelivery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, relay := newFakeStore().queueForNewProcess(1, 7), newFakeRelay(func(*message.Record) bool {
			return false
		})
		settings := emailSettings(relay)
		settings.CacheBytes = 2 << 20
		h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
		defer h.stop()
		for i := range 10 {
			var records []message.Record
			for n := range 1000 {
				records = append(records, newEmail("a", fmt.Sprintf("%d.example", 1000*i+n), n))
			}
			queue.insert(i%2 == 0, records...)
		}
		start := time.Now()
		queue.waitForPending(0)
		// Even with all slots in use, sending these emails takes 16 s.
		if elapsed := time.Since(start); elapsed > 25*time.Second {
			t.Errorf("10,000 emails took %v, want at most 25 s", elapsed)
		}
	})
}

// reportingChannel classifies every error in a delivery report as a temporary failure.
type reportingChannel struct{ fakeChannel }

func (*reportingChannel) ClassifyReport(*message.Failure) sink.Classification {
	return sink.Classification{Outcome: sink.OutcomeTemporaryFailure, Code: "code", Text: "text"}
}

func TestReportedErrorCountsAsRejectionEvenWithoutCode(t *testing.T) {
	for _, code := range []string{"30008", ""} {
		synctest.Test(t, func(t *testing.T) {
			const reports = 20
			queue := newFakeStore().queueForNewProcess(1, 7)
			settings := emailSettings(&reportingChannel{})
			settings.BaseDelay = time.Hour
			h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
			defer h.stop()
			time.Sleep(time.Second)
			for i := range reports {
				r := newEmail("a", "example.org", i)
				r.Attempts = []message.Attempt{{Number: 1, Outcome: sink.OutcomeSent.String()}}
				r.Error = &message.Failure{Code: "code", ChannelCode: code}
				queue.insert(true, r)
			}
			time.Sleep(time.Second)
			// Only in an outage is the backoff shorter than BaseDelay.
			time.Sleep(20 * time.Second)
			if got := h.Stats()[0].AcceptedCount; got == 0 {
				t.Errorf("code %q: the reports did not count as an outage", code)
			}
		})
	}
}
