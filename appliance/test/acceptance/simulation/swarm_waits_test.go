package simulation

import (
	"cmp"
	"fmt"
	"slices"
	"time"
)

// This file finds when messages and callbacks have waited, and what the manual accepts as a reason.

const (
	// maxBreakerWait is the longest wait of a circuit breaker for its next probe.
	maxBreakerWait = 10 * breakerRecoveryTime
	// maxRecoveryTime is how long an outage or a fault may delay messages after its end.
	maxRecoveryTime = maxBreakerWait
	// reportWait is how long a message whose attempt got no response waits for a delivery report.
	reportWait = 30 * time.Second
	// maxRetryDelay is the longest wait for a retry, that after a second unclassified rejection.
	maxRetryDelay = 75 * time.Second

	// The retry budget is exhausted after this many rejections at the earliest, and then allows one
	// retry in each interval.
	rejectionsToExhaustBudget = 15
	exhaustedBudgetInterval   = 17 * time.Second

	// The adaptive rate limit can likewise fall to one request in each interval, until it has recovered.
	throttlesToLimitRecipient = 5
	throttlesToLimitAccount   = 100
	limitedRateInterval       = 10 * time.Second
	rateRecoveryTime          = 30 * time.Second

	// The ceiling of a provider without a preset starts low, and only fast responses raise it at once.
	initialCeiling   = 2
	fastResponseTime = 300 * time.Millisecond

	// These are the defaults of an email provider's connections and of WhatsApp's rate.
	relayConnections = 8
	whatsAppRate     = 80
)

// queue stands for the messages or callbacks that the same things can hold back.
type queue struct {
	route    route
	service  service
	account  *accountPlan
	endpoint string // as in vendorRequest
	isRetry  bool
}

// wait is a period in which a message or a callback was due, and had no request in flight.
type wait struct {
	period
	queue
	id      string
	stored  *storedMessage  // nil for a callback
	about   *plannedMessage // what a violation describes; nil for a notification
	dueAt   time.Time       // of the first attempt
	earlier []vendorRequest // the requests before the wait
}

// previous returns the request before the wait, or the zero value.
func (w wait) previous() vendorRequest {
	if len(w.earlier) == 0 {
		return vendorRequest{}
	}
	return w.earlier[len(w.earlier)-1]
}

// splitAtRequests returns the waits before each of the requests, and the one after the last of them.
// That one has no end yet.
func (w wait) splitAtRequests(requests []vendorRequest) (waits []wait) {
	w.start = w.dueAt
	for i, r := range requests {
		w.end = r.start
		waits = append(waits, w)

		w.period = period{start: latest(w.start, r.end)}
		w.earlier, w.isRetry = requests[:i+1], true
	}
	return append(waits, w)
}

func (c *checker) queueOf(m *storedMessage) queue {
	account, r := m.planned.account, m.planned.route
	q := queue{route: r, service: account.serviceOf(r), account: account}
	if r.isWebhook() {
		q.route, q.endpoint = routeURL, cmp.Or(c.endpointNames[m.To], "url")
	}
	return q
}

// waitsOf returns the waits of a message. The last one is left out if its end is unknown, as that of
// a canceled message is.
func (c *checker) waitsOf(m *storedMessage) []wait {
	if m.planned.route == routeArchive || m.isEvent() || c.mayBeErased(m.planned) {
		return nil
	}
	if m.is("canceled") && len(m.sharedRequests) > 0 {
		return nil // those after its cancellation are another copy's
	}

	requests := m.possibleRequests()
	slices.SortStableFunc(requests, byStart)
	whole := wait{queue: c.queueOf(m), id: m.ID, stored: m, about: m.planned, dueAt: c.firstDueAt(m)}
	if m.FallbackOf != "" && len(requests) > 0 && requests[0].start.Before(whole.dueAt) {
		whole.dueAt = requests[0].start // firstDueAt knows only by when a fallback is due
	}
	waits := whole.splitAtRequests(requests)

	last := &waits[len(waits)-1]
	switch {
	case m.isPending():
		last.end = afterTheRun
	case m.is("expired"):
		last.end = m.ExpiresAt
	case m.is("failed", "suppressed") && !last.isRetry:
		last.end = m.FailedAt
	}

	// After an accepted request, only a report makes a message wait again. It may come after the TTL.
	for i, w := range waits {
		for _, report := range m.reportsOf(reportTemporary) {
			if w.previous().wentOut() && (report.start.Before(w.end) || i == len(requests)) {
				waits[i].start = latest(waits[i].start, report.end)
			}
		}
	}
	return filter(waits, func(w wait) bool { return w.end.After(w.start) })
}

// firstDueAt is like dueAt, but also knows by when a fallback is due.
func (c *checker) firstDueAt(m *storedMessage) time.Time {
	first := m.parent
	switch {
	case m.FallbackOf == "":
		return m.dueAt()
	case first == nil:
		return afterTheRun
	case !first.is("failed", "undelivered") || first.hasOptedOut() || !first.FailedAt.Before(first.ExpiresAt):
		return first.ExpiresAt
	}

	failedAt := first.FailedAt
	for _, r := range first.reportsOf(reportFailed, reportTemporary) {
		failedAt = latest(failedAt, r.end)
	}
	return latest(failedAt, m.dueAt())
}

// waitsOfCallbacks returns the waits of every callback that a receiver has seen.
func (c *checker) waitsOfCallbacks() (waits []wait) {
	requestsByID := map[string][]vendorRequest{}
	var firstAttempts []receivedCallback
	for _, callback := range c.swarm.callbacks {
		if len(requestsByID[callback.id]) == 0 {
			firstAttempts = append(firstAttempts, callback)
		}
		requestsByID[callback.id] = append(requestsByID[callback.id], callback.vendorRequest)
	}

	for _, first := range firstAttempts {
		q := queue{route: routeCallback, service: first.service, account: first.account, endpoint: first.endpoint}
		w := wait{queue: q, id: "the callback " + first.Type + " " + first.id, dueAt: first.Timestamp}
		w.about = c.swarm.messages[first.Data.Metadata["text"]]
		if first.Type == "reply.received" {
			w.dueAt = w.dueAt.Add(time.Second) // Meta's timestamps are in whole seconds
		}
		waits = append(waits, w.splitAtRequests(requestsByID[first.id])...)
	}
	return filter(waits, func(w wait) bool { return w.end.After(w.start) })
}

// allWaits returns the waits of all messages and callbacks.
func (c *checker) allWaits() []wait {
	if c.waits == nil {
		c.waits = c.waitsOfCallbacks()
		for _, m := range c.messages {
			c.waits = append(c.waits, c.waitsOf(m)...)
		}
	}
	return c.waits
}

// backoff returns the longest delay after an attempt that ended at t. Jitter at most halves the
// earlier delays, so it follows from the message's age, even if no stand-in saw some attempts.
func (c *checker) backoff(dueAt, t time.Time) time.Duration {
	plan := c.swarm.plan
	return max(throttleDelay, min(plan.maxDelay, plan.baseDelay+2*t.Sub(dueAt)))
}

// ownDelays returns when the message's own attempts have kept it from being due.
func (c *checker) ownDelays(w wait) (delays periods) {
	addBackoff := func(p period) { delays = append(delays, p.extendedBy(c.backoff(w.dueAt, p.end))) }

	if w.isRetry {
		backoff := period{w.start, w.start.Add(max(c.backoff(w.dueAt, w.start), w.longerDelay()))}
		delays = append(delays, c.endAtNewURL(w, backoff))
	}

	// The stand-ins do not see these attempts.
	for _, p := range slices.Concat(c.refusalsAt(w.service), c.faults) {
		addBackoff(p)
	}

	if m := w.about; w.stored != nil {
		if len(w.stored.sharedRequests) > 0 { // the previous request may have been a copy's
			for _, r := range w.earlier {
				delays = append(delays, r.extendedBy(r.retryAfter))
			}
		}
		for _, r := range c.downloadsOf[m] {
			if !r.gotResponse(responseAccepted) {
				addBackoff(r.period)
			}
		}
		if slices.ContainsFunc(m.recipients, isBusyAddress) {
			for _, deferredAt := range c.swarm.deferrals {
				addBackoff(period{deferredAt, deferredAt})
			}
		}
	}
	return delays
}

// longerDelay returns the delay that the previous response may have caused despite max_delay, or 0.
// See "Longer waits" in details.md.
func (w wait) longerDelay() time.Duration {
	r := w.previous()
	count := len(filter(w.earlier, func(other vendorRequest) bool { return other.response == r.response }))

	switch {
	case r.lacksResponse() && r.route.hasReports():
		return reportWait
	case r.response == responseUnauthorized:
		return time.Minute
	case r.response == responseUnclassified && count > 1:
		return maxRetryDelay
	case r.response == responseThrottled && r.route == routePush:
		return time.Second << (2 * (count - 1))
	default:
		return r.retryAfter
	}
}

// endAtNewURL ends a backoff when the endpoint gets another URL.
func (c *checker) endAtNewURL(w wait, backoff period) period {
	for _, change := range c.changesOf[setting{name: settingEndpointURL, owner: c.swarm.endpoints[w.endpoint].id}] {
		isRecorded := change.start.After(backoff.start.Add(propagationDelay))
		if change.isCertain && isRecorded && change.end.Before(backoff.end) {
			backoff.end = change.end
		}
	}
	return backoff
}

// stoppedPeriods returns when a cancellation may have kept the message from its next attempt. It can
// expire before it becomes canceled.
func (w wait) stoppedPeriods() (stopped periods) {
	if w.stored == nil || len(w.earlier) < len(w.stored.requests) {
		return nil
	}
	for _, x := range filter(w.stored.cancellations, cancellation.mayBeRecorded) {
		stopped = append(stopped, period{x.start, afterTheRun})
	}
	return stopped
}

// reasonsFor returns the periods in which the wait has a reason.
func (c *checker) reasonsFor(w wait) periods {
	q := w.queue
	q.isRetry = q.isRetry || len(filter(c.ownDelays(w), w.overlaps)) > 0

	reasons := slices.Concat(c.ownDelays(w), c.obstaclesOf(q), c.busyPeriodsOf(q), w.stoppedPeriods())
	if w.stored != nil && w.about.hasFile() {
		reasons = append(reasons, c.busyPeriodsOf(queue{route: routeURL, service: fileServer, account: q.account})...)
	}
	if q.route != routePrimary {
		return append(reasons, c.breakerPeriodsOf(q)...)
	}

	// A message that may have been sent waits for its provider, and looks again after each reportWait.
	// Any other does not wait while the fallback provider could send it.
	if slices.ContainsFunc(w.stored.requests, vendorRequest.lacksResponse) || !c.isCalm(period{w.dueAt, w.end}) {
		for _, p := range slices.Concat(c.breakerPeriodsOf(q), c.obstaclesOf(q)) {
			reasons = append(reasons, p.extendedBy(reportWait))
		}
	}
	reasons = append(reasons, c.barredPeriodsOf(w, q)...)
	q.route, q.service = routeSpare, service(routeSpare)
	if spareIsDown := c.breakerPeriodsOf(q); len(filter(spareIsDown, w.overlaps)) > 0 {
		reasons = slices.Concat(reasons, spareIsDown, c.breakerPeriodsOf(w.queue))
	}
	return slices.Concat(reasons, c.obstaclesOf(q), c.busyPeriodsOf(q))
}

// remember returns the merged result of find, which it calls only once for each kind and queue.
func (c *checker) remember(kind string, q queue, find func() periods) periods {
	key := periodsKey{kind, q}
	if _, isKnown := c.periodsByQueue[key]; !isKnown {
		c.periodsByQueue[key] = find().merged()
	}
	return c.periodsByQueue[key]
}

type periodsKey struct {
	kind  string
	queue queue
}

// obstaclesOf returns when a fault, a person or an adaptive limit may have held a queue back.
func (c *checker) obstaclesOf(q queue) periods {
	return c.remember("obstacles", q, func() (obstacles periods) {
		for _, fault := range c.faults {
			obstacles = append(obstacles, fault.extendedBy(maxRecoveryTime))
		}
		obstacles = append(obstacles, c.periodsOn(setting{name: settingSuspended, owner: q.account.name})...)
		return slices.Concat(obstacles, c.throttledPeriodsOf(q), c.retryPausesOf(q))
	})
}

// periodsOn returns when some node may have taken a switch for on.
func (c *checker) periodsOn(s setting) (result periods) {
	for _, change := range c.changesOf[s] {
		if change.value != on {
			continue
		}

		end := afterTheRun
		for _, later := range c.changesOf[s] {
			if later.value != on && later.isCertain && !later.start.Before(change.end) && later.end.Before(end) {
				end = later.end
			}
		}
		result = append(result, period{change.start, end.Add(propagationDelay)})
	}
	return result
}

// throttledPeriodsOf returns when 429 responses may have slowed a queue down.
func (c *checker) throttledPeriodsOf(q queue) (throttled periods) {
	// Meta's response lowers the rate of the whole number for minutes. Any other concerns the account.
	isForAll := q.route == routeWhatsApp

	var limitedUntil time.Time
	total, countsByRecipient := 0, map[string]int{}
	for _, r := range c.requestsAt[q.service] {
		if r.account != q.account && !isForAll {
			continue
		}

		if r.response == responseThrottled {
			throttled = append(throttled, r.extendedBy(throttleDelay))
			recipient := fmt.Sprint(r.endpoint, r.recipients)
			total++
			countsByRecipient[recipient]++

			if isForAll {
				limitedUntil = afterTheRun
			} else if total >= throttlesToLimitAccount || countsByRecipient[recipient] >= throttlesToLimitRecipient {
				limitedUntil = r.end.Add(rateRecoveryTime)
			}
		}
		if r.start.Before(limitedUntil) {
			throttled = append(throttled, r.extendedBy(limitedRateInterval))
		}
	}
	return throttled
}

// retryPausesOf returns when other messages' failures may have held a queue back: retries by
// exhausting the retry budget, and an ordered endpoint's messages by staying first.
func (c *checker) retryPausesOf(q queue) (pauses periods) {
	rejections, rejectionCount := c.refusalsAt(q.service), 0
	if len(rejections) > 0 {
		rejectionCount = rejectionsToExhaustBudget // nobody has counted them
	}
	for _, r := range c.requestsAt[q.service] {
		m := c.byID[r.id]
		isRejected := !r.gotResponse(responseAccepted) || (m != nil && len(m.reportsOf(reportTemporary)) > 0)
		if r.account == q.account && isRejected {
			rejections = append(rejections, r.extendedBy(r.retryAfter))
		}
	}
	if q.route == routeEmail {
		for _, deferredAt := range c.swarm.deferrals {
			rejections = append(rejections, period{deferredAt, deferredAt})
		}
	}

	ordered := setting{name: settingEndpointOrdered, owner: c.swarm.endpoints[q.endpoint].id}
	for _, p := range rejections.sorted() {
		if rejectionCount++; q.isRetry && rejectionCount >= rejectionsToExhaustBudget {
			pauses = append(pauses, p.extendedBy(exhaustedBudgetInterval))
		}
		if c.mayBe(ordered, on, period{c.viewAt(p.start, propagationDelay).start, p.end}) {
			pauses = append(pauses, p.extendedBy(max(c.swarm.plan.maxDelay, throttleDelay)))
		}
	}
	return pauses
}

// countsForBreaker reports whether a request may have counted as a failure of its service.
func (r vendorRequest) countsForBreaker() bool {
	isProviderDown := r.gotResponse(responseServerError, responseGatewayTimeout, responseUnauthorized)
	return r.route.isProvider() && (r.lacksResponse() || isProviderDown)
}

// breakerPeriodsOf returns when the circuit breaker of a queue's service may have been open.
func (c *checker) breakerPeriodsOf(q queue) periods {
	return c.remember("breaker", q, func() periods {
		open := c.periodsOn(setting{name: settingBreakerOpen, owner: string(q.service)})
		for _, p := range c.refusalsAt(q.service) {
			// Each wait is twice the one before, so it is as long as the outage so far.
			open = append(open, p.extendedBy(c.breakerWait(breakerRecoveryTime+p.duration())))
		}

		requests := filter(c.requestsAt[q.service], func(r vendorRequest) bool {
			return q.route != routeOwn || r.account == q.account
		})
		open = append(open, c.periodsAfterFailures(q.service, requests)...)
		return append(open, possibleProbes(open, requests)...)
	})
}

// possibleProbes returns when a probe may have been in flight, during which nothing else is sent. A
// breaker stays half-open, however long nothing is to be sent, until a request succeeds.
func possibleProbes(open periods, requests []vendorRequest) (probes periods) {
	var lastSuccessAt time.Time
	for _, r := range requests {
		if open.anyOverlaps(lastSuccessAt, r.start) {
			probes = append(probes, r.period)
		}
		if r.gotResponse(responseAccepted) {
			lastSuccessAt = r.start
		}
	}
	return probes
}

// periodsAfterFailures returns when consecutive failures among the requests may have kept a circuit
// breaker open.
func (c *checker) periodsAfterFailures(s service, requests []vendorRequest) (open periods) {
	const doublingsToMaxWait = 4
	threshold := c.swarm.plan.breakerThreshold

	// Each node counts its own failures, but they back off together.
	countsByNode := map[uint16]int{}
	var lastFailureAt, lastSuccessAt time.Time
	for _, r := range slices.SortedStableFunc(slices.Values(requests), byEnd) {
		node := nodeOf(r.id)
		if !r.countsForBreaker() {
			// The success of a request that was already in flight does not close a breaker.
			if r.gotResponse(responseAccepted) && r.start.After(lastFailureAt) {
				countsByNode[node], lastSuccessAt = 0, r.start
			}
			continue
		}

		countsByNode[node]++
		lastFailureAt = r.end
		if r.response == responseUnauthorized {
			countsByNode[node] = max(countsByNode[node], threshold)
		}
		if c.refusalsAt(s).anyOverlaps(lastSuccessAt, r.end) {
			countsByNode[node] = threshold + doublingsToMaxWait // nobody has counted those attempts
		}

		failedProbes := -threshold
		for _, count := range countsByNode {
			failedProbes += count
		}
		if failedProbes >= 0 {
			open = append(open, r.extendedBy(c.breakerWait(breakerRecoveryTime<<min(failedProbes, doublingsToMaxWait))))
		}
	}
	return open
}

// breakerWait returns how long a breaker with the given backoff may stay open. A node that has
// nothing to send passes its turn to probe on after a second.
func (c *checker) breakerWait(backoff time.Duration) time.Duration {
	return min(backoff, maxBreakerWait) + time.Duration(c.swarm.nodeCount-1)*time.Second
}

// refusalsAt returns when a service has refused connections.
func (c *checker) refusalsAt(s service) (refusals periods) {
	for _, o := range c.swarm.outages {
		if o.service == s && o.failure == responseRefused {
			refusals = append(refusals, o.period)
		}
	}
	return refusals
}

// busyPeriodsOf returns when a queue's service was getting as many requests as it can take, or as
// Forebay's limits may have allowed.
func (c *checker) busyPeriodsOf(q queue) periods {
	q.isRetry = false
	return c.remember("busy", q, func() (busy periods) {
		requests := c.requestsAt[q.service]
		if interval := c.requestInterval(q.route); interval > 0 {
			// A turn passes without a request if its message is suppressed, for example.
			const turnsPerRequest = 4
			for _, r := range requests {
				busy = append(busy, period{r.start, r.start.Add(turnsPerRequest * interval)})
			}
			if q.route == routeEmail { // an attempt can end before the relay gets its email
				for _, at := range slices.Concat(c.swarm.deferrals, c.swarm.refusals) {
					busy = append(busy, period{at, at.Add(interval)})
				}
			}
		}

		if q.route.isSMS() && !c.swarm.plan.hasVendorQueue(q.route) {
			slow := filter(requests, func(r vendorRequest) bool { return r.duration() > fastResponseTime })
			busy = append(busy, periodsWithRequestsInFlight(slow, initialCeiling)...)
		}

		limit := c.swarm.plan.workersOf(q.service)
		switch q.route {
		case routeEmail:
			limit = relayConnections
		case routeURL, routeCallback, routeOwn: // these limits start at one, and can fall to one
			limit = 1
			requests = filter(requests, func(r vendorRequest) bool {
				return r.account == q.account && r.endpoint == q.endpoint
			})
		}
		return append(busy, periodsWithRequestsInFlight(requests, limit)...)
	})
}

// requestInterval returns the time between two requests of a node that the settings demand, or 0.
func (c *checker) requestInterval(r route) time.Duration {
	rate := c.swarm.plan.rateOf(r)
	if r == routeWhatsApp {
		rate = cmp.Or(rate, whatsAppRate)
	}

	if rate == 0 {
		return 0
	}

	interval := time.Second * time.Duration(c.swarm.nodeCount) / time.Duration(rate)
	if c.swarm.plan.hasVendorQueue(r) {
		return maxSegments * interval
	}
	return interval
}

// periodsWithRequestsInFlight returns when at least count of the requests, which are in order of
// arrival, were in flight.
func periodsWithRequestsInFlight(requests []vendorRequest, count int) (result periods) {
	var ends []time.Time
	for _, r := range requests {
		ends = slices.DeleteFunc(append(ends, r.end), func(end time.Time) bool { return end.Before(r.start) })
		if len(ends) >= count {
			slices.SortFunc(ends, time.Time.Compare)
			result = append(result, period{r.start, ends[len(ends)-count]})
		}
	}
	return result
}

func byStart(a, b vendorRequest) int { return a.start.Compare(b.start) }

func byEnd(a, b vendorRequest) int { return a.end.Compare(b.end) }
