package simulation

import (
	"net/http"
	"slices"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/failover"
	"forebay/sink/dispatch/pace"
)

// This file checks the stops: cancellations, changes to suppression lists, and erasures.
//
// The simulated network takes no time, so an attempt starts at the instant at which a stand-in gets
// its request, and a stop has no tolerance. Only a partition can hold a request back; see
// earliestDeparture.

func (c *checker) checkCancellationStopsAttempts() {
	c.expectNoAttemptsAfter(func(x cancellation) bool { return x.reference == "" })
}

func (c *checker) checkCampaignStops() {
	c.expectNoAttemptsAfter(func(x cancellation) bool { return x.reference != "" })
}

func (c *checker) expectNoAttemptsAfter(isChecked func(cancellation) bool) {
	for _, m := range c.messages {
		for _, x := range filter(m.cancellations, isChecked) {
			if x.isAcknowledged && x.mustCover(m) {
				later := c.requestsAfter(m, x.end)
				holds := len(later) == 0 || c.excuse(onlyOneCopyCanceled, c.mayMissOriginal(x)) ||
					c.excuse(stopLearnedLate, c.mayLearnLate(x.period, later[len(later)-1]))
				c.expectOf(m, holds, "was sent after its cancellation at %s", clock(x.end))
			}
		}
	}
}

// mustCover reports whether one of a message's cancellations certainly concerns it.
func (x cancellation) mustCover(m *storedMessage) bool {
	return x.id != "" || m.wasAcknowledgedBefore(x.start)
}

// mayMissOriginal reports whether x has named a second ID while the database may have been down.
func (c *checker) mayMissOriginal(x cancellation) bool {
	named := c.byID[x.id]
	return named != nil && named.DuplicateOf != "" && c.databaseFaults.anyOverlaps(x.start, x.end)
}

// mayLearnLate reports whether a stop was made while one node was cut off from the others, and a
// request was sent before that node was back.
func (c *checker) mayLearnLate(stop period, r vendorRequest) bool {
	return slices.ContainsFunc(slices.Concat(c.peerPartitions, c.memberRemovals), func(cutOff period) bool {
		return cutOff.overlaps(stop) && !r.start.After(c.latestEffect(cutOff))
	})
}

// checkConflictMeansFinished includes the fallback and the deliveries, and every message of a campaign.
func (c *checker) checkConflictMeansFinished() {
	for _, m := range c.messages {
		for _, x := range m.cancellations {
			if x.status != http.StatusConflict || !x.mustCover(m) {
				continue
			}

			isShownPending := slices.ContainsFunc(m.lookups, func(l lookup) bool {
				return l.start.After(x.end) && l.is("scheduled", "queued", "sending")
			})
			isPending := isShownPending || c.wasWaiting(m, x.period) || c.wasInFlight(m, x.period)
			holds := !isPending || c.excuse(suppressedInFlight, c.mayBeSuppressedByReport(m))
			c.expectOf(m, holds, "was pending, but its cancellation got 409 at %s", clock(x.start))

			later := c.requestsAfter(m, x.end)
			holds = len(later) == 0 || c.excuse(reportMissedInOutage, c.mayHaveMissedReport(m, later[0])) ||
				c.excuse(suppressedInFlight, c.mayBeSuppressedByReport(m))
			c.expectOf(m, holds, "was sent after its cancellation got 409 at %s", clock(x.start))
		}
	}
}

// mayBeSuppressedByReport reports whether an entry that is no stop may have finished a message, before
// the node that sends it knew of that entry.
func (c *checker) mayBeSuppressedByReport(m *storedMessage) bool {
	return c.isCluster && slices.ContainsFunc(m.planned.recipients, func(address string) bool {
		return c.mayBeSuppressed(m, address, settingBounce, settingComplaint, settingBulkEmail, settingUnsubscribe)
	})
}

// wasWaiting reports whether a message was certainly pending throughout a period, with no attempt
// in flight.
func (c *checker) wasWaiting(m *storedMessage, p period) bool {
	// Another node can still send a message for a moment after it has become suppressed.
	mayBeSuppressed := func(address string) bool { return c.mayBeSuppressed(m, address, suppressionSettings...) }
	if c.isCluster && slices.ContainsFunc(m.planned.recipients, mayBeSuppressed) {
		return false
	}

	// An attempt is in flight from its turn under per_second until its outcome is recorded.
	margin := recordingDelay
	if c.swarm.plan.rateOf(m.planned.route) > 0 {
		margin += time.Second
	}
	p = period{p.start.Add(-margin), p.end.Add(margin)}

	hasUnseenAttempts := !c.isCalm(period{m.AcceptedAt, p.end}) || c.hadOutage(c.queueOf(m).service, p) ||
		slices.ContainsFunc(m.planned.recipients, isBusyAddress) || len(m.sharedRequests) > 0 ||
		slices.ContainsFunc(c.downloadsOf[m.planned], func(r vendorRequest) bool { return r.overlaps(p) })

	return !hasUnseenAttempts && slices.ContainsFunc(c.waitsOf(m), func(w wait) bool {
		if !w.isRetry {
			w.start = time.Time{} // it can be canceled before it is due
		}
		return w.start.Before(p.start) && w.end.After(p.end)
	})
}

// wasInFlight reports whether an attempt lasted throughout a period, and nothing else can have
// finished its message.
func (c *checker) wasInFlight(m *storedMessage, p period) bool {
	mayBeFinished := len(m.reports) > 0 || !c.isCalm(period{m.AcceptedAt, p.end}) || c.mayBeRemoved(m)
	return !mayBeFinished && slices.ContainsFunc(m.requests, func(r vendorRequest) bool {
		return r.start.Before(p.start) && r.end.After(p.end) && !r.isInterrupted
	})
}

// mayBeRemoved reports whether anything but an attempt or a cancellation may have finished a message.
func (c *checker) mayBeRemoved(m *storedMessage) bool {
	isSuppressed := func(address string) bool { return c.mayBeSuppressed(m, address, suppressionSettings...) }
	return slices.ContainsFunc(m.planned.recipients, isSuppressed) || c.mayHaveLostEndpoint(m) ||
		c.mayBeErased(m.planned)
}

func (c *checker) mayHaveLostEndpoint(m *storedMessage) bool {
	return m.isToEndpoint() &&
		c.mayBe(setting{name: settingEndpointTypes, owner: m.To}, "", period{m.AcceptedAt, c.lifetime(m, 0).end})
}

// checkOpenOutcomesHaveCause requires that a cancellation by ID gets 202 only if it cannot get 200 or 409.
func (c *checker) checkOpenOutcomesHaveCause() {
	for _, x := range c.swarm.cancellations {
		target := c.original(x.id)
		if x.status != http.StatusAccepted || target == nil || target.planned == nil ||
			c.mayBeErased(target.planned) || !c.isCalm(period{sim.StartTime, x.end}) {
			continue
		}

		hasCause := slices.ContainsFunc(c.messages, func(m *storedMessage) bool {
			return (m == target || m.parent == target) && c.mayBeOpen(m, x.period)
		})
		c.expectOf(target, hasCause, "was stored and idle, but its cancellation got 202 at %s", clock(x.start))
	}
}

// mayBeOpen reports whether a message may have been unstored or in flight during a period without
// faults, or may have been waiting for WhatsApp's report.
func (c *checker) mayBeOpen(m *storedMessage, p period) bool {
	p.start = p.start.Add(-propagationDelay)
	hasUnseenAttempts := c.swarm.plan.rateOf(m.planned.route) > 0 || c.hadOutage(c.queueOf(m).service, p) ||
		m.planned.route == routeWhatsApp || m.planned.route == routeEmail || c.mayBeMoving(m, p)

	return m.AcceptedAt.After(p.start) || hasUnseenAttempts ||
		slices.ContainsFunc(m.possibleRequests(), func(r vendorRequest) bool { return r.overlaps(p) })
}

// mayBeMoving reports whether a message may have been on its way to the fallback provider, because
// its own had just failed to respond to any request. A move is recorded as an attempt is.
func (c *checker) mayBeMoving(m *storedMessage, p period) bool {
	recent := c.requestsTo(service(routePrimary), period{p.start.Add(-pace.FallbackDuration), p.end})
	return m.planned.route == routePrimary && slices.ContainsFunc(recent, vendorRequest.lacksResponse)
}

func (c *checker) checkCancellationResponses() {
	for _, x := range c.swarm.cancellations {
		m := c.original(x.id)
		if m == nil || m.planned == nil || c.mayBeErased(m.planned) {
			continue
		}

		holds := x.status != http.StatusNotFound ||
			c.excuse(deliveryNotYetStored, m.Event != "" && c.mayBeUnstored(m.parent, x.start)) ||
			c.excuse(notFoundOnRemovedNode, c.memberRemovals.anyOverlaps(x.start, x.end))
		c.expectOf(m, holds, "was not found by a cancellation at %s", clock(x.start))

		if x.status == http.StatusOK {
			hasEffect := slices.ContainsFunc(c.messages, func(other *storedMessage) bool {
				return (other == m || other.parent == m) && other.hasBeen("canceled")
			})
			c.expectOf(m, hasEffect, "got 200 at %s, but nothing was canceled", clock(x.start))
		}

		wasCanceled := slices.ContainsFunc(
			m.lookups,
			func(l lookup) bool { return l.is("canceled") && l.end.Before(x.start) },
		)
		if wasCanceled && m.is("canceled") {
			c.expectOf(m, x.status != http.StatusConflict, "could not be canceled again at %s", clock(x.start))
		}
	}
}

// mayBeUnstored reports whether an event may still have been only in a WAL.
func (c *checker) mayBeUnstored(event *storedMessage, t time.Time) bool {
	wasStored := slices.ContainsFunc(event.lookups, func(l lookup) bool { return l.is("stored") && l.end.Before(t) })
	storedBy := c.latestEffect(period{event.AcceptedAt, event.AcceptedAt.Add(propagationDelay)})
	return !wasStored && (!t.After(storedBy) || c.mayAwaitTakeover(period{t, t}))
}

// mayAwaitTakeover reports whether a lost disk's queue may still have had no owner in the period.
func (c *checker) mayAwaitTakeover(p period) bool {
	for _, lostAt := range c.diskLostAt {
		faultEnd := c.latestEffect(period{lostAt, lostAt})
		if p.overlaps(period{lostAt, faultEnd.Add(failover.QueueTakeover)}) {
			return true
		}
	}
	return false
}

func (c *checker) checkCanceledHasCause() {
	for _, m := range c.messages {
		if m.hasBeen("canceled") {
			c.expectOf(m, c.mayBeCanceled(m), "was canceled, although nobody asked for that")
		}
	}
}

// mayBeCanceled leaves fallbacks to checkFallbackIsKept.
func (c *checker) mayBeCanceled(m *storedMessage) bool {
	wasAsked := slices.ContainsFunc(m.cancellations, func(x cancellation) bool {
		// An attempt may have finished the message after the stop was recorded, with an outcome that is lost.
		return x.mayBeRecorded() || (x.status == http.StatusConflict && c.failovers.anyOverlaps(x.start, afterTheRun))
	})
	return wasAsked || m.FallbackOf != "" || c.mayHaveLostEndpoint(m) || c.mayBeErased(m.planned)
}

func (c *checker) checkLaterMessagesAreNotCanceled() {
	c.expectSpared(func(x cancellation, m *storedMessage) bool {
		return x.account == m.planned.account.name && m.submittedAt.After(x.end)
	})
}

func (c *checker) checkOtherAccountsAreNotCanceled() {
	c.expectSpared(func(x cancellation, m *storedMessage) bool {
		return x.account != m.planned.account.name && m.wasAcknowledgedBefore(x.start) &&
			(m.is("canceled") || len(c.requestsAfter(m, x.end)) > 0)
	})
}

// expectSpared checks the messages that have the reference of a cancellation, which must spare them.
func (c *checker) expectSpared(mustSpare func(cancellation, *storedMessage) bool) {
	for _, m := range c.messages {
		index := slices.IndexFunc(c.swarm.cancellations, func(x cancellation) bool {
			return x.isAcknowledged && x.hasReferenceOf(m) && mustSpare(x, m)
		})
		if index >= 0 && !c.mayBeCanceled(m) {
			x := c.swarm.cancellations[index]
			c.expectOf(m, !m.hasBeen("canceled"), "was canceled, as %s asked at %s", x.account, clock(x.start))
		}
	}
}

// blocks reports whether a kind of suppression applies to the message.
func blocks(name settingName, m *plannedMessage, isCritical bool) bool {
	switch name {
	case settingStop:
		return m.route.isSMS()
	case settingBulkEmail:
		return m.fields.Unsubscribe
	case settingUnsubscribe, settingChatStop:
		return !isCritical
	default:
		return true
	}
}

// suppressionDelay returns for how long another node may still send to an address that a bounce or
// a report has suppressed.
func (c *checker) suppressionDelay() time.Duration {
	if c.isCluster {
		return 5 * time.Second
	}
	return 0
}

// mayBeSuppressed reports whether one of the kinds of suppression may have applied to a recipient
// while the message was pending.
func (c *checker) mayBeSuppressed(m *storedMessage, address string, names ...settingName) bool {
	// It is pending in the store until its outcome is recorded.
	life := period{m.submittedAt, c.lifetime(m, 0).end.Add(propagationDelay)}

	return slices.ContainsFunc(names, func(name settingName) bool {
		hasBounced := name == settingBounce && isGoneAddress(address)
		entry := setting{name, m.planned.account.name, address}
		mayExist := hasBounced || c.mayBe(entry, on, life)
		return mayExist && blocks(name, m.planned, m.isCritical())
	})
}

func (c *checker) checkSuppressedAreNotSent() {
	for _, r := range c.swarm.requests {
		isCritical := r.message.submittedAs().fields.Priority == "critical"
		view := c.viewOfSender(r, c.suppressionDelay())

		for _, address := range r.recipients {
			for _, name := range suppressionSettings {
				entry := setting{name, r.message.account.name, address}
				if c.mayBe(entry, on, period{end: r.start}) && blocks(name, r.message, isCritical) {
					c.expect(!c.mustBe(entry, on, view), r.message,
						"%s went to %s at %s, despite the entry %q", r.id, address, clock(r.start), name)
				}
			}
		}
	}
}

func (c *checker) checkSuppressedHasCause() {
	for _, m := range c.messages {
		for _, address := range m.planned.recipients {
			if m.isSuppressedFor(address) {
				hasEntry := c.mayBeSuppressed(m, address, suppressionSettings...)
				c.expectOf(m, hasEntry, "was suppressed, although no entry blocks %s", address)
			}
		}
	}
}

func (m *storedMessage) isSuppressedFor(address string) bool {
	return m.is("suppressed") || m.statusOfLeftOut(address) == "suppressed"
}

func (c *checker) checkOptOutStopsAttempts() {
	for _, r := range c.swarm.requests {
		for _, address := range r.recipients {
			stop, isForbidden := c.findOptOut(r.message, address, period{c.earliestDeparture(r), r.start})
			holds := !isForbidden || c.excuse(stopLearnedLate, c.mayLearnLate(stop.period, r))
			c.expect(holds, r.message, "%s went to %s at %s, despite the entry %q of %s",
				r.id, address, clock(r.start), stop.setting.name, clock(stop.end))
		}
	}
}

// findOptOut returns an acknowledged entry that forbids sending to an address throughout a period.
func (c *checker) findOptOut(m *plannedMessage, address string, p period) (_ indexedChange, isFound bool) {
	isCritical := m.submittedAs().fields.Priority == "critical"

	for _, name := range suppressionSettings {
		entry := setting{name, m.account.name, address}
		for _, change := range c.changesOf[entry] {
			isInForce := change.isStop && change.isCertain && change.value == on && change.end.Before(p.start)
			if isInForce && blocks(name, m, isCritical) && !c.mayBeLifted(change, p.end) {
				return change, true
			}
		}
	}
	return indexedChange{}, false
}

func (c *checker) mayBeLifted(addition indexedChange, by time.Time) bool {
	return slices.ContainsFunc(c.changesOf[addition.setting], func(change indexedChange) bool {
		return change.value != on && change.overlaps(period{addition.start, by})
	})
}

func (c *checker) checkStartSparesLaterMessages() {
	c.expectNotSuppressed(func(m *storedMessage, address string) bool {
		return c.followsLift(m, setting{settingChatStop, m.planned.account.name, address}) ||
			(m.planned.route.isSMS() && c.followsLift(m, setting{settingStop, m.planned.account.name, address}))
	})
}

func (c *checker) checkRemovalSparesLaterMessages() {
	c.expectNotSuppressed(func(m *storedMessage, address string) bool {
		return c.followsLift(m, setting{settingManual, m.planned.account.name, address}) ||
			c.followsLift(m, setting{settingBounce, m.planned.account.name, address})
	})
}

// followsLift reports whether an entry was added, and then lifted before the message was submitted.
func (c *checker) followsLift(m *storedMessage, entry setting) bool {
	return slices.ContainsFunc(c.changesOf[entry], func(change indexedChange) bool {
		return change.isStop && change.value == on && change.end.Before(m.submittedAt) &&
			c.mayBeLifted(change, m.submittedAt)
	})
}

func (c *checker) checkStopSparesOtherAccounts() {
	c.expectNotSuppressed(func(m *storedMessage, address string) bool {
		return m.planned.route.isSMS() && slices.ContainsFunc(c.swarm.plan.accounts, func(other *accountPlan) bool {
			return c.mustBe(setting{settingStop, other.name, address}, on, period{m.submittedAt, m.submittedAt})
		})
	})
}

// expectNotSuppressed checks the selected recipients, unless an entry of their account may block them.
func (c *checker) expectNotSuppressed(isSelected func(m *storedMessage, address string) bool) {
	for _, m := range c.messages {
		for _, address := range m.planned.recipients {
			if isSelected(m, address) && !c.mayBeSuppressed(m, address, suppressionSettings...) {
				c.expectOf(m, !m.isSuppressedFor(address), "was suppressed by a stop that does not block %s", address)
			}
		}
	}
}

func (c *checker) checkKeywords() {
	for _, state := range c.swarm.finalStates {
		if state.account.name == c.swarm.deletion.account {
			continue
		}

		for _, entry := range stopEntries() {
			isListed, phoneNumber := slices.Contains(state.suppressions, entry), entry.Address
			keyword := reply{phoneNumber: phoneNumber, isOnWhatsApp: entry.Provider == routeWhatsApp}
			stop := keyword.entry(state.account.name)
			if isListed || len(c.changesOf[stop]) > 0 {
				c.expect(c.mayBe(stop, switchValue(isListed), period{afterTheRun, afterTheRun}), nil,
					"the STOP entry of %s for %s contradicts the last keyword (listed %v)",
					state.account.name, phoneNumber, isListed)
			}
		}
	}
}

func (c *checker) checkErasedAreGone() {
	for _, e := range filter(c.swarm.erasures, func(e erasureAttempt) bool { return e.succeeded }) {
		// A retry that is submitted after the erasure is a new message.
		isErased := func(m *plannedMessage) bool {
			submissions := c.submissionsOf[m.submittedAs()]
			return slices.Contains(m.recipients, e.address) &&
				!slices.ContainsFunc(submissions, func(s submissionAttempt) bool {
					return !s.end.Before(e.start) || (s.id == "" && !c.latestEffect(s.period).Before(e.start))
				})
		}

		for _, r := range c.swarm.requests {
			if isErased(r.message) {
				c.expect(!c.earliestDeparture(r).After(e.end), r.message, "%s was sent after its erasure", r.id)
			}
		}
		for _, m := range c.messages {
			c.expectOf(m, !isErased(m.planned), "is still stored after its erasure")
		}
		for _, callback := range c.swarm.callbacks {
			if callback.isStatus() && callback.Data.To == e.address &&
				callback.Data.AcceptedAt.Add(propagationDelay).Before(e.start) {
				isLate := c.earliestDeparture(callback.vendorRequest).After(e.end)
				c.expect(!isLate, c.swarm.messages[callback.Data.Metadata["text"]],
					"%s has a callback after its erasure", callback.Data.ID)
			}
		}
	}
}
