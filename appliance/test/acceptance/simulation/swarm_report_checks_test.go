package simulation

import (
	"slices"
	"time"

	"forebay/sink/dispatch/pace"
)

// This file checks what providers report: in an outage of the store, and about their own opt-outs.

// extendWaitingReports makes each report's period last until the report has certainly taken effect.
func (c *checker) extendWaitingReports() {
	changeEach(c.swarm.reports, func(r *deliveryReport) {
		if r.acknowledgedAt.IsZero() { // a history can have several checkers
			r.acknowledgedAt = r.end
		}
		if c.databaseFaults.anyOverlaps(r.start, r.acknowledgedAt) {
			r.end = c.latestEffect(period{r.start, r.acknowledgedAt})
		}
	})
}

// findOutageOf returns the crash of the database within which a report was acknowledged.
func (c *checker) findOutageOf(r deliveryReport) (_ period, isFound bool) {
	for _, crash := range c.databaseCrashes {
		if crash.start.Before(r.start) && crash.end.After(r.acknowledgedAt) {
			return crash, true
		}
	}
	return period{}, false
}

// isOnlyStoreDown reports whether a period has no faults other than crashes of the database.
func (c *checker) isOnlyStoreDown(p period) bool {
	return !slices.ContainsFunc(filter(c.faults, p.overlaps), func(fault period) bool {
		return !c.databaseCrashes.anyOverlaps(fault.start, fault.end)
	})
}

// checkReportsNeedNoStore allows for the timeout that ends a query when the outage begins.
func (c *checker) checkReportsNeedNoStore() {
	const maxDelay = 5 * time.Second
	for _, r := range c.swarm.reports {
		if p := (period{r.start, r.acknowledgedAt}); r.status != reportUnsubscribed && c.isOnlyStoreDown(p) {
			c.expect(p.duration() <= maxDelay, r.message,
				"its report of %s was acknowledged after %v", clock(r.start), p.duration())
		}
	}
}

func (c *checker) checkOptOutBarsFallback() {
	for _, r := range filter(c.swarm.requests, func(r vendorRequest) bool { return r.route == routeSpare }) {
		atPrimary := filter(c.swarm.requests, func(other vendorRequest) bool {
			return other.route == routePrimary && other.recipients[0] == r.recipients[0]
		})
		for _, optOut := range filter(atPrimary, c.isRecordedOptOut) {
			barred := period{optOut.start.Add(-propagationDelay), r.start}
			mayBeLifted := c.failovers.anyOverlaps(barred.start, barred.end) ||
				slices.ContainsFunc(atPrimary, func(other vendorRequest) bool {
					return other.response.goesOut() && other.overlaps(barred)
				}) ||
				slices.ContainsFunc(c.swarm.erasures, func(e erasureAttempt) bool {
					return e.removesOptOuts && e.address == r.recipients[0] && e.overlaps(barred)
				})

			c.expect(mayBeLifted || !optOut.end.Add(propagationDelay).Before(c.earliestDeparture(r)), r.message,
				"%s went to the fallback at %s, despite the opt-out of %s", r.id, clock(r.start), clock(optOut.end))
		}
	}
}

func (c *checker) isRecordedOptOut(r vendorRequest) bool {
	m := c.byID[r.id]
	return r.gotResponse(responseOptedOut) && m != nil && m.is("failed") &&
		c.isCalm(period{r.start, r.end.Add(propagationDelay)})
}

// mayBeBarred reports whether the recipient of a message may have opted out at routePrimary before t.
func (c *checker) mayBeBarred(m *plannedMessage, t time.Time) bool {
	return slices.ContainsFunc(c.requestsAt[service(routePrimary)], func(r vendorRequest) bool {
		isReported := func(report deliveryReport) bool {
			return report.messageID == r.id && report.status == reportOptedOut
		}
		return r.start.Before(t) && r.recipients[0] == m.recipients[0] &&
			(r.response == responseOptedOut || r.response == responseUnsubscribed ||
				slices.ContainsFunc(c.swarm.reports, isReported))
	})
}

// barredPeriodsOf returns when a message may have waited for routePrimary, because its recipient had opted out
// there. Each time that it would have moved to the fallback, it waits for barredDelay.
func (c *checker) barredPeriodsOf(w wait, primary queue) (barred periods) {
	const barredDelay = 15 * time.Second
	if !c.mayBeBarred(w.about, w.end) {
		return nil
	}

	moves := slices.Concat(c.breakerPeriodsOf(primary), c.obstaclesOf(primary), c.refusalsAt(primary.service))
	for _, r := range c.requestsAt[primary.service] {
		if !r.gotResponse(responseAccepted) {
			moves = append(moves, r.extendedBy(pace.FallbackDuration))
		}
	}
	for _, p := range moves {
		barred = append(barred, p.extendedBy(barredDelay))
	}
	return barred
}
