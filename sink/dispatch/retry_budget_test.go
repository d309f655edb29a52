package dispatch_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// newRejectedEmail returns an email that is due for its first retry.
func newRejectedEmail(account, domain string, n int) message.Record {
	r := newEmail(account, domain, n)
	r.Attempts = []message.Attempt{{Number: 1, Outcome: sink.OutcomeTemporaryFailure.String(), ChannelCode: "451"}}
	return r
}

// newRelayWithDeadAddresses returns a relay that responds 451 if isDead returns true.
func newRelayWithDeadAddresses(isDead func(*message.Record) bool) *fakeChannel {
	return &fakeChannel{handler: func(_ context.Context, d *sink.Delivery) error {
		time.Sleep(50 * time.Millisecond)
		if isDead(&d.Record) {
			return responseError(sink.OutcomeTemporaryFailure, "451")
		}
		return nil
	}}
}

func isToDeadDomain(r *message.Record) bool { return strings.Contains(r.To, "@dead") }

// Retries wait for the budget, one for each destination. They would fill the cache many times over.
func TestRetriesWithoutBudgetLeaveTheCacheToOtherMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	for name, c := range map[string]struct {
		accounts, destinations, retries, bytes int
		prefix                                 string
	}{
		"small newsletter":         {1, 2000, 1, 100, "email/"},
		"large newsletter":         {1, 2000, 1, 20_000, "email/"},
		"many accounts' endpoints": {100, 100, 20, 20_000, "webhook:x.test:443/"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				queue, relay := newFakeStore().queueForNewProcess(1, 7), newRelayWithDeadAddresses(isToDeadDomain)
				body := strings.Repeat("x", c.bytes)
				for i := range c.destinations * c.retries {
					r := newRejectedEmail(fmt.Sprint("a", i%c.accounts), "dead", i)
					r.Body, r.Destination = body, fmt.Sprint(c.prefix, i%c.destinations)
					queue.insert(false, r)
				}
				settings := emailSettings(relay)
				settings.Channels["webhook"] = dispatch.ChannelSettings{Channel: relay}
				settings.CacheBytes = 2 << 20
				h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
				defer h.stop()
				time.Sleep(time.Minute)

				for i := range 30 {
					invoice := newEmail([]string{"a0", "bystander"}[i%2], fmt.Sprint("fine", i), i)
					invoice.Body = strings.Repeat("x", 100_000)
					queue.insert(true, invoice)
					time.Sleep(200 * time.Millisecond)
					if n, _ := relay.countAcceptedAndDuplicated(); n != i+1 {
						t.Fatalf("invoice %d was not sent at once", i)
					}
					time.Sleep(3 * time.Second)
				}
			})
		})
	}
}

// The cache holds only the first few retries of a subqueue, or none if they are large. They are due
// again before the budget allows the next retry, and must not keep their place.
func TestRetriesWithoutBudgetTakeTurns(t *testing.T) {
	for _, bytes := range []int{100, 50_000, 300_000} {
		t.Run(fmt.Sprint(bytes), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const deadCount, turn = 100, 17 * time.Second // at the minimum rate, with jitter
				queue, body := newFakeStore().queueForNewProcess(1, 7), strings.Repeat("x", bytes)
				var last message.Record
				for i := range deadCount + 1 {
					last = newRejectedEmail("a", "example.org", i)
					last.Body = body
					queue.insert(false, last)
				}
				relay := newRelayWithDeadAddresses(func(r *message.Record) bool { return r.To != last.To })
				settings := emailSettings(relay)
				settings.MaxDelay, settings.CacheBytes = time.Second, 2<<20
				h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
				defer h.stop()
				time.Sleep(deadCount * turn)
				if n, _ := relay.countAcceptedAndDuplicated(); n != 1 {
					t.Error("the last message of the subqueue has not had its turn")
				}
			})
		})
	}
}

// Unlike those without budget, a retry does not wait for the later ones in its subqueue.
func TestRetryWithBudgetDoesNotWaitForBacklogOfRetries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue := newFakeStore().queueForNewProcess(1, 7)
		for i := range 2000 {
			r := newRejectedEmail("a", "example.org", i)
			r.Body = fmt.Sprint(i)
			queue.insert(false, r)
		}
		relay := newRelayWithDeadAddresses(func(r *message.Record) bool {
			return r.Body == "0" && len(r.Attempts) == 1
		})
		settings := dispatch.Settings{
			Channels: map[string]dispatch.ChannelSettings{"email": {Channel: relay, MaxPerSecond: 10}},
		}
		h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
		defer h.stop()
		time.Sleep(10 * time.Second)
		if !slices.Contains(relay.acceptedMessageBodies(), "0") {
			t.Error("the first message has not been retried again")
		}
	})
}

// Two accounts could use up the provider's whole budget with retries to their many dead domains.
func TestAccountsShareTheProvidersRetryBudget(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	synctest.Test(t, func(t *testing.T) {
		queue, recoveryAt := newFakeStore().queueForNewProcess(1, 7), time.Now().Add(5*time.Minute)
		for i := range 1000 {
			queue.insert(false, newRejectedEmail(fmt.Sprint("hostile", i%2), fmt.Sprint("dead", i), i))
		}
		for i := range 10 {
			queue.insert(false, newRejectedEmail("bystander", "example.org", i))
		}
		relay := newRelayWithDeadAddresses(func(r *message.Record) bool {
			return isToDeadDomain(r) || time.Now().Before(recoveryAt)
		})
		settings := emailSettings(relay)
		settings.MaxDelay = 15 * time.Second
		h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
		defer h.stop()
		time.Sleep(time.Until(recoveryAt) + 2*time.Minute)
		if n, _ := relay.countAcceptedAndDuplicated(); n != 10 {
			t.Errorf("%d of the bystander's 10 retries were sent after its domain recovered", n)
		}
	})
}

func TestRetriesWithoutBudgetMoveToFallbackAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const retries = 200
		queue, breakers := newFakeStore().queueForNewProcess(1, 7), newBreakers()
		var last message.Record
		for i := range retries {
			last = newRejectedEmail("a", "dead", i)
			queue.insert(false, last)
		}
		forceBreakerOpen(breakers, "second", true) // or each refused retry would move
		fallback, attempted := &fakeChannel{}, make(chan struct{})
		relay := newRelayWithDeadAddresses(func(*message.Record) bool {
			select {
			case attempted <- struct{}{}:
			default:
			}
			return true
		})
		h := startDispatcher(t, queue, dispatch.Config{Breakers: breakers, Settings: dispatch.Settings{
			MaxDelay: time.Second,
			Channels: map[string]dispatch.ChannelSettings{
				"email":  {Channel: relay, Fallback: "second"},
				"second": {Channel: fallback},
			},
		}})
		defer h.stop()
		time.Sleep(time.Minute)
		<-attempted
		time.Sleep(2 * time.Second) // the backoff has ended, but the budget allows a retry only every 15 s
		reason, _ := h.holdReason(&last)
		if n, _ := fallback.countAcceptedAndDuplicated(); n != 0 || reason != sink.HoldReasonRetryBudget {
			t.Fatalf("while the provider is up: %d moved, and the hold reason is %q", n, reason)
		}
		forceBreakerOpen(breakers, "second", false)
		forceBreakerOpen(breakers, "email", true)
		time.Sleep(1500 * time.Millisecond) // the longest pause of a subqueue, and the batching of writes
		synctest.Wait()
		if n, _ := fallback.countAcceptedAndDuplicated(); n != retries {
			t.Errorf("the fallback has sent %d of %d retries", n, retries)
		}
	})
}
