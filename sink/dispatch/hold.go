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

// hold says what keeps messages from being sent. Its zero value means that nothing does.
type hold struct {
	reason string    // hold_reason
	cause  string    // in words, for operators
	until  time.Time // when that may be over; zero means that this is not known
	of     *message.Hold
}

// Present returns the state of a message that still has to be sent as it is now: it is being sent,
// or it waits for something, which hold_reason names. The store has the state as it was when the
// message was last recorded.
func (d *Dispatcher) Present(r *message.Record) message.State {
	present := time.Now()
	s := r.State.AsOf(present)
	d.mu.Lock()
	defer d.mu.Unlock()
	if i := d.items[r.ID]; i != nil && i.phase == sending {
		s.Status = message.Sending
		s.HoldReason = ""
		s.NextAttemptAt = time.Time{}
		s.HoldCause = "It is being sent since " + clock(i.began) + "."
		return s
	}
	if s.Status != message.Queued {
		if s.Status == message.Scheduled {
			s.HoldCause = "It is sent at the time that was asked for."
		}
		return s
	}
	h := d.switchedOffLocked(r.Account, r.Destination)
	if h.reason == "" {
		c := d.channelLocked(r.Destination)
		f := (&sink.Delivery{Record: *r}).Flow()
		if s.NextAttemptAt.After(present) { // it waits for its own next attempt, at least
			if limited := c.limiterHold(f, r.To, present); limited.reason != "" {
				s.HoldReason, s.Hold = limited.reason, limited.of
				s.HoldCause = limited.cause
			}
			s.HoldCause = strings.TrimSpace(s.HoldCause + " " + lastAnswer(&s))
			return s
		}
		h = d.holdLocked(f, r.To, present)
		if h.reason == "" {
			h = hold{reason: sink.HoldInQueue, cause: c.ahead(r.Account, r.Destination)}
		}
	}
	s.HoldReason = h.reason
	s.HoldCause = h.cause
	s.NextAttemptAt = h.until
	s.Hold = h.of
	return s
}

// switchedOffLocked says whether operators have switched off what a message needs.
func (d *Dispatcher) switchedOffLocked(account, destination string) hold {
	if why := d.cfg.Hold(account); why != "" {
		cause := "Nothing of its account is sent until an operator allows it."
		return hold{reason: why, cause: cause}
	}
	if c := d.channelLocked(destination); c == nil || !c.on() {
		cause := "The configuration has no " + sink.ServiceOf(destination) + ", or it is disabled."
		return hold{reason: sink.HoldChannelDisabled, cause: cause}
	}
	return hold{}
}

// holdLocked says what holds the messages of a flow, apart from those that come before them.
// recipient is empty if the question is not about a single message.
func (d *Dispatcher) holdLocked(f sink.Flow, recipient string, present time.Time) hold {
	c := d.channelLocked(f.Destination)
	service, _ := c.service(f.Destination)
	until, closed := c.gates.OpenUntil(service)
	closed = closed || c.gates.BlockedFor(service) > 0 // it is being tried
	switch {
	case d.owned.Paused:
		cause := "The store was restored, and nobody knows what was sent since: " +
			"`forebay message release` has its messages sent."
		return hold{reason: sink.HoldChannelStopped, cause: cause}
	case closed && c.gates.FatalReason(service) != "":
		return hold{reason: sink.HoldChannelStopped, cause: c.gates.FatalReason(service), until: until}
	case closed:
		cause := pausedBy(c.gates.Status(service))
		return hold{reason: sink.HoldBreakerOpen, cause: cause, until: until}
	case d.outcomes.stuck.Load():
		cause := "The store does not take what became of earlier messages."
		return hold{reason: sink.HoldStoreDown, cause: cause}
	case !d.owned.LeaseExpiry.IsZero() && present.After(d.owned.LeaseExpiry):
		cause := "The database has not confirmed since " + clock(d.owned.LeaseExpiry) +
			" that this node may send."
		return hold{reason: sink.HoldStoreDown, cause: cause}
	case c.pace.limits(present, c.calls()):
		cause := "More messages wait for " + c.name + " than it takes."
		return hold{reason: sink.HoldThrottled, cause: cause, until: after(c.pace.until, present)}
	}
	return c.limiterHold(f, recipient, present)
}

// limiterHold returns the limit with the lowest rate among those that apply to a flow's messages.
func (c *channel) limiterHold(f sink.Flow, recipient string, present time.Time) hold {
	if isCriticalFirst(f) {
		return hold{}
	}
	r := route{f.Account, f.Destination}
	x := c.rateLimit.limitOf(r, present)
	if own := c.rateLimit.recipientLimit(r, recipient, present); own.applies {
		if !x.applies || own.rate < x.rate {
			x = own
		}
	}
	reason := sink.HoldThrottled
	cause := "The provider has asked for fewer requests, so the rate limit of the message's %s " +
		"allows %.0f a minute."
	if budget := c.retryBudget.limitOf(r, present); f.IsRetry && budget.applies {
		if !x.applies || budget.rate < x.rate {
			x, reason = budget, sink.HoldRetryBudget
			cause = "Many retries were rejected, so the retry budget of the message's %s " +
				"allows %.0f a minute."
		}
	}
	if !x.applies {
		return hold{}
	}
	perMinute := math.Round(60 * x.rate)
	return hold{
		reason: reason,
		cause:  fmt.Sprintf(cause, x.scope, perMinute),
		until:  after(present.Add(x.wait), present),
		of:     &message.Hold{Scope: x.scope.String(), PerMinute: int(perMinute)},
	}
}

// after returns a time if it comes after another one.
func after(at, present time.Time) time.Time {
	if at.After(present) {
		return at
	}
	return time.Time{}
}

// pausedBy says why a gate is closed.
func pausedBy(s breaker.Status) string {
	since := clock(cmp.Or(s.ForcedAt, s.Since))
	if s.Forced != "" {
		who := cmp.Or(s.ForcedBy, "An operator")
		return fmt.Sprintf("%s holds back its messages since %s.", who, since)
	}
	why := cmp.Or(s.Reason, "another node has noticed it")
	return fmt.Sprintf("%s can't be used since %s: %s", s.Name, since, why)
}

// ahead says what comes before a message that nothing holds.
func (c *channel) ahead(account, destination string) string {
	if d := c.memory.destinations[destinationName{account, destination}]; d != nil && d.full() {
		const text = "Its endpoint is taking %d other messages, and gets no more at once for now."
		return fmt.Sprintf(text, d.calls)
	}
	const text = "Nothing holds it. %s is sending %d messages, and at least %d wait for their turn."
	return fmt.Sprintf(text, c.name, c.calls(), c.memory.waiting())
}

// lastAnswer says why a message is tried again.
func lastAnswer(s *message.State) string {
	if cause := lastAttempt(s).Cause; cause != "" {
		return "The last attempt: " + cause
	}
	return ""
}

// clock writes a time for people, who may be in other time zones.
func clock(t time.Time) string { return t.UTC().Format("2006-01-02 15:04:05 UTC") }
