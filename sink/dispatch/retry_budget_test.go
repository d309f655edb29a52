package dispatch_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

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

// The retries of a newsletter wait for the budget, one for each domain. They would fill the cache
// many times over.
func TestRetriesWithoutBudgetLeaveTheCacheToOtherMessages(t *testing.T) {
	for _, newsletterBytes := range []int{100, 20_000} {
		t.Run(fmt.Sprint(newsletterBytes), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				queue, relay := newFakeStore().queueForNewProcess(1, 7), newRelayWithDeadAddresses(isToDeadDomain)
				body := strings.Repeat("x", newsletterBytes)
				for i := range 2000 {
					r := newRejectedEmail("a", fmt.Sprint("dead", i), i)
					r.Body = body
					queue.insert(false, r)
				}
				settings := emailSettings(relay)
				settings.CacheBytes = 2 << 20
				h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
				defer h.stop()
				time.Sleep(time.Minute)

				for i := range 30 {
					invoice := newEmail([]string{"a", "b"}[i%2], fmt.Sprint("fine", i), i)
					invoice.Body = strings.Repeat("x", 100_000)
					queue.insert(true, invoice)
					time.Sleep(51 * time.Millisecond)
					if n, _ := relay.countAcceptedAndDuplicated(); n != i+1 {
						t.Fatalf("invoice %d was not sent at once", i)
					}
					time.Sleep(3 * time.Second)
				}
			})
		})
	}
}

// The cache holds only the first few retries of a subqueue. They are due again before the budget
// allows the next retry, and must not keep their place.
func TestRetriesWithoutBudgetTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const deadCount, turn = 100, 17 * time.Second // at the minimum rate, with jitter
		queue := newFakeStore().queueForNewProcess(1, 7)
		for i := range deadCount {
			queue.insert(false, newRejectedEmail("a", "example.org", i))
		}
		good := newRejectedEmail("a", "example.org", deadCount)
		queue.insert(false, good)
		relay := newRelayWithDeadAddresses(func(r *message.Record) bool { return r.To != good.To })
		settings := emailSettings(relay)
		settings.MaxDelay = time.Second
		h := startDispatcher(t, queue, dispatch.Config{Settings: settings})
		defer h.stop()
		time.Sleep(deadCount * turn)
		if n, _ := relay.countAcceptedAndDuplicated(); n != 1 {
			t.Error("the last message of the subqueue has not had its turn")
		}
	})
}

// Two accounts could use up the provider's whole budget with retries to their many dead domains.
func TestAccountsShareTheProvidersRetryBudget(t *testing.T) {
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
