package simulation

import (
	"cmp"
	"net/http"
	"slices"
	"strings"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

// This file checks when, where and how often messages are sent.

func (c *checker) checkSendAt() {
	for _, m := range c.messages {
		if len(m.requests) > 0 && m.dueAt().After(m.AcceptedAt) {
			c.expectOf(m, !m.requests[0].start.Add(clockSlack).Before(m.dueAt()), "was sent before its send_at")
		}
	}
}

func (c *checker) checkNotSentAfterTTL() {
	for _, m := range c.messages {
		if len(m.requests) == 0 {
			continue
		}

		isSentAfter := func(t time.Time) bool { return len(c.requestsAfter(m, t.Add(clockSlack))) > 0 }
		stall := c.latestEffect(period{m.AcceptedAt, m.AcceptedAt.Add(propagationDelay)}).Sub(m.AcceptedAt)
		holds := !isSentAfter(m.ExpiresAt) ||
			c.excuse(
				ttlExtendedByStall,
				c.isCluster && stall > propagationDelay && !isSentAfter(m.ExpiresAt.Add(stall)),
			)
		c.expectOf(m, holds, "was sent after its TTL")
	}
}

// requestsTo returns the requests that a service got during a period, from any account.
func (c *checker) requestsTo(s service, p period) []vendorRequest {
	return filter(c.requestsAt[s], func(r vendorRequest) bool { return r.overlaps(p) })
}

func (c *checker) hadOutage(s service, p period) bool {
	return slices.ContainsFunc(c.swarm.outages, func(o outage) bool { return o.service == s && o.overlaps(p) })
}

// mayBeDown reports whether Forebay had a reason to consider a provider down during a period.
func (c *checker) mayBeDown(provider route, p period) bool {
	p.start = p.start.Add(-maxRecoveryTime)
	unanswered := filter(c.requestsTo(service(provider), p), func(r vendorRequest) bool {
		return r.lacksResponse() || r.gotResponse(responseServerError, responseGatewayTimeout)
	})
	isForcedOpen := c.mayBe(setting{name: settingBreakerOpen, owner: string(provider)}, on, p)
	return c.hadOutage(service(provider), p) || isForcedOpen ||
		len(unanswered) >= c.swarm.plan.breakerThreshold || !c.isCalm(p)
}

// hasThrottled reports whether a provider's throttling may have delayed messages during a period.
func (c *checker) hasThrottled(provider route, p period) bool {
	recent := c.requestsTo(service(provider), period{p.start.Add(-maxRecoveryTime), p.end})
	return slices.ContainsFunc(recent, func(r vendorRequest) bool { return r.response == responseThrottled })
}

// sharesRecipient reports whether two requests of a message were for the same person.
func sharesRecipient(a, b vendorRequest) bool {
	return len(a.recipients) == 0 || slices.ContainsFunc(a.recipients, func(address string) bool {
		return slices.Contains(b.recipients, address)
	})
}

// repeatsOf returns the requests that repeat the message's request with the given index.
func (m *storedMessage) repeatsOf(index int) []vendorRequest {
	return filter(m.requests[index+1:], func(r vendorRequest) bool { return sharesRecipient(m.requests[index], r) })
}

func (c *checker) checkSentOnce() {
	for _, m := range c.messages {
		for i, r := range m.requests {
			mayBeRetried := len(m.reportsOf(reportTemporary)) > 0
			if r.response == responseAccepted && c.isRecorded(r) && !mayBeRetried {
				c.expectOf(m, len(m.repeatsOf(i)) == 0, "was sent again after it was accepted at %s", clock(r.start))
				c.expectOf(
					m,
					m.hasBeen("sent", "delivered", "read", "undelivered", "failed", "suppressed") || m.MaybeSent,
					"is %s, although it was accepted",
					m.Status,
				)
			}
		}
	}
}

// checkProvidersAreNotOverrun leaves a margin, because a request that times out is cut short.
func (c *checker) checkProvidersAreNotOverrun() {
	const requestTimeLimit = 25 * time.Second // circuit_breaker.timeout is 30 s

	for _, r := range c.requestsAt[service(c.swarm.plan.smallProvider)] {
		c.expect(r.duration() < requestTimeLimit, r.message,
			"%s waited %v at %s from %s", r.id, r.duration(), r.service, clock(r.start))
	}
}

// checkVendorQueueIsShort replays the queue of a vendor that accepts at any rate, and sends segments
// at the sender's.
func (c *checker) checkVendorQueueIsShort() {
	rate := time.Duration(c.swarm.plan.senderRate)
	if rate == 0 {
		return
	}
	// Each node may have a message there, and a code that has overtaken its next one.
	maxWait := time.Duration(2*c.swarm.nodeCount*maxSegments) * time.Second / rate

	var busy period // since the queue was last empty, and until it will be
	for _, r := range filter(c.requestsAt[service(routeSMS)], vendorRequest.wentOut) {
		if r.start.After(busy.end) {
			busy = period{r.start, r.start}
		}

		// A partition releases its requests at once, and a node that restarts begins a new schedule.
		if wait := busy.end.Sub(r.start); c.isCalm(period{busy.start.Add(-clockSlack), r.start}) {
			c.expect(wait <= maxWait, r.message,
				"%s waited %v in the vendor's queue from %s", r.id, wait, clock(r.start))
		}
		busy.end = busy.end.Add(time.Duration(r.segmentCount) * time.Second / rate)
	}
}

func (c *checker) checkUnknownOutcomeFails() {
	for _, m := range c.messages {
		for i, r := range m.requests {
			if r.route == routeOnce && (r.wentOut() || r.response == responseServerError) {
				c.expectOf(m, len(m.repeatsOf(i)) == 0, "was repeated despite unknown_outcome: fail")
			}
		}
	}
}

func (c *checker) checkPermanentFailures() {
	for _, m := range c.messages {
		for i, r := range m.requests {
			if !r.response.isPermanent() || !c.isRecorded(r) {
				continue
			}

			c.expectOf(m, len(m.repeatsOf(i)) == 0, "was sent again after a permanent failure")
			if !slices.ContainsFunc(m.requests, vendorRequest.wentOut) && len(m.planned.recipients) <= 1 {
				isRemoved := m.is("suppressed") || (m.is("canceled") && m.isToEndpoint())
				c.expectOf(m, m.is("failed") || isRemoved, "is %s after a permanent failure", m.Status)
			}
		}
	}
}

func (c *checker) checkReportedFailuresAreRetried() {
	for _, m := range c.messages {
		sent := filter(m.requests, vendorRequest.wentOut)
		isOnlyRequest := len(sent) == 1 && sent[0].response == responseAccepted && c.isRecorded(sent[0])
		if isOnlyRequest && len(m.reportsOf(reportTemporary)) > 0 {
			c.expectOf(m, !m.is("sent"), "is still sent after the report of a temporary failure")
		}
	}
}

func (c *checker) checkRetryAfter() {
	for _, m := range c.messages {
		for i, r := range m.requests {
			repeats := m.repeatsOf(i)
			if r.retryAfter == 0 || !c.isRecorded(r) || len(repeats) == 0 || repeats[0].route != r.route {
				continue
			}

			// Enabling an endpoint, changing its URL, or setting an account's own token makes the
			// retries due at once.
			view := period{c.viewAt(r.start, propagationDelay).start, repeats[0].start}
			token := setting{name: settingTokenRemoved, owner: m.planned.account.name}
			if (r.route == routeOwn && c.hasChanged(token, view)) ||
				c.hasChanged(setting{name: settingEndpointDisabled, owner: m.To}, view) ||
				c.hasChanged(setting{name: settingEndpointURL, owner: m.To}, view) {
				continue
			}

			wait := repeats[0].start.Sub(r.end)
			wasResumed := c.hasChanged(setting{name: settingSuspended, owner: m.planned.account.name}, view)
			ordered := setting{name: settingEndpointOrdered, owner: m.To}
			mayBeForgotten := c.mayBe(ordered, on, view) && (!c.isCalm(view) || c.hasChanged(ordered, r.period))
			mayExpireFirst := r.end.Add(r.retryAfter).After(m.ExpiresAt) // then it gets a last attempt
			holds := wait+clockSlack >= r.retryAfter || mayExpireFirst ||
				c.excuse(retriedOnResumption, wasResumed && m.isToEndpoint()) ||
				c.excuse(orderedAttemptsLost, mayBeForgotten)
			c.expectOf(m, holds, "was retried after %v, but was told to wait %v", wait, r.retryAfter)
		}
	}
}

func (c *checker) checkProviders() {
	for _, m := range c.messages {
		if !m.planned.route.isProvider() {
			continue
		}

		for i, r := range m.requests {
			mayMove := m.planned.route == routePrimary && r.route == routeSpare
			c.expectOf(m, r.route == m.planned.route || mayMove, "went to the provider %s", r.route)
			c.expectOf(m, r.message == m.planned && containsAll(m.planned.recipients, r.recipients),
				"went out with the text %s to %v", r.text, r.recipients)
			c.expectOf(m, r.fileCount == len(m.planned.fields.Attachments), "went out with %d files", r.fileCount)

			if r.route == routePrimary && r.response == responseLost && !c.mayHaveCrashed(r) {
				hasMoved := slices.ContainsFunc(
					m.repeatsOf(i),
					func(r vendorRequest) bool { return r.route == routeSpare },
				)
				c.expectOf(m, !hasMoved, "went to the fallback provider after an attempt without a response")
			}
		}
	}
}

func containsAll(all, some []string) bool {
	return !slices.ContainsFunc(some, func(s string) bool { return !slices.Contains(all, s) })
}

func (c *checker) checkCriticalMessagesMove() {
	for _, m := range c.messages {
		if !m.isCritical() || len(m.requests) < 2 || m.requests[0].route != routePrimary {
			continue
		}

		first, second := m.requests[0], m.requests[1]
		isRejected := first.gotResponse(responseServerError, responseGatewayTimeout)
		mayStay := c.mayBeDown(routeSpare, period{first.start, second.start}) || c.mayBeBarred(m.planned, second.start)
		if isRejected && !mayStay {
			c.expectOf(m, second.route == routeSpare, "stayed with its provider after a 5xx")
		}
	}
}

func (c *checker) checkOwnTokens() {
	for _, r := range c.swarm.requests {
		if r.route != routeOwn {
			continue
		}

		account := r.message.account.name
		c.expect(strings.HasPrefix(r.token, account), r.message, "%s was sent with the token %s", r.id, r.token)

		view := c.viewOfSender(r, propagationDelay)
		isRemoved := c.mustBe(setting{name: settingTokenRemoved, owner: account}, on, view)
		c.expect(!isRemoved, r.message, "%s was sent after the account had removed its token", r.id)
	}
}

// checkSignatures verifies webhooks and callbacks as their receivers would, with the new secret and
// with the old one.
func (c *checker) checkSignatures() {
	for _, requests := range c.requestsAt {
		for _, r := range filter(requests, func(r vendorRequest) bool { return r.signature.body != nil }) {
			view := c.viewOfSender(r, propagationDelay)
			owner := cmp.Or(c.swarm.endpoints[r.endpoint].id, r.account.name)
			own := c.values(setting{name: settingSecrets, owner: owner}, view)
			platforms := []string{" "}
			if r.route == routeCallback && r.account.has(featurePlatformKey) {
				platforms = c.values(setting{name: settingSecrets, owner: platformReceiver}, view)
			}
			if slices.Contains(own, "") || slices.Contains(platforms, "") {
				continue
			}

			isSigned := slices.ContainsFunc(own, func(secrets string) bool {
				return slices.ContainsFunc(platforms, func(more string) bool {
					return r.isSignedWithAll(secrets + " " + more)
				})
			})
			c.expect(isSigned, r.message, "%s reached %s at %s with the wrong signatures", r.id, r.url, clock(r.start))
		}
	}
}

// isSignedWithAll reports whether the request has a signature of each of the secrets, which are
// separated by spaces, and no other.
func (r vendorRequest) isSignedWithAll(secrets string) bool {
	header := http.Header{}
	header.Set("webhook-id", r.id)
	header.Set("webhook-timestamp", r.signature.timestamp)
	header.Set("webhook-signature", r.signature.header)

	for secret := range strings.FieldsSeq(secrets) {
		verifier, err := standardwebhooks.NewWebhook(secret)
		if err != nil || verifier.VerifyIgnoringTimestamp(r.signature.body, header) != nil {
			return false
		}
	}
	return len(strings.Fields(secrets)) == len(strings.Fields(r.signature.header))
}

// fallbacks returns the fallback messages whose first message is known.
func (c *checker) fallbacks() []*storedMessage {
	return filter(c.messages, func(m *storedMessage) bool {
		return m.FallbackOf != "" && m.parent != nil && !m.parent.is("duplicate") && !c.mayBeErased(m.planned)
	})
}

// mayHaveFailed reports whether anything may have told Forebay that the message will not arrive.
func (m *storedMessage) mayHaveFailed() bool {
	return m.hasBeen("failed", "undelivered", "suppressed") || len(m.LeftOut) > 0 ||
		len(m.reportsOf(reportFailed, reportOptedOut)) > 0
}

// mayBeHastened reports whether the fallback had a reason not to wait for the first message's TTL.
func (c *checker) mayBeHastened(fallback *storedMessage) bool {
	first := fallback.parent
	isDown := c.mayBeDown(first.planned.route, period{first.AcceptedAt, first.ExpiresAt})
	return first.mayHaveFailed() || c.mayHaveFailedUnseen(first) ||
		(first.isCritical() && (isDown || c.mayBeRejectedByAll(first)))
}

// mayHaveFailedUnseen reports whether a message that has arrived may first have been suppressed or
// have failed. Without callbacks, only a lookup at the right moment shows that.
func (c *checker) mayHaveFailedUnseen(m *storedMessage) bool {
	life := c.lifetime(m, propagationDelay)
	token := setting{name: settingTokenRemoved, owner: m.planned.account.name}
	mayLackToken := m.planned.route == routeOwn && c.mayBe(token, on, life)
	mayBeSuppressed := slices.ContainsFunc(m.planned.recipients, func(address string) bool {
		return c.mayBeSuppressed(m, address, suppressionSettings...)
	})

	maxAttempts := c.swarm.plan.maxAttempts
	mayBeExhausted := maxAttempts > 0 && len(m.requests) >= maxAttempts && m.mayHaveGot(responseGatewayTimeout)
	return mayLackToken || mayBeSuppressed || mayBeExhausted
}

// isRejection reports whether a provider has refused a request for a reason that is neither
// permanent, nor throttling, nor the recipient's.
func (r vendorRequest) isRejection() bool {
	return r.gotResponse(responseServerError, responseGatewayTimeout, responseTemporary, responseUnclassified)
}

// mayBeRejectedByAll reports whether the message may have been rejected, with no fallback provider
// left to take it.
func (c *checker) mayBeRejectedByAll(m *storedMessage) bool {
	life := period{m.AcceptedAt, m.ExpiresAt}
	hasReportedRejection := len(m.reportsOf(reportTemporary)) > 0
	mayStay := m.planned.route != routePrimary || m.mayHaveGot(responseLost) || c.mayBeDown(routeSpare, life) ||
		c.hasThrottled(routeSpare, life)

	return hasReportedRejection || slices.ContainsFunc(m.requests, func(r vendorRequest) bool {
		mayBeRejection := r.isRejection() || r.response == responseUnauthorized
		return mayBeRejection && (mayStay || r.route == routeSpare)
	})
}

// arrivedAt returns by when Forebay certainly knew that the message had arrived, or the zero time.
func (c *checker) arrivedAt(m *storedMessage) time.Time {
	for _, r := range m.requests {
		hasReports := r.route.hasReports()
		if !hasReports && r.response == responseAccepted && c.isRecorded(r) &&
			len(r.recipients) == len(m.planned.recipients) {
			return r.end
		}
	}
	if reports := m.reportsOf(reportDelivered, reportRead); len(reports) > 0 && m.is("delivered", "read") {
		return reports[0].end
	}
	return time.Time{}
}

func (c *checker) checkFallbackWaits() {
	for _, m := range c.fallbacks() {
		if len(m.requests) > 0 && !c.mayBeHastened(m) {
			c.expectOf(
				m,
				!m.requests[0].start.Add(clockSlack).Before(m.parent.ExpiresAt),
				"did not wait for the first message",
			)
		}
	}
}

func (c *checker) checkFallbackFollowsRejection() {
	for _, m := range c.fallbacks() {
		first := m.parent
		if !first.isCritical() || first.planned.route == routeOnce || len(first.planned.recipients) > 1 {
			continue
		}

		index := slices.IndexFunc(first.requests, func(r vendorRequest) bool {
			return r.isRejection() && r.route != routePrimary // from there, it moves to routeSpare
		})
		if index < 0 {
			continue
		}

		untilStored := period{first.AcceptedAt, first.requests[index].end.Add(propagationDelay)}
		// A report can show that the provider has taken the message despite its response.
		isReported := slices.ContainsFunc(first.reports, func(r deliveryReport) bool {
			return r.overlaps(untilStored) && r.status != reportTemporary
		})
		mayBeCanceled := m.is("canceled") && len(m.cancellations) > 0
		if c.isCalm(untilStored) && !isReported && !mayBeCanceled {
			c.expectOf(m, !m.ScheduledAt.After(untilStored.end), "was not due before %s", clock(m.ScheduledAt))
		}
	}
}

func (c *checker) checkFallbackIsCanceledByArrival() {
	for _, m := range c.fallbacks() {
		first := m.parent
		arrivedAt := c.arrivedAt(first)
		isInTime := !arrivedAt.IsZero() && arrivedAt.Add(propagationDelay).Before(first.ExpiresAt)

		if isInTime && c.isCalm(period{first.AcceptedAt, first.ExpiresAt}) && !c.mayBeHastened(m) {
			c.expectOf(m, m.is("canceled") && len(m.requests) == 0, "was used, although the first message had arrived")
			c.expectOf(m, len(m.callbacks) == 0 || len(m.cancellations) > 0, "has a callback, although it is unused")
		}
	}
}

// mayHaveOptedOut reports whether the message may have met an opt-out or a suppression that is not
// a bounce.
func (c *checker) mayHaveOptedOut(m *storedMessage) bool {
	return m.mayHaveGot(responseOptedOut, responseUnsubscribed) || len(m.reportsOf(reportOptedOut)) > 0 ||
		slices.ContainsFunc(m.planned.recipients, func(address string) bool {
			return c.mayBeSuppressed(m, address, settingManual, settingUnsubscribe, settingComplaint,
				settingStop, settingChatStop, settingBulkEmail)
		})
}

func (c *checker) checkFallbackRespectsOptOut() {
	for _, m := range c.fallbacks() {
		first := m.parent
		isInTime := first.FailedAt.Add(propagationDelay).Before(first.ExpiresAt)
		if m.isCritical() || !isInTime || len(first.planned.recipients) > 1 || len(first.requests) > 1 ||
			!c.isCalm(period{first.AcceptedAt, first.ExpiresAt}) {
			continue
		}

		isSuppressed := first.is("suppressed") && !first.hasBeen("failed", "undelivered") &&
			!c.mayBeSuppressed(first, first.planned.recipients[0], settingBounce)
		if isSuppressed || first.hasOptedOut() {
			c.expectOf(m, len(m.requests) == 0, "was sent after an opt-out")
		}
	}
}

func (c *checker) checkFallbackIsKept() {
	for _, m := range c.fallbacks() {
		if !m.is("canceled") {
			continue
		}
		first := m.parent

		hasArrived := len(first.reportsOf(reportDelivered, reportRead)) > 0 ||
			slices.ContainsFunc(first.requests, func(r vendorRequest) bool {
				return r.response == responseAccepted && !r.route.hasReports()
			})
		hasCause := hasArrived || len(m.cancellations) > 0 || (!m.isCritical() && c.mayHaveOptedOut(first))
		c.expectOf(m, hasCause, "was canceled, although the first message is %s", first.Status)
	}
}

func (c *checker) checkEndpointChanges() {
	for _, r := range c.swarm.requests {
		id := c.swarm.endpoints[r.endpoint].id
		if id == "" {
			continue
		}
		view := c.viewOfSender(r, propagationDelay)

		c.expect(c.mayBe(setting{name: settingEndpointURL, owner: id}, r.url, view), r.message,
			"%s went to an old URL at %s", r.id, clock(r.start))
		c.expect(!c.mustBe(setting{name: settingEndpointTypes, owner: id}, "", view), r.message,
			"%s went to a deleted endpoint at %s", r.id, clock(r.start))
		c.expect(!c.mustBe(setting{name: settingEndpointDisabled, owner: id}, on, view), r.message,
			"%s went to a disabled endpoint at %s", r.id, clock(r.start))
	}
}

func (c *checker) checkEventsReachSubscribers() {
	for _, event := range c.messages {
		if !event.isEvent() || !event.is("stored") || event.isResend() {
			continue
		}
		view := c.viewAt(event.AcceptedAt, propagationDelay)
		view.end = view.end.Add(clockSlack)
		subscribes := func(types string) bool {
			return types != "" && strings.HasPrefix(event.planned.fields.Type, strings.TrimSuffix(types, "*"))
		}

		for _, e := range c.swarm.endpoints {
			count := len(filter(c.messages, func(m *storedMessage) bool { return m.parent == event && m.To == e.id }))
			possibleTypes := c.values(setting{name: settingEndpointTypes, owner: e.id}, view)
			isPossible := slices.ContainsFunc(possibleTypes, func(types string) bool {
				if e.account == event.planned.account.name && subscribes(types) {
					return count == 1
				}
				return count == 0
			})
			c.expectOf(event, isPossible, "has %d deliveries to %s, whose types are %q", count, e.id, possibleTypes)
		}
	}
}

// orderedPair is two messages that followed each other to an ordered endpoint.
type orderedPair struct{ earlier, later *storedMessage }

func (c *checker) orderedPairs() (pairs []orderedPair) {
	type queue struct {
		endpoint, priority string
		node               uint16
	}
	previous := map[queue]*storedMessage{}

	inOrderOfAcceptance := slices.SortedFunc(slices.Values(c.messages), func(a, b *storedMessage) int {
		return strings.Compare(a.ID, b.ID)
	})
	for _, m := range inOrderOfAcceptance {
		if !m.isToEndpoint() || len(m.requests) == 0 || m.isResend() || !m.planned.fields.SendAt.IsZero() {
			continue
		}
		key := queue{m.To, m.Priority, nodeOf(m.ID)}
		earlier := previous[key]
		previous[key] = m
		if earlier == nil {
			continue
		}

		lastStart := latest(earlier.requests[0].start, m.requests[0].start)
		span := period{c.viewAt(earlier.AcceptedAt, propagationDelay).start, lastStart}
		if c.mustBe(setting{name: settingEndpointOrdered, owner: m.To}, on, span) {
			pairs = append(pairs, orderedPair{earlier, m})
		}
	}
	return pairs
}

func (c *checker) checkOrder() {
	for _, pair := range c.orderedPairs() {
		first := pair.earlier.requests[0]
		notBefore := first.end
		if c.mayHaveCrashed(first) {
			notBefore = c.earliestDeparture(first)
		}
		hasWaited := !pair.later.requests[0].start.Before(notBefore) ||
			c.excuse(commitsLost, c.mayHaveLostCommits(pair.earlier.planned))
		c.expectOf(pair.later, hasWaited, "did not wait for %s", pair.earlier.ID)
	}
}

func (c *checker) checkOrderSurvivesOverload() {
	for _, pair := range c.orderedPairs() {
		requests := pair.earlier.requests
		if len(requests) < 2 || !requests[0].gotResponse(responseThrottled, responseServerError) {
			continue
		}

		retry := requests[1]
		if c.isCalm(period{requests[0].start, retry.end}) {
			hasWaited := !pair.later.requests[0].start.Before(retry.end)
			c.expectOf(pair.later, hasWaited, "did not wait for the retry of %s", pair.earlier.ID)
		}
	}
}

func (c *checker) checkRecoveryResendsFailures() {
	for _, recovery := range c.swarm.recoveries {
		if !recovery.isLast {
			continue
		}

		for _, m := range c.messages {
			if m.To == recovery.endpointID && m.is("failed", "expired") && m.AcceptedAt.Before(recovery.start) {
				isRecovered := slices.ContainsFunc(m.copies, func(other *storedMessage) bool {
					return other.is("delivered") || !other.AcceptedAt.Add(clockSlack).Before(recovery.start)
				})
				c.expectOf(m, isRecovered, "is %s, and was not resent", m.Status)
			}
		}
	}
}

func (c *checker) checkRecoverySkipsDelivered() {
	for _, m := range c.messages {
		isRecovered := m.isToEndpoint() && m.ResendOf != "" && m.acknowledgedAt.IsZero()
		if !isRecovered || len(m.requests) == 0 || !c.isCalm(period{m.copies[0].AcceptedAt, m.AcceptedAt}) {
			continue
		}

		for _, other := range m.copies {
			isEarlier := other.AcceptedAt.Add(propagationDelay).Before(m.AcceptedAt)
			c.expectOf(m, !isEarlier || !other.is("delivered"), "resends %s, which was delivered", other.ID)
		}
	}
}
