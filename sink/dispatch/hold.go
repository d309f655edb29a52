package dispatch

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/dispatch/pace"
	"forebay/wal/message"
)

// deliveryBlocker says what blocks a message from being sent. The zero value means that nothing
// does.
type deliveryBlocker struct {
	reason       string    // one of the sink.HoldReason… constants
	cause        string    // a human-readable explanation, for operators
	blockedUntil time.Time // when the hold may end; zero if unknown
	limitDetails *message.RateLimitHoldDetails
}

// LiveMessageState returns the current state of a pending message, which may be newer than the
// state in the store. If the message is being sent, the returned state shows that. Otherwise the
// state's HoldReason says what the message is waiting for.
func (d *Dispatcher) LiveMessageState(r *message.Record) message.State {
	now := time.Now()
	s := r.State.AsOf(now)
	d.mu.Lock()
	defer d.mu.Unlock()
	if c := d.channelForDestinationLocked(r.Destination); c != nil && s.Status == message.Queued {
		s.Attempts = slices.Concat(s.Attempts, c.cache.stalledAttempts(r))
	}
	if entry := d.resources.entries[r.ID]; entry != nil && entry.phase == entryPhaseSending {
		s.Status = message.Sending
		s.HoldReason = ""
		s.NextAttemptAt = time.Time{}
		s.HoldCause = "The message has been in flight since " +
			formatUTC(entry.requestStartedAt) + "."
		return s
	}
	if s.Status != message.Queued {
		if s.Status == message.Scheduled {
			s.HoldCause = "The message will be sent at its scheduled time."
		}
		return s
	}
	h := d.findOperatorBlockerLocked(r.Account, r.Destination)
	if h.reason == "" && d.cfg.Queue.Ownership().Holds(r) {
		cause := "Delivery is paused because the store was restored from a backup, and some " +
			"messages may already have been sent. Run `forebay message release` to resume."
		h = deliveryBlocker{reason: sink.HoldReasonChannelStopped, cause: cause}
	}
	if h.reason == "" {
		c := d.channelForDestinationLocked(r.Destination)
		f := (&sink.Delivery{Record: *r}).Subqueue()
		if s.NextAttemptAt.After(now) { // the message is still waiting for its retry time
			limiterHold := c.strictestLimitBlocker(f, r.To, now)
			isExempt := limiterHold.reason == sink.HoldReasonRetryBudget && isFreeRetry(r)
			if limiterHold.reason != "" && !isExempt {
				s.HoldReason, s.Hold = limiterHold.reason, limiterHold.limitDetails
				s.HoldCause = limiterHold.cause
			}
			s.HoldCause = strings.TrimSpace(s.HoldCause + " " + describeLastAttempt(&s))
			return s
		}
		h = d.holdReasonForSubqueueLocked(f, r.To, now)
		if h.reason == "" {
			cause := c.describeQueuePosition(f)
			h = deliveryBlocker{reason: sink.HoldReasonInQueue, cause: cause}
		}
	}
	s.HoldReason = h.reason
	s.HoldCause = h.cause
	s.NextAttemptAt = h.blockedUntil
	s.Hold = h.limitDetails
	return s
}

// holdReasonLocked returns the sink.HoldReason… constant for what blocks a delivery, or "" if it
// only waits for its turn.
func (d *Dispatcher) holdReasonLocked(delivery *sink.Delivery) string {
	r := &delivery.Record
	if h := d.findOperatorBlockerLocked(r.Account, r.Destination); h.reason != "" {
		return h.reason
	}
	return d.holdReasonForSubqueueLocked(delivery.Subqueue(), r.To, time.Now()).reason
}

// findOperatorBlockerLocked returns the reason why messages are held, if the cause is one that only
// an operator can remove:
//
//   - The account is suspended.
//   - The destination is paused after a restore.
//   - The destination's channel is disabled.
//   - The destination's channel is not configured.
//
// If none of these applies, the result is a zero deliveryBlocker.
func (d *Dispatcher) findOperatorBlockerLocked(account, destination string) deliveryBlocker {
	if reason := d.cfg.Policy.AccountHoldReason(account); reason != "" {
		cause := "No messages of this account are sent until an operator resumes it."
		return deliveryBlocker{reason: reason, cause: cause}
	}
	if d.cfg.Policy.IsDestinationPaused(sink.ParseRoute(destination)) {
		cause := "The endpoint is paused, because a restore may have undone changes to it. See " +
			"`forebay conflict list`."
		return deliveryBlocker{reason: sink.HoldReasonChannelStopped, cause: cause}
	}
	if c := d.channelForDestinationLocked(destination); c == nil || !c.isEnabled() {
		cause := sink.ParseRoute(destination).Service + " is not configured or is disabled."
		return deliveryBlocker{reason: sink.HoldReasonChannelDisabled, cause: cause}
	}
	return deliveryBlocker{}
}

// holdReasonForSubqueueLocked returns the reason why the messages in the delivery subqueue f are
// blocked, such as an open circuit breaker or a rate limit. A message that is merely waiting its
// turn does not count as blocked. To ask about a single message, pass the message's recipient. To
// ask about the whole subqueue, pass an empty recipient.
func (d *Dispatcher) holdReasonForSubqueueLocked(
	f sink.Subqueue, recipient string, now time.Time,
) deliveryBlocker {
	c := d.channelForDestinationLocked(f.Destination)
	service, _ := c.policy.ResolveBreakerService(sink.ParseRoute(f.Destination))
	openUntil, breakerOpen := c.breakers.OpenUntil(service)
	// Treat a half-open circuit breaker as open too, because it blocks all other requests while its
	// probe request is in flight.
	breakerOpen = breakerOpen || c.breakers.RemainingBlockTime(service) > 0
	r := c.requestTo(c.cache.destinations[destinationKey{f.Account, f.Destination}])
	switch {
	case breakerOpen && c.breakers.FatalFailureReason(service) != "":
		cause := c.breakers.FatalFailureReason(service)
		return deliveryBlocker{
			reason: sink.HoldReasonChannelStopped, cause: cause, blockedUntil: openUntil,
		}
	case breakerOpen:
		cause := describeOpenBreaker(c.breakers.Status(service))
		return deliveryBlocker{
			reason: sink.HoldReasonBreakerOpen, cause: cause, blockedUntil: openUntil,
		}
	case d.outcomeWriter.lastWriteFailed.Load():
		cause := "The outcomes of earlier attempts cannot be written to the store."
		return deliveryBlocker{reason: sink.HoldReasonStoreDown, cause: cause}
	case !d.queueOwnership.LeaseExpiry.IsZero() && now.After(d.queueOwnership.LeaseExpiry):
		cause := "This node's lease on its delivery queue expired at " +
			formatUTC(d.queueOwnership.LeaseExpiry) + ", and the database has not renewed it."
		return deliveryBlocker{reason: sink.HoldReasonStoreDown, cause: cause}
	case c.pacer.Wait(pace.LimitThrottle, &r, now).IsLimited:
		cause := "Messages for " + c.name + " are being throttled to its rate or connection limit."
		cooldownUntil := c.pacer.Health("", now).CooldownUntil
		return deliveryBlocker{
			reason: sink.HoldReasonThrottled, cause: cause, blockedUntil: cooldownUntil,
		}
	}
	return c.strictestLimitBlocker(f, recipient, now)
}

// strictestLimitBlocker returns a deliveryBlocker that names the rate limit or retry budget that
// is delaying the messages of f. If several limits apply, the result names the limit that allows
// the lowest rate.
func (c *channel) strictestLimitBlocker(
	f sink.Subqueue, recipient string, now time.Time,
) deliveryBlocker {
	if isCriticalFirstAttempt(f) {
		return deliveryBlocker{}
	}
	r := &pace.Request{Account: f.Account, Route: sink.ParseRoute(f.Destination), Recipient: recipient}
	strictest := c.pacer.Wait(pace.LimitRate, r, now)
	if recipientLimit := c.pacer.Wait(pace.LimitRecipient, r, now); recipientLimit.IsLimited {
		if !strictest.IsLimited || recipientLimit.RequestsPerSecond < strictest.RequestsPerSecond {
			strictest = recipientLimit
		}
	}
	reason := sink.HoldReasonThrottled
	cause := "The provider has asked for fewer requests, so the rate limit for the message's %s " +
		"allows %.0f per minute."
	if budget := c.pacer.Wait(pace.LimitRetryBudget, r, now); f.IsRetry && budget.IsLimited {
		if !strictest.IsLimited || budget.RequestsPerSecond < strictest.RequestsPerSecond {
			strictest, reason = budget, sink.HoldReasonRetryBudget
			cause = "Many retries were rejected, so the retry budget for the message's %s allows " +
				"%.0f per minute."
		}
	}
	if !strictest.IsLimited {
		return deliveryBlocker{}
	}
	perMinute := math.Round(60 * strictest.RequestsPerSecond)
	return deliveryBlocker{
		reason:       reason,
		cause:        fmt.Sprintf(cause, strictest.Scope, perMinute),
		blockedUntil: futureTimeOrZero(now.Add(strictest.Delay), now),
		limitDetails: &message.RateLimitHoldDetails{
			LimitScope:        strictest.Scope.String(),
			RequestsPerMinute: int(perMinute),
		},
	}
}

// futureTimeOrZero returns t if it is after now, and the zero time otherwise.
func futureTimeOrZero(t, now time.Time) time.Time {
	if t.After(now) {
		return t
	}
	return time.Time{}
}

// describeOpenBreaker explains to operators why a circuit breaker is open.
func describeOpenBreaker(s breaker.Status) string {
	openedAtText := formatUTC(cmp.Or(s.ForcedAt, s.Since))
	if s.ForcedState != "" {
		operatorName := cmp.Or(s.ForcedBy, "An operator")
		return fmt.Sprintf("%s forced the circuit breaker open at %s.", operatorName, openedAtText)
	}
	reason := cmp.Or(s.Reason, "another node detected the failure")
	return fmt.Sprintf("%s has been unavailable since %s: %s", s.Name, openedAtText, reason)
}

// describeQueuePosition explains why a message has not been sent yet. Call it only for a message
// that is merely waiting its turn behind other messages.
func (c *channel) describeQueuePosition(f sink.Subqueue) string {
	if !f.IsRetry && c.policy.IsDestinationOrdered(sink.ParseRoute(f.Destination)) {
		return "The endpoint is ordered, so the message waits for the messages accepted before it."
	}
	d := c.cache.destinations[destinationKey{f.Account, f.Destination}]
	if d != nil && d.atConcurrencyLimit() {
		const text = "The endpoint is at its current concurrency limit, with %d other messages " +
			"in flight."
		return fmt.Sprintf(text, d.inFlight)
	}
	if c.cache.resources.isAccountAtShare(f.Account) {
		return "The account is using its whole share of this node's capacity for deliveries."
	}
	const text = "The message is waiting in the queue. %s has %d messages in flight and at least " +
		"%d waiting."
	return fmt.Sprintf(text, c.name, c.inFlight(), c.cache.waitingCount())
}

// describeLastAttempt returns a sentence that says why the last attempt failed, or "" if no cause
// is recorded.
func describeLastAttempt(s *message.State) string {
	if cause := lastAttempt(s).Cause; cause != "" {
		return "Last attempt: " + cause
	}
	return ""
}

// formatUTC formats t for display, with an explicit time zone because readers may be in any zone.
func formatUTC(t time.Time) string { return t.UTC().Format("2006-01-02 15:04:05 UTC") }
