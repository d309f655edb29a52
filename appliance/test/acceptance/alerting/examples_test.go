package alerting

import (
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
)

// This file has the cases that random traffic would reach too rarely or too slowly.

// Without waiting messages, both alerts would end a day after the last failure.
func TestPagesStayOpenWhileFailedMessagesWait(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		const count = 3
		r := &run{t: t, seed: 1, site: site{accounts: count, fallback: noFallback},
			beginsAt: time.Now(), endsAt: time.Now().Add(time.Hour),
			situation: &situation{main: always(noCredit),
				receivers: receivers{count: count, affected: count, fault: respondsWithError}}}
		r.prepareNode()
		r.node.config.Delivery.BaseDelay, r.node.config.Delivery.MaxDelay = 60*time.Hour, 60*time.Hour
		r.startProcess()
		for i := range count {
			r.submitSMS(&submission{account: r.regularAccount(i), provider: mainProvider})
			r.submitWebhook(i)
		}
		time.Sleep(25 * time.Hour)
		r.process.Load().stop()
		if p := r.pagers[0]; p.countOpenPages(time.Now()) != 2 {
			t.Errorf("got %+v, want open pages for the provider and for webhooks", p.notifications)
		}
		for _, s := range r.submissions {
			if s.attempts != 1 {
				t.Errorf("control: %+v should have had one attempt", s)
			}
		}
	})
}

// The rule leaves out the worst account to see whether the others fail too. That must not be the
// account with the latest failure, if that is its only one.
func TestStrayFailureAfterAnotherAccountsBadBatchPagesNobody(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		responses := map[string]response{batchAccount: refusedContent, "shop1": invalidNumber}
		r := &run{t: t, seed: 1, site: site{accounts: 2, fallback: noFallback},
			beginsAt: time.Now(), endsAt: time.Now().Add(time.Hour),
			situation: &situation{main: func(r *request) response { return responses[r.account] }}}
		r.prepareNode()
		r.startProcess()
		send := func(account string, count int) {
			for range count {
				r.submitSMS(&submission{account: account, provider: mainProvider})
			}
			time.Sleep(2 * time.Minute)
		}
		send("shop0", 10)
		send(batchAccount, 20)
		send("shop0", 1)
		send("shop1", 1)
		r.process.Load().stop()
		if got := r.pagers[0].notifications; len(got) != 1 || isPage(got[0]) {
			t.Errorf("got %+v, want only a warning about the batch's account", got)
		}
	})
}
