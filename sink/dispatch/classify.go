package dispatch

import (
	"cmp"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
)

// attemptResult is the result of one call to Channel.Send.
type attemptResult struct {
	startedAt  time.Time // in the precision that is stored: see storedNow
	duration   time.Duration
	sendResult sink.SendResult
	err        *sink.DeliveryError // nil means that the message was sent

	// channel.classifyResult sets the remaining fields.

	// permanent means that a rejection of unknown cause is treated as permanent, so the message
	// fails.
	permanent bool
	// outage means that the provider has been rejecting all similar messages. The attempt does not
	// count toward MaxAttempts, and the message is due again soon, because the retry budget limits
	// the requests.
	outage bool
	// earlyProbe means that the request failed, and was an extra probe of an open circuit breaker
	// on behalf of a critical message. The attempt does not count toward MaxAttempts, and the
	// message stays ready for the next probe.
	earlyProbe bool
	// rateLimited means that the rate limit already spaces out similar messages, so this message
	// needs no long backoff of its own.
	rateLimited bool
}

// fallbackDuration is how long the fallback channel is used after a request got no response.
const fallbackDuration = 5 * time.Second

// classifyResult feeds an attempt's result to the limiters and to c.history, and fills in the
// remaining fields of res. It returns the result to report to the service's circuit breaker. A
// provider-wide failure counts against the service, whereas a response to a specific message only
// adjusts rate limits.
func (c *channel) classifyResult(
	entry *cacheEntry, res *attemptResult, now time.Time,
) (breakerResult breaker.Outcome) {
	r := entry.flow.destination.route
	recipient, priorAttempts := entry.Record.To, entry.Record.Attempts
	err := res.err
	if looksLikeServiceFailure(err) &&
		c.history.acceptedFromOtherAccount(r.account, providerHealthyWindow, now) {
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
	case err.RecipientOnly: // affects only this message, which has its own backoff
	case err.Outcome == sink.OutcomeThrottled:
		// The first attempt of a critical message bypasses its recipient's rate limit, so it is
		// likely to be throttled. Do not charge such a rejection to the account's and provider's
		// limits, or one busy recipient of critical messages would slow down all other recipients.
		recipientLimited := c.rateLimit.recipientLimit(r, recipient, now).wait > 0
		if !isCriticalFirstAttempt(entry.flow.Flow) || !recipientLimited {
			c.rateLimit.recordRejected(r, recipient, now)
		}
		res.rateLimited = c.rateLimit.routeLimit(r, now).applies
	case err.Outcome == sink.OutcomePermanentFailure && err.ChannelCode != "":
		c.history.recordRejected(r, priorAttempts, err, now)
	case err.Outcome == sink.OutcomeUnclassifiedFailure,
		err.Outcome == sink.OutcomeTemporaryFailure && !err.ProviderWide && err.ChannelCode != "":
		c.history.recordRejected(r, priorAttempts, err, now)
		res.outage = c.history.inOutage(r)
		if err.Outcome == sink.OutcomeUnclassifiedFailure && !res.outage {
			res.permanent = c.history.isPermanent(r, priorAttempts, now)
		}
		if entry.flow.IsRetry {
			c.retryBudget.recordRejected(r, recipient, now)
		}
	}
	res.earlyProbe = entry.breakerPermit.IsEarlyProbe() &&
		sink.OutcomeOf(err) == sink.OutcomeTemporaryFailure && err.BreakerResult == breaker.Failure
	noResponse := err != nil && err.BreakerResult == breaker.Failure && err.ChannelCode == ""
	if noResponse && c.settings.Fallback != "" {
		// Fail over without waiting for the breaker to trip.
		c.useFallbackUntil = now.Add(fallbackDuration)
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

// lastFailureByAccount records when each account last got a response that looks like a failure of
// the whole service. It is cleared as soon as the service handles a request.
//
// The account's own messages may be the cause: for example, a firewall responds 403 to one
// particular text, and no other account is sending successfully to show that the service works. If
// the few probes of an open circuit breaker were chosen by priority, that account could get them
// all and keep the breaker open for everyone. Accounts therefore take turns.
type lastFailureByAccount map[string]time.Time

// nextProbeFlow returns a flow that can send, from the account that has never failed or failed
// least recently. It returns nil if no flow can send.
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
		// A message that has already failed may be the cause, so prefer fewer attempts.
		cmp.Compare(len(a.entries[0].Record.Attempts), len(b.entries[0].Record.Attempts)),
		a.entries[0].Record.ID.Compare(b.entries[0].Record.ID))
}

// looksLikeServiceFailure reports whether the response to one message, such as a 403 or a 503,
// may be about the whole service.
func looksLikeServiceFailure(err *sink.DeliveryError) bool {
	return err != nil && !err.ProviderWide &&
		(err.BreakerResult == breaker.Failure || err.Outcome == sink.OutcomeChannelStopped)
}

// asMessageSpecific reclassifies an apparent service failure as a failure of that one message. It
// applies when the service is accepting other accounts' messages.
func asMessageSpecific(err *sink.DeliveryError) *sink.DeliveryError {
	specific := *err
	specific.BreakerResult = breaker.Neutral
	if err.Outcome == sink.OutcomeChannelStopped {
		specific.Outcome = sink.OutcomeTemporaryFailure
		specific.RetryAfter = time.Minute
	}
	return &specific
}

// breakerResultOf returns the result of a request for the service's circuit breaker. A rejection
// with a status code normally counts as a success, because it shows that the service is up.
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
