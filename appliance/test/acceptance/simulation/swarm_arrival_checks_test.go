package simulation

import (
	"slices"
	"time"
)

// This file checks that messages arrive, and that the history explains each one that has not. The
// model is "Simulation Testing For Liveness" (TigerBeetle, 2023): heal the faults, then demand progress.

// maxIdleTime is how long a message may wait without a reason.
const maxIdleTime = time.Second

// checkPendingMessagesArrive accepts no reason for a long wait after the healing, except that the
// service is getting other requests.
func (c *checker) checkPendingMessagesArrive() {
	for _, m := range c.messages {
		c.expectOf(m, !m.isPending(), "is still %s", m.Status)
	}

	for _, w := range c.allWaits() {
		if w.end.After(c.swarm.healedAt) {
			limit := max(c.swarm.plan.maxDelay, exhaustedBudgetInterval, w.longerDelay()) + maxBreakerWait
			afterHealing := period{latest(w.start, c.swarm.healedAt), w.end}
			gap := c.requestPeriodsAt(w.service).longestGapIn(afterHealing)
			c.expect(gap.duration() <= limit, w.about,
				"%s waited %v after the healing, from %s", w.id, gap.duration(), clock(gap.start))
		}
	}
}

func (c *checker) requestPeriodsAt(s service) periods {
	return c.remember("requests", queue{service: s}, func() periods {
		return periodsWithRequestsInFlight(c.requestsAt[s], 1)
	})
}

// checkWaitsHaveCause covers the wait for each attempt, and the one that ends with expiry.
func (c *checker) checkWaitsHaveCause() {
	for _, w := range c.allWaits() {
		gap := w.period
		if gap.duration() > maxIdleTime {
			gap = c.reasonsFor(w).longestGapIn(w.period)
		}
		c.expect(gap.duration() <= maxIdleTime, w.about,
			"%s waited for %s without a reason, for %v from %s", w.id, w.service, gap.duration(), clock(gap.start))
	}
}

func (c *checker) checkFailuresHaveCause() {
	for _, m := range c.messages {
		if m.is("failed", "rejected") {
			c.expectOf(m, c.hasCauseOfFailure(m), "is %s with %s for no reason", m.Status, m.Error.Code)
		}
	}
}

func (c *checker) hasCauseOfFailure(m *storedMessage) bool {
	const unclassifiedRejectionsToFail = 3

	life := c.lifetime(m, propagationDelay)
	switch m.Error.Code {
	case "endpoint_disabled":
		return c.mayBe(setting{name: settingEndpointDisabled, owner: m.To}, on, life)
	case "provider_removed":
		return c.mayBe(setting{name: settingTokenRemoved, owner: m.planned.account.name}, on, life)
	}

	unclassified := filter(m.possibleRequests(), func(r vendorRequest) bool {
		return r.response == responseUnclassified
	})
	isRejected := m.mayHaveGot(responsePermanent, responseOptedOut, responseUnsubscribed) ||
		len(unclassified) >= unclassifiedRejectionsToFail ||
		len(m.reportsOf(reportFailed, reportOptedOut)) > 0 ||
		slices.ContainsFunc(m.planned.recipients, isGoneAddress)
	isInDoubt := m.planned.route == routeOnce && m.MaybeSent

	maxAttempts := c.swarm.plan.maxAttempts
	counted := filter(m.Attempts, func(a attemptView) bool { return a.Outcome != "throttled" })
	return isRejected || isInDoubt || (maxAttempts > 0 && len(counted) >= maxAttempts)
}

// checkBacklogLeaves counts the requests that the backlog's service got while it was healthy and
// first attempts were waiting. Retries have their backoff, and are left to checkWaitsHaveCause.
func (c *checker) checkBacklogLeaves() {
	backlog := filter(c.messages, func(m *storedMessage) bool {
		return m.planned.isBacklog && !m.isResend() && len(m.requests) > 0
	})
	if len(backlog) == 0 {
		return
	}
	q, times := c.queueOf(backlog[0]), c.swarm.plan.responseTimes

	// A concurrency limit takes a few round trips to grow, and a file comes before its email.
	window := c.healthyWindow(q, backlog)
	rampUp := maxIdleTime + 4*times[q.service] + times[fileServer]
	if window.duration() <= rampUp {
		return
	}

	count := len(c.requestsTo(q.service, window))
	allowedCount := int((window.duration() - rampUp) / c.shortestInterval(q, window))
	c.expect(2*count >= allowedCount, nil, "%s got %d requests in %v from %s, but could have taken %d",
		q.service, count, window.duration(), clock(window.start), allowedCount)
}

// healthyWindow returns the period from the first of the backlog's requests after the healing, or
// from the end of the throttling, until its last first attempt.
func (c *checker) healthyWindow(q queue, backlog []*storedMessage) period {
	window := period{start: afterTheRun}
	for _, m := range backlog {
		for i, r := range m.requests {
			if r.service != q.service || r.start.Before(c.swarm.healedAt) {
				continue
			}

			if r.start.Before(window.start) {
				window.start = r.start
			}
			if isFirstAttempt := i == 0 && len(m.Attempts) == 1; isFirstAttempt {
				window.end = latest(window.end, r.start)
			}
		}
	}

	for _, throttled := range filter(c.throttledPeriodsOf(q), window.overlaps) {
		window.start = latest(window.start, throttled.end)
	}
	return window
}

// shortestInterval returns the mean time between two requests that a service and the settings allow.
func (c *checker) shortestInterval(q queue, p period) time.Duration {
	times := c.swarm.plan.responseTimes
	ordered := setting{name: settingEndpointOrdered, owner: c.swarm.endpoints[q.endpoint].id}

	interval := times[q.service] / time.Duration(c.swarm.plan.workersOf(q.service))
	switch {
	case q.route == routeEmail && q.account.has(featureFiles):
		downloads := time.Duration(len(fileNames)) * times[fileServer] / largeWorkerCount
		interval = max(times[q.service]/relayConnections, downloads)
	case q.route == routeEmail:
		interval = times[q.service] / relayConnections
	case c.mayBe(ordered, on, p):
		interval = times[q.service]
	}
	return max(interval, c.requestInterval(q.route))
}

// hasArrived reports whether one of the requests with a callback was accepted, or whether the
// callback has used up max_attempts.
func (c *checker) hasArrived(callbacks []receivedCallback, host service) bool {
	if slices.ContainsFunc(callbacks, func(r receivedCallback) bool { return r.response == responseAccepted }) {
		return true
	}

	maxAttempts := c.swarm.plan.maxAttempts
	hasUnseenAttempts := len(c.refusalsAt(host)) > 0 || len(c.healedAt) > 0 // a partition hides attempts too
	return maxAttempts > 0 && (len(callbacks) >= maxAttempts || hasUnseenAttempts)
}

func (c *checker) checkRepliesArrive() {
	for _, r := range c.swarm.replies {
		account := c.addresseeOf(r)
		if account == nil || account.callbackReceiver() == "" {
			continue
		}
		receiver := account.callbackReceiver()

		callbacks := filter(c.swarm.callbacks, func(callback receivedCallback) bool {
			return callback.Type == "reply.received" && callback.Data.ReplyID == r.id
		})
		for _, callback := range callbacks {
			isRight := callback.receiver() == receiver && callback.Account == account.name
			c.expect(isRight, r.quoted.message, "the reply at %s went to %s", clock(r.start), callback.receiver())
		}

		view := period{c.viewAt(r.start, propagationDelay).start, r.end}
		isSuspended := c.mayBe(setting{name: settingSuspended, owner: account.name}, on, view)
		mayBeErased := slices.ContainsFunc(c.swarm.erasures, func(e erasureAttempt) bool {
			return e.address == r.phoneNumber && !c.latestEffect(e.period).Before(r.start)
		})
		if !mayBeErased && (!isSuspended || !r.isKeyword()) {
			c.expect(c.hasArrived(callbacks, callbackHost(receiver)), r.quoted.message,
				"the reply %q from %s at %s has not arrived", r.text, r.phoneNumber, clock(r.start))
		}
	}
}

// addresseeOf returns the account that must get a reply, or nil if there is none or it is uncertain.
func (c *checker) addresseeOf(r reply) *accountPlan {
	if r.quoted.message == nil {
		return c.swarm.plan.replyAccount()
	}

	m := c.byID[r.quoted.id]
	if m == nil || !c.isRecorded(r.quoted) || c.mayBeErased(r.quoted.message) {
		return nil
	}
	// A message has the provider's ID only of its last attempt, and nobody quotes one that has failed.
	if len(m.requests) != 1 || len(m.reportsOf(reportTemporary)) > 0 {
		return nil
	}
	return r.quoted.account
}

// recipientCallbackTypes gives the callback that follows a report about an email.
var recipientCallbackTypes = map[reportStatus]string{
	reportFailed: "recipient.bounced", reportOptedOut: "recipient.complained",
	reportUnsubscribed: "recipient.unsubscribed",
}

func (c *checker) checkRecipientCallbacks() {
	for _, m := range c.messages {
		receiver := m.receiverOfCallbacks()
		if m.planned.route != routeEmail || receiver == "" || c.mayBeErased(m.planned) {
			continue
		}

		for _, report := range m.reports {
			want := recipientCallbackTypes[report.status]
			callbacks := filter(c.swarm.callbacks, func(callback receivedCallback) bool {
				return callback.Type == want && callback.Data.Email.ID == m.ID && callback.receiver() == receiver
			})
			c.expectOf(m, c.hasArrived(callbacks, callbackHost(receiver)), "has no callback %s", want)
		}
	}
}

// checkBreakersOpen looks at the outages in which a service refuses connections. Once enough attempts
// have failed on each node, only probes may follow. No stand-in sees those attempts, but messages list them.
func (c *checker) checkBreakersOpen() {
	for _, o := range c.swarm.outages {
		// The one has a breaker for each account, and the other's messages move.
		isComparable := route(o.service) != routeOwn && route(o.service) != routePrimary
		forced := setting{name: settingBreakerOpen, owner: string(o.service)}
		if o.failure != responseRefused || !isComparable || !c.isCalm(o.period) || c.hasChanged(forced, o.period) {
			continue
		}

		starts := c.attemptsDuring(o)
		threshold := c.swarm.plan.breakerThreshold * c.swarm.nodeCount
		if len(starts) < threshold {
			continue
		}

		open := period{starts[threshold-1].Add(propagationDelay), o.end}
		probes := filter(starts, open.start.Before)
		maxProbes := 1 + max(0, int(open.duration()/breakerRecoveryTime))
		c.expect(len(probes) <= maxProbes, nil,
			"%s refused connections, but had %d attempts from %s on", o.service, len(probes), clock(open.start))
	}
}

// attemptsDuring returns the starts of the attempts that have met an outage, in order. It leaves out
// critical messages, which probe early, and emails whose attempts may be downloads.
func (c *checker) attemptsDuring(o outage) (starts []time.Time) {
	for _, m := range c.messages {
		if c.queueOf(m).service != o.service || m.isCritical() || m.planned.hasFile() {
			continue
		}

		for _, attempt := range m.Attempts {
			isInOutage := attempt.At.After(o.start) && attempt.At.Add(clockSlack).Before(o.end)
			if isInOutage && attempt.Outcome == "temporary_failure" {
				starts = append(starts, attempt.At)
			}
		}
	}
	slices.SortFunc(starts, time.Time.Compare)
	return starts
}
