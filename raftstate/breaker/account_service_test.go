package breaker

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"
)

func failFatally(reg *Registry, service string) (wasAllowed bool) {
	req, wasAllowed := reg.Allow(service)
	req.Done(OutcomeFatalFailure, "401")
	return wasAllowed
}

func TestAccountServicesTakeNoHostSlots(t *testing.T) {
	reg := newSingleNodeRegistry(DefaultSettings())
	countHostSlots := func() (count int) {
		for i := range 2 * maxBreakers {
			if req, _ := reg.Allow(fmt.Sprint("webhook:", i)); req != nil {
				req.Done(OutcomeSuccess, "")
				count++
			}
		}
		return count
	}
	for i := range maxBreakers {
		reg.RegisterService(fmt.Sprint("sms:", i))
	}
	const want = sharedBreakers - 2 // "sms" and "webhook" take a slot each
	if got := countHostSlots(); got != want {
		t.Errorf("beside many accounts, %d hosts got a breaker, want %d", got, want)
	}
	if req, _ := reg.AllowFor("webhook:reserved", Caller{Account: "ann"}); req == nil {
		t.Error("the accounts have taken the reserved slots")
	}
	if !failFatally(reg, "sms:late") || failFatally(reg, "sms:late") {
		t.Error("without a free slot, a revoked token was not tried exactly once")
	}

	reg.buildReport()
	reg.pruneLocked(time.Now().Add(time.Hour))
	if got := countHostSlots(); got != want {
		t.Errorf("after the accounts fell idle, %d hosts got a breaker, want %d", got, want)
	}
}

func TestResetClosesBreakerAndIgnoresRequestsInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1)
		defer c.close()
		reg, resumed := c.registries[1], make(chan string, 9)
		withOldToken, _ := reg.Allow("sms:ann")
		reg.TripOnFatalFailure("sms:ann", "401")
		failFatally(reg, "sms:bob")
		advanceTime(time.Second)
		defer reg.Subscribe(func(service string) { resumed <- service })()

		c.mu.Lock()
		delete(c.state.OpenBreakers, "sms:ann")
		c.mu.Unlock()
		reg.Reset("sms:ann")
		reg.Reset("sms:unused")
		withOldToken.Done(OutcomeFatalFailure, "401")
		advanceTime(time.Second)
		if s := reg.Status("sms:ann"); s.State != StateClosed || s.Reason != "" || s.LastFailureWasFatal {
			t.Errorf("got %+v, want a closed breaker without a failure", s)
		}
		if len(resumed) != 1 || <-resumed != "sms:ann" {
			t.Error("the subscriber was not told once, about the one service")
		}
		if reg.Status("sms:bob").State != StateOpen || reg.HasService("sms:unused") {
			t.Error("other breakers have changed")
		}

		// The provider's report was about the old token, so it must not delay a later recovery.
		failFatally(reg, "sms:ann")
		advanceTime(testSettings.RecoveryTime)
		probe, _ := reg.Allow("sms:ann")
		probe.Done(OutcomeSuccess, "")
		if s := reg.Status("sms:ann"); s.State != StateClosed {
			t.Errorf("after a successful probe, got %+v", s)
		}
	})
}

func TestBreakersBeyondReplicationLimitAreReportedOncePerChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1, 2)
		defer c.close()
		countReports := func(d time.Duration) int {
			c.mu.Lock()
			c.appliedReportCount = 0
			c.mu.Unlock()
			advanceTime(d)
			c.mu.Lock()
			defer c.mu.Unlock()
			return c.appliedReportCount
		}
		for i := range maxOpenBreakers {
			failFatally(c.registries[1], fmt.Sprint("sms:", i))
		}
		advanceTime(10 * time.Second)
		for _, reg := range c.registries {
			failFatally(reg, "sms:extra")
			failFatally(reg, "webhook:extra")
		}
		if got := countReports(10 * time.Second); got != len(c.registries) {
			t.Errorf("got %d reports, want one from each node", got)
		}
		if failFatally(c.registries[2], "sms:extra") {
			t.Error("a breaker that is not replicated allowed a request")
		}

		c.apply(func(s *State) { delete(s.OpenBreakers, "sms:0") })
		advanceTime(time.Second)
		c.apply(func(s *State) {
			if got := len(s.OpenBreakers); got != maxOpenBreakers {
				t.Errorf("%d breakers are replicated, although more are open", got)
			}
		})
	})
}
