package dispatch

import (
	"cmp"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
)

// result is how a call has ended.
type result struct {
	at    time.Time // when it began, as it is stored
	took  time.Duration
	sent  sink.SendResult
	fault *sink.DeliveryError // nil means that the message was sent

	// channel.judge sets the remaining fields.

	// permanent means that an unclassified rejection fails the message.
	permanent bool
	// outage means that the provider has been rejecting all similar messages. The attempt does not
	// count, and the message is soon due again: the retry budget limits the requests.
	outage bool
	// earlyProbe means that the request was an early probe of an open circuit breaker, and failed.
	// The attempt does not count, and the message is ready for the next probe.
	earlyProbe bool
	// rateLimited means that the rate limit spaces similar messages, so that this one needs no long
	// backoff of its own.
	rateLimited bool
}

// fallbackTime is how long the fallback sends the messages after a call without an answer.
const fallbackTime = 5 * time.Second

// judge feeds the result of an attempt to the limiters and the history, completes the result, and
// returns what it means for the service's circuit breaker. A response that came before a message
// was named is about the service. Any other response only adjusts rates.
func (c *channel) judge(i *item, res *result, now time.Time) (service breaker.Outcome) {
	r, recipient, earlier := i.flow.destination.route, i.Record.To, i.Record.Attempts
	f := res.fault
	if looksLikeServiceFailure(f) && c.history.acceptedOthers(r.account, workingPeriod, now) {
		f = itsOwn(f)
		res.fault = f
	}
	switch {
	case f == nil:
		c.history.recordAccepted(r, earlier, now)
		c.pace.taken(now)
		c.rateLimit.recordAccepted(r, recipient, now)
		if raised := c.retryBudget.recordAccepted(r, recipient, now); raised {
			c.probeSoon()
		}
	case f.Outcome == sink.OutcomeThrottled && f.ProviderWide:
		c.pace.tooFast(f, c.calls()-1, now)
	case f.RecipientOnly: // the response is about this message alone, which backs off by itself
	case f.Outcome == sink.OutcomeThrottled:
		// A critical first attempt bypasses its recipient's limit. If wider scopes paid for that,
		// one busy recipient of critical messages would slow down all other recipients.
		recipientLimited := c.rateLimit.recipientLimit(r, recipient, now).wait > 0
		if !isCriticalFirst(i.flow.Flow) || !recipientLimited {
			c.rateLimit.recordRejected(r, recipient, now)
		}
		res.rateLimited = c.rateLimit.limitOf(r, now).applies
	case f.Outcome == sink.OutcomeRejected && f.ChannelCode != "":
		c.history.recordRejected(r, earlier, f, now)
	case f.Outcome == sink.OutcomeUnclassified, f.Outcome == sink.OutcomeRetryLater && !f.ProviderWide && f.ChannelCode != "":
		c.history.recordRejected(r, earlier, f, now)
		res.outage = c.history.inOutage(r)
		if f.Outcome == sink.OutcomeUnclassified && !res.outage {
			res.permanent = c.history.isPermanent(r, earlier, now)
		}
		if i.flow.IsRetry {
			c.retryBudget.recordRejected(r, recipient, now)
		}
	}
	res.earlyProbe = i.call.IsEarlyProbe() && sink.OutcomeOf(f) == sink.OutcomeRetryLater && f.BreakerResult == breaker.Failure
	unanswered := f != nil && f.BreakerResult == breaker.Failure && f.ChannelCode == ""
	if unanswered && c.settings.Fallback != "" {
		c.avoided = now.Add(fallbackTime) // without waiting for the gate
	}
	service = healthOf(f)
	switch {
	case service == breaker.Success:
		clear(c.suspects)
	case looksLikeServiceFailure(f) && i.flow.destination.service:
		c.suspects[i.Record.Account] = now
	}
	return service
}

// suspects says when the messages of accounts last met what looks like the service's fault. It is
// empty once the service has answered.
//
// The fault may lie with those messages: a firewall answers 403 to one text, and nobody else is
// sending who could show that. If the few tries of a closed gate went by priority, such an account
// would get them all, and keep the gate closed for everybody. So accounts take turns.
type suspects map[string]time.Time

// first returns a flow that can send, of the account that has failed longest ago or never; or nil.
func (s suspects) first(flows map[sink.Flow]*flow) (first *flow) {
	for _, f := range flows {
		if f.canSend() && (first == nil || s.compare(f, first) < 0) {
			first = f
		}
	}
	return first
}

func (s suspects) compare(a, b *flow) int {
	return cmp.Or(
		s[a.Account].Compare(s[b.Account]),
		cmp.Compare(a.Priority, b.Priority),
		// A message that has already failed may be the cause, so the one with fewer attempts goes.
		cmp.Compare(len(a.items[0].Record.Attempts), len(b.items[0].Record.Attempts)),
		a.items[0].Record.ID.Compare(b.items[0].Record.ID))
}

// looksLikeServiceFailure reports whether the response to one message, such as a 403 or a 503,
// may be about the whole service.
func looksLikeServiceFailure(f *sink.DeliveryError) bool {
	return f != nil && !f.ProviderWide && (f.BreakerResult == breaker.Failure || f.Outcome == sink.OutcomeChannelStopped)
}

// itsOwn returns what such a fault means if others get through: it is the message's own.
func itsOwn(f *sink.DeliveryError) *sink.DeliveryError {
	own := *f
	own.BreakerResult = breaker.Neutral
	if f.Outcome == sink.OutcomeChannelStopped {
		own.Outcome = sink.OutcomeRetryLater
		own.RetryAfter = time.Minute
	}
	return &own
}

// healthOf returns what the end of a call says about its service, for the gate. Whatever the
// service answers, it is there.
func healthOf(f *sink.DeliveryError) breaker.Outcome {
	switch {
	case f == nil:
		return breaker.Success
	case f.Outcome == sink.OutcomeChannelStopped:
		return breaker.FatalFailure
	case f.BreakerResult == breaker.Neutral && f.ChannelCode != "":
		return breaker.Success
	}
	return f.BreakerResult
}
