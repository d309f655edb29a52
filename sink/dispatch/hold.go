package dispatch

import (
	"cmp"
	"fmt"
	"math"
	"strings"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/wal/message"
)

// holdStatus says what keeps messages from being sent. Its zero value means that nothing does.
type holdStatus struct {
	reason string    // hold_reason
	cause  string    // in words, for operators
	until  time.Time // when that may be over; zero means that this is not known
	limit  *message.Hold
}

// LiveState returns the state of a message that still has to be sent as it is now: it is being sent,
// or it waits for something, which hold_reason names. The store has the state as it was when the
// message was last recorded.
func (d *Dispatcher) LiveState(r *message.Record) message.State {
	now := time.Now()
	s := r.State.AsOf(now)
	d.mu.Lock()
	defer d.mu.Unlock()
	if entry := d.entries[r.ID]; entry != nil && entry.phase == phaseSending {
		s.Status = message.Sending
		s.HoldReason = ""
		s.NextAttemptAt = time.Time{}
		s.HoldCause = "It is being sent since " + formatUTC(entry.startedAt) + "."
		return s
	}
	if s.Status != message.Queued {
		if s.Status == message.Scheduled {
			s.HoldCause = "It is sent at the time that was asked for."
		}
		return s
	}
	h := d.operatorHoldLocked(r.Account, r.Destination)
	if h.reason == "" {
		c := d.channelForLocked(r.Destination)
		f := (&sink.Delivery{Record: *r}).Flow()
		if s.NextAttemptAt.After(now) { // it waits for its own next attempt, at least
			if limited := c.limiterHold(f, r.To, now); limited.reason != "" {
				s.HoldReason, s.Hold = limited.reason, limited.limit
				s.HoldCause = limited.cause
			}
			s.HoldCause = strings.TrimSpace(s.HoldCause + " " + describeLastAttempt(&s))
			return s
		}
		h = d.flowHoldLocked(f, r.To, now)
		if h.reason == "" {
			h = holdStatus{reason: sink.HoldInQueue, cause: c.describeQueuePosition(r.Account, r.Destination)}
		}
	}
	s.HoldReason = h.reason
	s.HoldCause = h.cause
	s.NextAttemptAt = h.until
	s.Hold = h.limit
	return s
}

// operatorHoldLocked says whether operators have switched off what a message needs.
func (d *Dispatcher) operatorHoldLocked(account, destination string) holdStatus {
	if reason := d.cfg.AccountHoldReason(account); reason != "" {
		cause := "Nothing of its account is sent until an operator allows it."
		return holdStatus{reason: reason, cause: cause}
	}
	if c := d.channelForLocked(destination); c == nil || !c.isEnabled() {
		cause := "The configuration has no " + sink.ServiceOf(destination) + ", or it is disabled."
		return holdStatus{reason: sink.HoldChannelDisabled, cause: cause}
	}
	return holdStatus{}
}

// flowHoldLocked says what holds the messages of a flow, apart from those that come before them.
// recipient is empty if the question is not about a single message.
func (d *Dispatcher) flowHoldLocked(f sink.Flow, recipient string, now time.Time) holdStatus {
	c := d.channelForLocked(f.Destination)
	service, _ := c.resolveService(f.Destination)
	until, breakerOpen := c.breakers.OpenUntil(service)
	breakerOpen = breakerOpen || c.breakers.BlockedFor(service) > 0 // it is being tried
	switch {
	case d.ownership.Paused:
		cause := "The store was restored, and nobody knows what was sent since: " +
			"`forebay message release` has its messages sent."
		return holdStatus{reason: sink.HoldChannelStopped, cause: cause}
	case breakerOpen && c.breakers.FatalReason(service) != "":
		return holdStatus{reason: sink.HoldChannelStopped, cause: c.breakers.FatalReason(service), until: until}
	case breakerOpen:
		cause := describeOpenBreaker(c.breakers.Status(service))
		return holdStatus{reason: sink.HoldBreakerOpen, cause: cause, until: until}
	case d.outcomeWriter.failing.Load():
		cause := "The store does not take what became of earlier messages."
		return holdStatus{reason: sink.HoldStoreDown, cause: cause}
	case !d.ownership.LeaseExpiry.IsZero() && now.After(d.ownership.LeaseExpiry):
		cause := "The database has not confirmed since " + formatUTC(d.ownership.LeaseExpiry) +
			" that this node may send."
		return holdStatus{reason: sink.HoldStoreDown, cause: cause}
	case c.throttle.isLimiting(now, c.inFlight()):
		cause := "More messages wait for " + c.name + " than it takes."
		return holdStatus{reason: sink.HoldThrottled, cause: cause, until: futureOrZero(c.throttle.cooldownUntil, now)}
	}
	return c.limiterHold(f, recipient, now)
}

// limiterHold returns the limit with the lowest rate among those that apply to a flow's messages.
func (c *channel) limiterHold(f sink.Flow, recipient string, now time.Time) holdStatus {
	if isCriticalFirstAttempt(f) {
		return holdStatus{}
	}
	r := route{f.Account, f.Destination}
	strictest := c.rateLimit.routeLimit(r, now)
	if recipientLimit := c.rateLimit.recipientLimit(r, recipient, now); recipientLimit.applies {
		if !strictest.applies || recipientLimit.rate < strictest.rate {
			strictest = recipientLimit
		}
	}
	reason := sink.HoldThrottled
	cause := "The provider has asked for fewer requests, so the rate limit of the message's %s " +
		"allows %.0f a minute."
	if budget := c.retryBudget.routeLimit(r, now); f.IsRetry && budget.applies {
		if !strictest.applies || budget.rate < strictest.rate {
			strictest, reason = budget, sink.HoldRetryBudget
			cause = "Many retries were rejected, so the retry budget of the message's %s " +
				"allows %.0f a minute."
		}
	}
	if !strictest.applies {
		return holdStatus{}
	}
	perMinute := math.Round(60 * strictest.rate)
	return holdStatus{
		reason: reason,
		cause:  fmt.Sprintf(cause, strictest.scope, perMinute),
		until:  futureOrZero(now.Add(strictest.wait), now),
		limit:  &message.Hold{Scope: strictest.scope.String(), PerMinute: int(perMinute)},
	}
}

// futureOrZero returns a time if it comes after another one.
func futureOrZero(t, now time.Time) time.Time {
	if t.After(now) {
		return t
	}
	return time.Time{}
}

// describeOpenBreaker says why a gate is closed.
func describeOpenBreaker(s breaker.Status) string {
	since := formatUTC(cmp.Or(s.ForcedAt, s.Since))
	if s.Forced != "" {
		operator := cmp.Or(s.ForcedBy, "An operator")
		return fmt.Sprintf("%s holds back its messages since %s.", operator, since)
	}
	reason := cmp.Or(s.Reason, "another node has noticed it")
	return fmt.Sprintf("%s can't be used since %s: %s", s.Name, since, reason)
}

// describeQueuePosition says what comes before a message that nothing holds.
func (c *channel) describeQueuePosition(account, destination string) string {
	if d := c.cache.destinations[destinationKey{account, destination}]; d != nil && d.atConcurrencyLimit() {
		const text = "Its endpoint is taking %d other messages, and gets no more at once for now."
		return fmt.Sprintf(text, d.inFlight)
	}
	const text = "Nothing holds it. %s is sending %d messages, and at least %d wait for their turn."
	return fmt.Sprintf(text, c.name, c.inFlight(), c.cache.waitingCount())
}

// describeLastAttempt says why a message is tried again.
func describeLastAttempt(s *message.State) string {
	if cause := lastAttempt(s).Cause; cause != "" {
		return "The last attempt: " + cause
	}
	return ""
}

// formatUTC writes a time for people, who may be in other time zones.
func formatUTC(t time.Time) string { return t.UTC().Format("2006-01-02 15:04:05 UTC") }
