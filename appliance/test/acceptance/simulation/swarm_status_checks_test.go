package simulation

import (
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"
)

// This file checks what Forebay says about messages: in lookups, callbacks, lists and totals.

// maxExpiryDelay is how long after its TTL a message may still be pending.
const maxExpiryDelay = 3 * time.Second

func (c *checker) checkNothingIsLost() {
	for _, s := range c.swarm.submissions {
		mayBeLostWithDisk := s.unreplicated && len(c.diskLostAt) > 0
		if s.id != "" && !mayBeLostWithDisk && !c.mayBeErased(s.message) {
			c.expect(c.original(s.id) != nil, s.message, "%s was accepted, but is in no list", s.id)
		}
	}
	for _, r := range c.orphans {
		holds := c.mayBeErased(r.message) || c.excuse(commitsLost, c.mayHaveLostKey(r.id) || c.mayHaveLostDeliveries(r))
		c.expect(holds, r.message, "%s was sent, but is in no list", r.id)
	}

	for _, m := range c.messages {
		if m.planned.fallback != nil && !m.isResend() && !c.mayBeErased(m.planned) {
			c.expectOf(m, c.byID[m.Fallback] != nil, "has lost its fallback")
		}
	}
	c.expect(c.reportedMissingSeqCount == 0, nil, "verification misses %d messages", c.reportedMissingSeqCount)
}

func (c *checker) checkExpiry() {
	for _, m := range c.messages {
		if m.ExpiresAt.IsZero() {
			continue
		}

		for _, state := range m.states() {
			if state.is("expired") && !state.end.IsZero() {
				c.expectOf(m, !state.end.Add(clockSlack).Before(m.ExpiresAt), "expired early")
			}
		}

		deadline := m.ExpiresAt
		for _, r := range m.possibleRequests() {
			deadline = latest(deadline, r.end)
		}
		for _, r := range m.reportsOf(reportTemporary) {
			deadline = latest(deadline, r.end)
		}
		for _, l := range m.lookups {
			if l.start.After(deadline.Add(maxExpiryDelay)) && c.isCalm(period{m.AcceptedAt, l.end}) {
				c.expectOf(m, !l.isPending(), "was still %s at %s", l.Status, clock(l.start))
			}
		}
	}
}

func latest(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

func (c *checker) checkTTL() {
	for _, m := range c.messages {
		if m.ExpiresAt.IsZero() || m.isResend() {
			continue
		}

		start := m.dueAt()
		if first := m.planned.first; first != nil {
			start = start.Add(first.ttl())
		}
		extension := m.ExpiresAt.Sub(start.Add(m.planned.ttl()))
		holds := extension.Abs() < clockSlack ||
			c.excuse(ttlExtendedByStall, extension > 0 && !c.isCalm(period{m.AcceptedAt, m.AcceptedAt.Add(extension)}))
		c.expectOf(m, holds, "expires %v later than its TTL says", extension)
	}
}

func (c *checker) checkSentIsTrue() {
	for _, m := range c.messages {
		sent := filter(m.possibleRequests(), vendorRequest.wentOut)
		if m.hasBeen("sent", "delivered", "read", "undelivered") {
			c.expectOf(m, len(sent) > 0, "was shown as sent, but nobody accepted it")
		}
		if m.planned.route != routeEmail || !m.is("sent") {
			continue
		}

		for _, address := range m.planned.recipients {
			isFor := func(r vendorRequest) bool { return slices.Contains(r.recipients, address) }
			if status := m.statusOfLeftOut(address); status == "" {
				c.expectOf(m, slices.ContainsFunc(sent, isFor), "did not reach %s, who is not left out", address)
			} else {
				arrived := slices.ContainsFunc(filter(sent, c.isRecorded), isFor)
				c.expectOf(m, !arrived, "reached %s, who is left out as %s", address, status)
			}
		}
	}
}

// isRecorded reports whether Forebay certainly knows the response to a request.
func (c *checker) isRecorded(r vendorRequest) bool { return !r.lacksResponse() && !c.mayHaveCrashed(r) }

func (c *checker) checkMaybeSent() {
	for _, m := range c.messages {
		for _, state := range m.states() {
			if !state.is("canceled", "expired", "failed") || state.MaybeSent {
				continue
			}

			// A provider that reports a failure says that it has not sent the message after all.
			sentCount := len(filter(m.requests, vendorRequest.wentOut))
			failureCount := len(m.reportsOf(reportFailed, reportOptedOut, reportTemporary))
			holds := sentCount <= failureCount || c.excuse(suppressedInFlight, m.hasRestoredRecipient())
			c.expectOf(m, holds, "is %s without maybe_sent, but went out", state.Status)
		}
	}
}

// hasRestoredRecipient reports whether an email has reached a recipient who had been left out.
func (m *storedMessage) hasRestoredRecipient() bool {
	return !m.SentAt.IsZero() && slices.ContainsFunc(m.states(), func(l lookup) bool {
		return len(l.LeftOut) > len(m.LeftOut)
	})
}

func (c *checker) checkMaybeSentHasCause() {
	for _, m := range c.messages {
		if !m.MaybeSent || m.isEvent() {
			continue
		}

		hasDoubt := slices.ContainsFunc(m.possibleRequests(), func(r vendorRequest) bool {
			return r.wentOut() || r.isInterrupted || (r.response == responseServerError && r.route != routeURL)
		})
		life := c.lifetime(m, 0)
		holds := hasDoubt || c.crashes.anyOverlaps(life.start, life.end) ||
			c.hadOutage(c.queueOf(m).service, life)
		c.expectOf(m, holds, "has maybe_sent, although every outcome is known")
	}
}

func (c *checker) checkFinal() {
	for _, m := range c.messages {
		for _, state := range m.states() {
			if !state.Final || state.end.IsZero() {
				continue
			}

			hasCopies := m.planned.route == routeWhatsApp && len(filter(m.requests, vendorRequest.wentOut)) > 1
			holds := state.Status == m.Status ||
				c.excuse(suppressedInFlight, state.is("suppressed")) ||
				c.excuse(otherCopyDelivered, state.is("undelivered") && hasCopies) ||
				c.excuse(outcomeRecordedLate, c.mayRecordOutcomeLate(m, state.messageView))
			c.expectOf(m, holds, "was %s and final at %s, but ends as %s", state.Status, clock(state.end), m.Status)

			later := c.requestsAfter(m, state.end)
			holds = len(later) == 0 ||
				c.excuse(suppressedInFlight, state.is("suppressed")) ||
				c.excuse(reportMissedInOutage, c.mayHaveMissedReport(m, later[0]))
			c.expectOf(m, holds, "was sent after it was final at %s", clock(state.end))
		}
	}
}

func (c *checker) mayHaveMissedReport(m *storedMessage, retry vendorRequest) bool {
	return c.isCluster && len(m.reports) > 0 && !c.isCalm(retry.period)
}

// mayRecordOutcomeLate reports whether another node may have given a message the state while the node
// that had sent it was cut off from the database.
func (c *checker) mayRecordOutcomeLate(m *storedMessage, state messageView) bool {
	return c.isCluster && state.MaybeSent && slices.ContainsFunc(m.possibleRequests(), func(r vendorRequest) bool {
		return r.response == responseAccepted && c.mayHaveCrashed(r)
	})
}

// canFollow reports whether a message can reach a status from another, in any number of steps.
func canFollow(earlier, later messageView) bool {
	switch {
	case earlier.Status == later.Status:
		return true
	case later.is("accepted"):
		return false
	case later.is("scheduled"):
		return earlier.is("accepted")
	case earlier.isPending():
		return true
	case earlier.is("sent"):
		return later.is("delivered", "read", "undelivered") || earlier.Channel == "whatsapp"
	default:
		return later.is("delivered", "read") && !earlier.is("read", "stored", "rejected")
	}
}

func (c *checker) checkTransitions() {
	for _, m := range c.messages {
		for _, earlier := range m.states() {
			if earlier.end.IsZero() {
				continue
			}

			c.expectOf(m, canFollow(earlier.messageView, m.messageView),
				"was %s at %s, but ends as %s", earlier.Status, clock(earlier.end), m.Status)
			for _, later := range m.lookups {
				if later.start.After(earlier.end) && later.Status != earlier.Status {
					holds := canFollow(earlier.messageView, later.messageView) ||
						c.excuse(acceptedShownAgain, later.is("accepted") && c.isCluster && !c.isCalm(later.period))
					c.expectOf(m, holds, "was %s, and then %s at %s", earlier.Status, later.Status, clock(later.start))
				}
			}
		}
	}
}

func (c *checker) checkReports() {
	for _, m := range c.messages {
		if !m.planned.route.isProvider() {
			continue
		}
		arrivals := m.reportsOf(reportDelivered, reportRead)
		failures := m.reportsOf(reportFailed, reportOptedOut, reportTemporary)

		if m.is("delivered", "read") {
			c.expectOf(m, len(arrivals) > 0, "is %s without a report", m.Status)
		}
		if m.is("undelivered") {
			c.expectOf(m, len(failures) > 0, "is undelivered without a report")
		}

		// With a single accepted request, it is clear what the reports refer to.
		sent := filter(m.requests, vendorRequest.wentOut)
		if len(sent) != 1 || !sent[0].gotResponse(responseAccepted) || c.mayHaveCrashed(sent[0]) {
			continue
		}
		switch {
		case len(m.reportsOf(reportRead)) > 0:
			c.expectOf(m, m.is("read"), "is %s, although it was read", m.Status)
		case len(arrivals) > 0:
			c.expectOf(m, m.is("delivered"), "is %s, although it was delivered", m.Status)
		case len(m.reportsOf(reportFailed, reportOptedOut)) > 0:
			c.expectOf(m, m.is("undelivered", "failed", "suppressed"), "is %s, although it has failed", m.Status)
		}
	}
}

func (c *checker) checkAttempts() {
	for _, m := range c.messages {
		isComparable := len(m.copies) == 1 && m.planned.route != routeEmail && c.isCalm(c.lifetime(m, 0)) &&
			!slices.ContainsFunc(m.requests, c.mayHaveCrashed)
		if len(m.requests) == 0 || !isComparable {
			continue
		}

		// A rejected login stops the provider, and is no attempt of the message.
		count := len(filter(m.requests, func(r vendorRequest) bool { return r.response != responseUnauthorized }))
		holds := len(m.Attempts) >= min(count, maxListedAttempts) ||
			c.excuse(orderedAttemptsLost, c.mayHaveLostFirstPlace(m))
		c.expectOf(m, holds, "lists %d attempts for %d requests", len(m.Attempts), count)
	}
}

// mayHaveLostFirstPlace reports whether a message may have been first at an ordered endpoint, and
// have left that place without an attempt, and without ending.
func (c *checker) mayHaveLostFirstPlace(m *storedMessage) bool {
	attempted := period{m.requests[0].start, m.requests[len(m.requests)-1].end}
	view := period{c.viewAt(attempted.start, propagationDelay).start, attempted.end}
	ordered := setting{name: settingEndpointOrdered, owner: m.To}
	if !c.mayBe(ordered, on, view) {
		return false
	}

	wasDisplaced := slices.ContainsFunc(c.messages, func(other *storedMessage) bool {
		isAhead := other.To == m.To && other.Priority == m.Priority && other.ID < m.ID
		return isAhead && other.dueAt().After(other.AcceptedAt) && len(other.requests) > 0 &&
			other.requests[0].overlaps(attempted)
	})
	return m.Error.Code == "endpoint_disabled" || wasDisplaced ||
		c.hasChanged(ordered, attempted) ||
		c.mayBe(setting{name: settingSuspended, owner: m.planned.account.name}, on, view)
}

// maxListedAttempts is a number of attempts that a message's list always has room for.
const maxListedAttempts = 10

// receiverOfCallbacks returns where a message's callbacks go, or "" if it has none.
func (m *storedMessage) receiverOfCallbacks() string {
	switch account := m.planned.account; {
	case m.planned.route == routeEvent && (m.isEvent() || m.Event != ""):
		return ""
	case m.planned.submittedAs().fields.CallbackURL != "":
		return account.name + "/message"
	default:
		return account.callbackReceiver()
	}
}

func (c *checker) checkCallbacks() {
	for _, m := range c.messages {
		receiver := m.receiverOfCallbacks()
		for _, callback := range m.callbacks {
			holds := callback.receiver() == receiver ||
				c.excuse(callbackForUnstoredEvent, m.isEvent() && !m.is("stored"))
			c.expectOf(m, holds, "has a callback at %q, not %q", callback.receiver(), receiver)
			c.expectOf(m, callback.Type == "message."+callback.Data.Status, "has a callback of the wrong type")
		}

		isUnusedFallback := m.FallbackOf != "" && m.is("canceled")
		if receiver == "" || isUnusedFallback || c.mayBeErased(m.planned) {
			continue
		}
		for _, state := range m.states() {
			if !state.isPending() {
				callbacks := filter(m.callbacks, func(r receivedCallback) bool { return r.Data.is(state.Status) })
				c.expectOf(m, c.hasArrived(callbacks, callbackHost(receiver)), "has no callback for %s", state.Status)
			}
		}
	}
}

func idsOf(messages []messageView) (ids []string) {
	for _, m := range messages {
		ids = append(ids, m.ID)
	}
	slices.Sort(ids)
	return ids
}

func (c *checker) checkListsAndLookups() {
	for _, state := range c.swarm.finalStates {
		all := state.lists[""]
		c.expect(
			len(slices.Compact(idsOf(all))) == len(all),
			nil,
			"the list of %s repeats a message",
			state.account.name,
		)

		for query, list := range state.lists {
			want := filter(state.messages, func(m messageView) bool { return slices.Contains(filtersOf(m), query) })
			c.expect(slices.Equal(idsOf(list), idsOf(want)), nil,
				"the list %q of %s has %v, not %v", query, state.account.name, idsOf(list), idsOf(want))
		}

		for _, listed := range all {
			m := c.byID[listed.ID]
			if m == nil || m.planned == nil || m.is("duplicate") {
				continue
			}

			view := state.lookups[m.ID]
			deliveries := filter(state.messages, func(d messageView) bool { return d.Event == m.ID })
			c.expectOf(m, slices.Equal(idsOf(view.Deliveries), idsOf(deliveries)), "has other deliveries in the list")
			if m.isEvent() {
				view.MaybeSent = m.MaybeSent // only a lookup considers the deliveries
			}
			c.expectOf(m, view.state() == m.state(), "is %s in a lookup, but %s in the list", view.state(), m.state())
		}
	}
}

func (c *checker) checkCounts() {
	for _, state := range c.swarm.finalStates {
		for reference, counts := range state.counts {
			want := tally{}
			for _, m := range state.lists[url.Values{"client_ref": {reference}}.Encode()] {
				if m.FallbackOf != "" && m.is("canceled") {
					want.add(m.Channel, unusedFallback, 1)
				} else {
					want.add(m.Channel, m.Status, 1)
				}
			}
			c.expect(maps.Equal(counts, want), nil,
				"%s of %s counts %v, but lists %v", reference, state.account.name, counts, want)
		}
	}
}

func (c *checker) checkUsage() {
	for _, state := range c.swarm.finalStates {
		want := tally{}
		for _, listed := range state.lists[""] {
			c.addUsage(want, listed)
		}

		// Erased messages still count.
		agrees := func(want tally) bool {
			return maps.Equal(state.usage, want) || (len(c.swarm.erasures) > 0 && state.usage.covers(want))
		}
		holds := agrees(want) || c.excuse(outcomeRecordedLate, agrees(c.withLateRecipients(want, state)))
		c.expect(holds, nil, "the usage of %s is %v, but it lists %v", state.account.name, state.usage, want)
	}
}

// withLateRecipients moves recipients from expired and canceled to sent, as far as late outcomes
// explain the usage. An email with several recipients keeps its status after such an outcome.
func (c *checker) withLateRecipients(want tally, state accountState) tally {
	moved := maps.Clone(want)
	for _, status := range []string{"expired", "canceled"} {
		lateCount := 0
		for _, m := range c.messages {
			isEndedEmail := m.planned.account == state.account && len(m.planned.recipients) > 1 && m.is(status)
			if isEndedEmail && c.mayRecordOutcomeLate(m, m.messageView) {
				lateCount += len(m.planned.recipients)
			}
		}

		count := min(lateCount, max(0, want["email "+status]-state.usage["email "+status]))
		moved.add("email", status, -count)
		moved.add("email", "sent", count)
	}

	maps.DeleteFunc(moved, func(_ string, count int) bool { return count == 0 })
	return moved
}

func (c *checker) addUsage(usage tally, view messageView) {
	count := 1
	if m := c.byID[view.ID]; m != nil && m.planned != nil {
		count = max(1, len(m.planned.recipients))
	}
	for _, recipient := range view.LeftOut {
		usage.add(view.Channel, recipient.Status, 1)
		count--
	}

	status := view.Status
	if len(view.LeftOut) > 0 && !view.SentAt.IsZero() && view.is("canceled", "failed") {
		status = "sent" // to the other recipients
	}
	if count > 0 {
		usage.add(view.Channel, status, count)
	}
}

func (c *checker) checkResponses() {
	for _, r := range c.swarm.responses {
		isUnavailable := r.status == 0 || r.status == http.StatusServiceUnavailable
		needsLostNode := strings.Contains(r.route, "/cancel?") && !c.nodeLostAt.IsZero() && r.end.After(c.nodeLostAt)
		holds := (r.status < 500 && !isUnavailable) ||
			(isUnavailable && (!c.isCalm(r.period) || c.mayAwaitTakeover(r.period) || needsLostNode))
		c.expect(holds, nil, "%s got %d at %s: %s", r.route, r.status, clock(r.start), r.body)
	}
}
