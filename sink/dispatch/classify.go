package dispatch

import (
	"cmp"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
)

// attemptResult is how a call has ended.
type attemptResult struct {
	startedAt  time.Time // when it began, as it is stored
	duration   time.Duration
	sendResult sink.SendResult
	err        *sink.DeliveryError // nil means that the message was sent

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

// fallbackDuration is how long the fallback sends the messages after a call without an answer.
const fallbackDuration = 5 * time.Second

// classifyResult feeds the result of an attempt to the limiters and the history, completes the result, and
// returns what it means for the service's circuit breaker. A response that came before a message
// was named is about the service. Any other response only adjusts rates.
func (c *channel) classifyResult(entry *cacheEntry, res *attemptResult, now time.Time) (breakerResult breaker.Outcome) {
	r, recipient, priorAttempts := entry.flow.destination.route, entry.Record.To, entry.Record.Attempts
	err := res.err
	if looksLikeServiceFailure(err) && c.history.acceptedFromOtherAccount(r.account, providerHealthyWindow, now) {
		err = asMessageSpecific(err)
		res.err = err
	}
	switch {
	case err == nil:
		c.history.recordAccepted(r, priorAttempts, now)
		c.throttle.recordAccepted(now)
		c.rateLimit.recordAccepted(r, recipient, now)
		if raised := c.retryBudget.recordAccepted(r, recipient, now); raised {
			c.scheduleProbeNow()
		}
	case err.Outcome == sink.OutcomeThrottled && err.ProviderWide:
		c.throttle.recordThrottled(err, c.inFlight()-1, now)
	case err.RecipientOnly: // the response is about this message alone, which backs off by itself
	case err.Outcome == sink.OutcomeThrottled:
		// A critical first attempt bypasses its recipient's limit. If wider scopes paid for that,
		// one busy recipient of critical messages would slow down all other recipients.
		recipientLimited := c.rateLimit.recipientLimit(r, recipient, now).wait > 0
		if !isCriticalFirstAttempt(entry.flow.Flow) || !recipientLimited {
			c.rateLimit.recordRejected(r, recipient, now)
		}
		res.rateLimited = c.rateLimit.routeLimit(r, now).applies
	case err.Outcome == sink.OutcomePermanentFailure && err.ChannelCode != "":
		c.history.recordRejected(r, priorAttempts, err, now)
	case err.Outcome == sink.OutcomeUnclassifiedFailure, err.Outcome == sink.OutcomeTemporaryFailure && !err.ProviderWide && err.ChannelCode != "":
		c.history.recordRejected(r, priorAttempts, err, now)
		res.outage = c.history.inOutage(r)
		if err.Outcome == sink.OutcomeUnclassifiedFailure && !res.outage {
			res.permanent = c.history.isPermanent(r, priorAttempts, now)
		}
		if entry.flow.IsRetry {
			c.retryBudget.recordRejected(r, recipient, now)
		}
	}
	res.earlyProbe = entry.breakerPermit.IsEarlyProbe() && sink.OutcomeOf(err) == sink.OutcomeTemporaryFailure && err.BreakerResult == breaker.Failure
	noResponse := err != nil && err.BreakerResult == breaker.Failure && err.ChannelCode == ""
	if noResponse && c.settings.Fallback != "" {
		c.useFallbackUntil = now.Add(fallbackDuration) // without waiting for the gate
	}
	breakerResult = breakerResultOf(err)
	switch {
	case breakerResult == breaker.Success:
		clear(c.accountFailures)
	case looksLikeServiceFailure(err) && entry.flow.destination.isProvider:
		c.accountFailures[entry.Record.Account] = now
	}
	return breakerResult
}

// lastFailureByAccount says when the messages of accounts last met what looks like the service's fault. It is
// empty once the service has answered.
//
// The fault may lie with those messages: a firewall answers 403 to one text, and nobody else is
// sending who could show that. If the few tries of a closed gate went by priority, such an account
// would get them all, and keep the gate closed for everybody. So accounts take turns.
type lastFailureByAccount map[string]time.Time

// nextProbeFlow returns a flow that can send, of the account that has failed longest ago or never; or nil.
func (m lastFailureByAccount) nextProbeFlow(flows map[sink.Flow]*flow) (best *flow) {
	for _, f := range flows {
		if f.canSend() && (best == nil || m.compareFlows(f, best) < 0) {
			best = f
		}
	}
	return best
}

func (m lastFailureByAccount) compareFlows(a, b *flow) int {
	return cmp.Or(
		m[a.Account].Compare(m[b.Account]),
		cmp.Compare(a.Priority, b.Priority),
		// A message that has already failed may be the cause, so the one with fewer attempts goes.
		cmp.Compare(len(a.entries[0].Record.Attempts), len(b.entries[0].Record.Attempts)),
		a.entries[0].Record.ID.Compare(b.entries[0].Record.ID))
}

// looksLikeServiceFailure reports whether the response to one message, such as a 403 or a 503,
// may be about the whole service.
func looksLikeServiceFailure(err *sink.DeliveryError) bool {
	return err != nil && !err.ProviderWide && (err.BreakerResult == breaker.Failure || err.Outcome == sink.OutcomeChannelStopped)
}

// asMessageSpecific returns what such a fault means if others get through: it is the message's own.
func asMessageSpecific(err *sink.DeliveryError) *sink.DeliveryError {
	specific := *err
	specific.BreakerResult = breaker.Neutral
	if err.Outcome == sink.OutcomeChannelStopped {
		specific.Outcome = sink.OutcomeTemporaryFailure
		specific.RetryAfter = time.Minute
	}
	return &specific
}

// breakerResultOf returns what the end of a call says about its service, for the gate. Whatever the
// service answers, it is there.
func breakerResultOf(err *sink.DeliveryError) breaker.Outcome {
	switch {
	case err == nil:
		return breaker.Success
	case err.Outcome == sink.OutcomeChannelStopped:
		return breaker.FatalFailure
	case err.BreakerResult == breaker.Neutral && err.ChannelCode != "":
		return breaker.Success
	}
	return err.BreakerResult
}
