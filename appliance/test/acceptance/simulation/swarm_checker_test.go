package simulation

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/failover"
	"forebay/wal/message"
)

const (
	// propagationDelay is how long a change may take to reach every node.
	propagationDelay = time.Second
	// recordingDelay is how long a node takes to store an outcome or a report.
	recordingDelay = 200 * time.Millisecond
	// clockSlack covers the rounding of Forebay's timestamps to milliseconds.
	clockSlack = 5 * time.Millisecond
	// openStopTime is for how long after the database's return a STOP covers every account.
	openStopTime = time.Minute
)

var afterTheRun = sim.StartTime.Add(24 * time.Hour)

// checker judges the history of a swarm by the rules.
//
// Operations overlap, so the order of two things is often unknown. A rule is violated only if no
// possible order explains the history.
type checker struct {
	*runHistory
	isCluster bool
	crashes   periods // the faults other than graceful restarts
	// databaseFaults are the faults in which some node may have been without the database.
	databaseFaults periods

	messages      []*storedMessage // without the status "duplicate"
	byID          map[string]*storedMessage
	submissionsOf map[*plannedMessage][]submissionAttempt
	changesOf     map[setting][]indexedChange
	requestsAt    map[service][]vendorRequest // including callbacks and downloads, in order of arrival
	downloadsOf   map[*plannedMessage][]vendorRequest
	endpointNames map[string]string // by ID
	// orphans are the requests that belong to no stored message.
	orphans []vendorRequest

	// These are filled as the checks need them; see swarm_waits_test.go.
	waits          []wait
	periodsByQueue map[periodsKey]periods

	// These belong to the rule that is being checked.
	ruleName string
	verdict  verdict
}

// verdict is the result of checking one rule.
type verdict struct {
	checkCount int
	violations []violation
	exceptions []*exception // one for each check that passed only because of it
}

type violation struct {
	text    string
	message *plannedMessage // nil if the violation concerns no single message
}

// storedMessage is a message in its final state, with everything that was observed about it. It may
// be a fallback, a resend, or an event's delivery.
type storedMessage struct {
	messageView
	planned *plannedMessage
	parent  *storedMessage // the event of a delivery, or the first message of a fallback
	// submittedAt is when the message or its parent was accepted at the earliest.
	submittedAt time.Time
	// acknowledgedAt is when the sender first got the ID of the message or its parent. It is zero if
	// that is unknown. A second ID does not count, because its original may be a later retry.
	acknowledgedAt time.Time

	// A receiver cannot tell a webhook from its resends. copies holds all of them, including this
	// one, and sharedRequests holds the requests that may be this message's or another copy's.
	copies         []*storedMessage
	sharedRequests []vendorRequest

	requests      []vendorRequest
	reports       []deliveryReport
	lookups       []lookup
	callbacks     []receivedCallback // about its status
	cancellations []cancellation     // those that may have affected it
}

func newChecker(h *runHistory) *checker {
	c := &checker{
		runHistory: h, isCluster: h.swarm.nodeCount > 1, byID: map[string]*storedMessage{},
		submissionsOf: map[*plannedMessage][]submissionAttempt{}, changesOf: map[setting][]indexedChange{},
		requestsAt: map[service][]vendorRequest{}, downloadsOf: map[*plannedMessage][]vendorRequest{},
		endpointNames: map[string]string{}, periodsByQueue: map[periodsKey]periods{},
	}
	c.crashes = slices.DeleteFunc(slices.Clone(h.faults), func(fault period) bool {
		return h.gracefulStops.anyContains(fault.start)
	})

	withoutDatabase := slices.Concat(h.outages, h.failovers, h.databasePartitions,
		slices.Concat(h.isolationsByNode[:]...))
	c.databaseFaults = filter(h.faults, func(fault period) bool {
		return withoutDatabase.anyOverlaps(fault.start, fault.end)
	})

	c.extendWaitingReports()
	c.indexMessages()
	c.indexRequests()
	c.indexServices()
	c.indexObservations()
	c.indexChanges()
	return c
}

func (c *checker) check(r rule) verdict {
	c.ruleName, c.verdict = r.name, verdict{}
	r.check(c)
	return c.verdict
}

// expect counts one application of the current rule, and records a violation unless it holds.
func (c *checker) expect(holds bool, m *plannedMessage, format string, args ...any) {
	c.verdict.checkCount++
	if !holds && !c.excuse(commitsLost, c.mayHaveLostCommits(m)) {
		c.verdict.violations = append(c.verdict.violations, violation{fmt.Sprintf(format, args...), m})
	}
}

// expectOf is like expect, for a stored message. The text continues its ID.
func (c *checker) expectOf(m *storedMessage, holds bool, format string, args ...any) {
	c.expect(holds, m.planned, m.ID+" "+format, args...)
}

// excuse returns applies, and counts a use of the exception if it does. Call it only for a check
// that would fail otherwise.
func (c *checker) excuse(e *exception, applies bool) bool {
	if applies {
		c.verdict.exceptions = append(c.verdict.exceptions, e)
	}
	return applies
}

func (c *checker) indexMessages() {
	var all []*storedMessage
	for _, state := range c.swarm.finalStates {
		for _, view := range state.messages {
			m := &storedMessage{messageView: view}
			c.byID[m.ID] = m
			all = append(all, m)
		}
	}

	for _, m := range all {
		m.planned = c.planOf(m)
		m.parent = c.byID[cmp.Or(m.Event, m.FallbackOf)]
		if m.planned != nil && !m.is("duplicate") {
			c.messages = append(c.messages, m)
		}
	}
	slices.SortStableFunc(c.messages, func(a, b *storedMessage) int { return a.AcceptedAt.Compare(b.AcceptedAt) })
}

// planOf returns what the sender meant by a message, or nil if the original has been erased.
func (c *checker) planOf(m *storedMessage) *plannedMessage {
	if originalID := cmp.Or(m.Event, m.ResendOf); originalID != "" {
		if original := c.byID[originalID]; original != nil {
			return c.planOf(original)
		}
		return nil
	}

	planned := c.swarm.messages[m.Metadata["text"]]
	if planned != nil && m.FallbackOf != "" {
		return planned.fallback
	}
	return planned
}

// original returns the message with the given ID, or the one of which it is a second ID.
func (c *checker) original(id string) *storedMessage {
	m := c.byID[id]
	if m != nil && m.DuplicateOf != "" {
		return c.byID[m.DuplicateOf]
	}
	return m
}

// webhookID returns the ID that a receiver sees for a webhook.
func (c *checker) webhookID(m *storedMessage) string {
	if original := c.byID[cmp.Or(m.Event, m.ResendOf)]; original != nil {
		return c.webhookID(original)
	}
	return m.ID
}

func (c *checker) indexRequests() {
	type appearance struct{ id, destination string }
	copiesOf := map[appearance][]*storedMessage{}
	for _, m := range c.messages {
		key := appearance{id: m.ID}
		if m.planned.route.isWebhook() {
			key = appearance{c.webhookID(m), m.To}
		}
		copiesOf[key] = append(copiesOf[key], m)
	}
	for _, copies := range copiesOf {
		for _, m := range copies {
			m.copies = copies
		}
	}

	for _, r := range c.swarm.requests {
		key := appearance{r.id, c.destinationOf(r)}
		switch candidates := c.possibleSenders(r, copiesOf[key]); {
		case len(candidates) == 0:
			c.orphans = append(c.orphans, r)
			// The reports about a message that has become a second ID settle its original.
			if original := c.original(r.id); original != nil && c.mayHaveLostKey(r.id) && !r.route.isWebhook() {
				original.sharedRequests = append(original.sharedRequests, r)
			}
		case len(candidates) == 1 && !c.mayHaveLostDeliveries(r) && !c.mayBeOfLostResend(r):
			candidates[0].requests = append(candidates[0].requests, r)
		default:
			for _, m := range candidates {
				m.sharedRequests = append(m.sharedRequests, r)
			}
		}
	}
}

func (c *checker) indexServices() {
	requests := slices.Concat(c.swarm.requests, c.swarm.downloads)
	for _, callback := range c.swarm.callbacks {
		requests = append(requests, callback.vendorRequest)
	}
	slices.SortStableFunc(requests, byStart)
	for _, r := range requests {
		c.requestsAt[r.service] = append(c.requestsAt[r.service], r)
	}

	for _, r := range c.swarm.downloads {
		c.downloadsOf[r.message] = append(c.downloadsOf[r.message], r)
	}
	for name, e := range c.swarm.endpoints {
		c.endpointNames[e.id] = name
	}
}

// destinationOf returns the field "to" of a webhook, and "" for any other request.
func (c *checker) destinationOf(r vendorRequest) string {
	if r.route != routeURL {
		return ""
	}
	return cmp.Or(c.swarm.endpoints[r.endpoint].id, r.url)
}

// possibleSenders returns the copies that were pending when the request was sent. If none was, it
// returns one whose rules the request then breaks.
func (c *checker) possibleSenders(r vendorRequest, copies []*storedMessage) []*storedMessage {
	pending := filter(copies, func(m *storedMessage) bool {
		return !m.AcceptedAt.After(r.start) && !m.endedBefore(c.earliestDeparture(r))
	})
	if len(pending) == 0 && len(copies) > 0 {
		return copies[:1]
	}
	return pending
}

func (c *checker) indexObservations() {
	acknowledge := func(id string, at time.Time) {
		if m := c.byID[id]; m != nil && (m.acknowledgedAt.IsZero() || at.Before(m.acknowledgedAt)) {
			m.acknowledgedAt = at
		}
	}
	for _, s := range c.swarm.submissions {
		c.submissionsOf[s.message] = append(c.submissionsOf[s.message], s)
		acknowledge(s.id, s.end)
	}
	for _, r := range c.swarm.resends {
		acknowledge(r.id, r.end)
	}

	for _, r := range c.swarm.reports {
		if m := c.byID[r.messageID]; m != nil {
			m.reports = append(m.reports, r)
		}
	}
	for _, l := range c.swarm.lookups {
		if m := c.byID[l.ID]; m != nil {
			m.lookups = append(m.lookups, l)
		}
	}
	for _, callback := range c.swarm.callbacks {
		if m := c.byID[callback.Data.ID]; m != nil && callback.isStatus() {
			m.callbacks = append(m.callbacks, callback)
		}
	}

	for _, m := range c.messages {
		if m.parent != nil {
			m.acknowledgedAt = m.parent.acknowledgedAt
		}
		m.submittedAt = c.earliestAcceptance(m)
		m.cancellations = filter(c.swarm.cancellations, func(x cancellation) bool { return c.mayCancel(x, m) })
	}
}

// earliestAcceptance is more exact than AcceptedAt, which is rounded down.
func (c *checker) earliestAcceptance(m *storedMessage) time.Time {
	submissions := c.submissionsOf[m.planned.submittedAs()]
	if len(submissions) == 0 {
		return m.AcceptedAt
	}
	first := slices.MinFunc(submissions, func(a, b submissionAttempt) int { return a.start.Compare(b.start) })
	return latest(m.AcceptedAt, first.start)
}

func (c *checker) mayCancel(x cancellation, m *storedMessage) bool {
	if x.account != m.planned.account.name {
		return false
	}
	if x.id != "" {
		target := c.original(x.id)
		return target != nil && (target == m || target == m.parent)
	}

	cutoff := x.end
	if !x.isAcknowledged {
		cutoff = c.latestEffect(x.period)
	}
	return x.hasReferenceOf(m) && !m.submittedAt.After(cutoff)
}

// hasReferenceOf reports whether x is for the message's reference, or for a whole account.
func (x cancellation) hasReferenceOf(m *storedMessage) bool {
	reference := m.planned.submittedAs().fields.ClientRef
	if m.planned.route == routeEvent && m.isToEndpoint() && m.Event == "" {
		reference = m.ClientRef // a delivery has none of its own, and so its resend may have none
	}
	return x.id == "" && (x.reference == "" || x.reference == reference)
}

type indexedChange struct {
	settingChange
	// isStop means that the journal has acknowledged this change to a suppression list. It then applies
	// on every node from the end of its period, and no failover loses it.
	isStop bool
}

// indexChanges collects the changes that people have made, and those that follow from what the
// stand-ins did.
func (c *checker) indexChanges() {
	add := func(p period, s setting, value string, isCertain bool) {
		p.end = c.latestEffect(p)
		change := settingChange{p, s, value, isCertain && !c.mayBeLost(s, p)}
		c.changesOf[s] = append(c.changesOf[s], indexedChange{settingChange: change})
	}
	addStop := func(p period, s setting, value string, isCertain bool) {
		// Without a quorum, a START or a removal is not recorded, and so an open STOP stays in force.
		mayStayOpen := value != on && c.mayLackQuorum(p) &&
			slices.ContainsFunc(c.swarm.keywords(), func(k reply) bool {
				return k.text == "STOP" && k.entry(s.owner) == s && k.start.Before(p.end) && c.mayBeOpenStop(k)
			})
		mayBeForgotten := value != on && c.mayBeErasedBeforeFailover(s.address, p)
		if isCertain = isCertain && !mayStayOpen && !mayBeForgotten; isCertain {
			c.changesOf[s] = append(c.changesOf[s], indexedChange{settingChange{p, s, value, true}, true})
		}

		// A request that has failed, or that had no quorum, can still be recorded later.
		if !isCertain || p.duration() >= time.Second || c.mayLackQuorum(p) {
			add(p, s, value, false)
		}
	}

	for _, change := range c.swarm.changes {
		s := change.setting
		if s.address == "" {
			add(change.period, s, change.value, change.isCertain)
			continue
		}

		addStop(change.period, s, change.value, change.isCertain)
		if s.name != settingBounce && change.value == on {
			add(change.period, setting{settingBounce, s.owner, s.address}, "", false) // the entry may replace it
		}
	}

	for _, r := range c.swarm.requests {
		untilStored := period{r.start, r.end.Add(propagationDelay)}
		if r.response == responseUnsubscribed {
			account := r.message.account.name
			// The response is ignored if a report about an earlier attempt has settled the message.
			m := c.byID[r.id]
			isCertain := !r.isInterrupted && c.isCalm(untilStored) && m != nil && m.is("failed")
			add(untilStored, setting{settingUnsubscribe, account, r.recipients[0]}, on, isCertain)
			add(untilStored, setting{settingBounce, account, r.recipients[0]}, "", false)
		}
		if r.response == responsePermanent && r.route == routeURL {
			add(untilStored, setting{name: settingEndpointDisabled, owner: c.destinationOf(r)}, on, false)
		}
	}

	for _, report := range c.swarm.reports {
		switch entry, m := c.suppressionAfter(report); {
		case m == nil:
		case report.status == reportUnsubscribed:
			addStop(report.period, entry, on, !c.mayBeErased(m))
		default:
			add(report.period, entry, on, !c.mayBeErased(m) && !c.mayPrecedeRepair(report))
			if outage, hasWaited := c.findOutageOf(report); hasWaited && !c.mayBeErased(m) {
				c.changesOf[entry] = append(c.changesOf[entry], // before any message that has waited with it
					indexedChange{settingChange{period{report.start, outage.end}, entry, on, true}, true})
			}
		}
	}

	for _, account := range c.swarm.plan.accounts {
		for _, k := range c.swarm.keywords() {
			switch entry := k.entry(account.name); {
			case k.text == "START":
				addStop(k.period, entry, "", true)
			case c.mayConcern(k, account):
				addStop(k.period, entry, on, c.hasTexted(account, k))
			}
		}
		for _, e := range c.swarm.erasures {
			for _, name := range suppressionSettings {
				if e.removesOptOuts || name == settingBounce {
					add(e.period, setting{name, account.name, e.address}, "", false)
				}
			}
		}
	}

	// A bounce does not replace an entry with another reason, and an unsubscribe replaces only a bounce.
	for s, changes := range c.changesOf {
		for i, change := range changes {
			if change.value == on && (s.name == settingBounce || s.name == settingUnsubscribe) {
				isKept := func(name settingName) bool {
					return name != s.name && c.mayBe(setting{name, s.owner, s.address}, on, change.period)
				}
				changes[i].isCertain = change.isCertain && !isKept(settingManual) && !isKept(settingUnsubscribe)
			}
		}
	}
}

func (c *checker) mayLackQuorum(p period) bool {
	return slices.ContainsFunc(allNodes, func(n uint16) bool {
		return c.noQuorumPeriodsByNode[n].anyOverlaps(p.start, p.end)
	})
}

// suppressionAfter returns the entry that a report adds, and its email. That is nil for any other report.
func (c *checker) suppressionAfter(report deliveryReport) (setting, *plannedMessage) {
	m := report.message
	if m.route != routeEmail || isFullAddress(m.recipients[0]) {
		return setting{}, nil
	}

	entry := setting{settingComplaint, m.account.name, m.recipients[0]}
	if report.status == reportFailed {
		entry.name = settingBounce
	} else if m.fields.Unsubscribe {
		entry.name = settingBulkEmail
	}
	return entry, m
}

// hasTexted reports whether the store certainly knew that the account had sent to the person who
// replied.
func (c *checker) hasTexted(account *accountPlan, k reply) bool {
	return slices.ContainsFunc(c.messages, func(m *storedMessage) bool {
		return m.planned.account == account && slices.ContainsFunc(m.requests, func(r vendorRequest) bool {
			isToPerson := r.route == k.route() && r.recipients[0] == k.phoneNumber && r.gotResponse(responseAccepted)
			storedAt := r.end.Add(propagationDelay)
			return isToPerson && storedAt.Before(k.start) && c.isCalm(period{r.start, storedAt})
		})
	})
}

// mayConcern reports whether a STOP may apply to an account. It applies to any account while it is
// open, and otherwise only if the account may have texted the person.
func (c *checker) mayConcern(k reply, account *accountPlan) bool {
	return c.mayBeOpenStop(k) || slices.ContainsFunc(c.swarm.submissions, func(s submissionAttempt) bool {
		isToPerson := func(m *plannedMessage) bool {
			isOfChannel := m != nil && ((m.route.isSMS() && !k.isOnWhatsApp) || m.route == k.route())
			return isOfChannel && m.recipients[0] == k.phoneNumber
		}
		m := s.message
		return m.account == account && !s.start.After(k.end) && (isToPerson(m) || isToPerson(m.fallback))
	})
}

// mayBeOpenStop reports whether the node that got a STOP may have been without the store, as it also is
// while it starts, or may recently have seen the database restart or fail over.
func (c *checker) mayBeOpenStop(k reply) bool {
	return !c.isCalm(k.period) || slices.ContainsFunc(slices.Concat(c.outages, c.failovers), func(down period) bool {
		return k.overlaps(period{down.end, c.latestEffect(down).Add(openStopTime)})
	})
}

// values returns every value that a setting may have had during a period.
func (c *checker) values(s setting, p period) (values []string) {
	changes := append([]indexedChange{{settingChange: settingChange{isCertain: true}}}, c.changesOf[s]...)
	for _, change := range changes {
		isReplaced := slices.ContainsFunc(changes, func(later indexedChange) bool {
			return later.isCertain && later.start.After(change.end) && later.end.Before(p.start)
		})
		if !change.start.After(p.end) && !isReplaced && !slices.Contains(values, change.value) {
			values = append(values, change.value)
		}
	}
	return values
}

// mayBe reports whether a setting may have had the value at some time in the period.
func (c *checker) mayBe(s setting, value string, p period) bool {
	return slices.Contains(c.values(s, p), value)
}

// mustBe reports whether a setting had the value throughout the period.
func (c *checker) mustBe(s setting, value string, p period) bool {
	return slices.Equal(c.values(s, p), []string{value})
}

// hasChanged reports whether somebody may have set a setting during the period, to any value.
func (c *checker) hasChanged(s setting, p period) bool {
	return slices.ContainsFunc(c.changesOf[s], func(change indexedChange) bool { return change.overlaps(p) })
}

func (c *checker) isCalm(p period) bool { return !c.faults.anyOverlaps(p.start, p.end) }

// mayHaveCrashed reports whether a crash may have lost the outcome of a request.
func (c *checker) mayHaveCrashed(r vendorRequest) bool {
	return c.crashes.anyOverlaps(r.start, r.end.Add(propagationDelay))
}

// latestEffect returns until when a request may have taken effect. During a fault, a node can get
// or finish a request after its client has given up.
func (c *checker) latestEffect(p period) time.Time {
	end := p.end
	for _, fault := range c.faults {
		if fault.overlaps(p) && fault.end.After(end) {
			end = fault.end
		}
	}
	return end
}

// earliestDeparture returns when a request left its node, or, if a partition may have held it
// back, when that partition began.
func (c *checker) earliestDeparture(r vendorRequest) time.Time {
	wasHeldBack := slices.ContainsFunc(c.healedAt, func(t time.Time) bool { return r.start.Sub(t).Abs() < clockSlack })
	for _, fault := range c.faults {
		if wasHeldBack && fault.overlaps(r.period) {
			return fault.start
		}
	}
	return r.start
}

// viewAt returns the period whose settings a node may have known at a time, if a change takes up to
// delay to reach it. During a fault, a node of a cluster may hear of no change.
func (c *checker) viewAt(t time.Time, delay time.Duration) period {
	view := period{t.Add(-delay), t}
	for _, fault := range slices.Backward(c.faults) {
		if c.isCluster && fault.overlaps(view) {
			view.start = fault.start.Add(-delay)
		}
	}
	return view
}

// viewOfSender is like viewAt, for the node that has sent a request.
func (c *checker) viewOfSender(r vendorRequest, delay time.Duration) period {
	return period{c.viewAt(c.earliestDeparture(r), delay).start, r.start}
}

// lifetime returns the period whose settings may have affected a message.
func (c *checker) lifetime(m *storedMessage, delay time.Duration) period {
	end := m.FailedAt
	if end.IsZero() {
		// A fault can keep it from expiring, until its queue has an owner again.
		end = m.ExpiresAt.Add(maxExpiryDelay)
		if faultEnd := c.latestEffect(period{m.AcceptedAt, end}); faultEnd.After(end) {
			end = faultEnd.Add(failover.QueueTakeover)
		}
	}
	return period{c.viewAt(m.AcceptedAt, delay).start, end.Add(clockSlack)}
}

// mayBeErased reports whether an erasure or the account's deletion may have removed the message.
func (c *checker) mayBeErased(m *plannedMessage) bool {
	submissions := c.submissionsOf[m.submittedAs()]
	return m.account.name == c.swarm.deletion.account ||
		slices.ContainsFunc(c.swarm.erasures, func(e erasureAttempt) bool {
			wasSubmitted := slices.ContainsFunc(submissions, func(s submissionAttempt) bool {
				return !s.start.After(c.latestEffect(e.period))
			})
			return wasSubmitted && slices.Contains(m.recipientsOfPair(), e.address)
		})
}

// dueAt returns the earliest time at which the message may be sent, unless it is a fallback.
func (m *storedMessage) dueAt() time.Time {
	if sendAt := m.planned.submittedAs().fields.SendAt; !m.isResend() && sendAt.After(m.AcceptedAt) {
		return sendAt
	}
	return m.AcceptedAt
}

func (m *storedMessage) isResend() bool {
	return m.ResendOf != "" || (m.parent != nil && m.parent.ResendOf != "")
}

func (m *storedMessage) isEvent() bool { return m.planned.route == routeEvent && m.To == "" }

func (m *storedMessage) isToEndpoint() bool { return strings.HasPrefix(m.To, "ep_") }

func (m *storedMessage) isCritical() bool { return m.Priority == "critical" }

func (m *storedMessage) hasOptedOut() bool {
	return m.Error.Code == "opted_out" || m.Error.Code == "complaint"
}

// endedBefore reports whether Forebay's own timestamps say that a webhook had ended by then.
func (m *storedMessage) endedBefore(t time.Time) bool {
	end := cmp.Or(m.FailedAt, m.DeliveredAt)
	return !end.IsZero() && end.Add(clockSlack).Before(t)
}

// wasAcknowledgedBefore reports whether the sender certainly had the message's ID by then.
func (m *storedMessage) wasAcknowledgedBefore(t time.Time) bool {
	return !m.acknowledgedAt.IsZero() && m.acknowledgedAt.Before(t)
}

// states returns every state in which Forebay has shown the message, with the time by which it had
// reached that state. The final state comes last, with the zero time.
func (m *storedMessage) states() (states []lookup) {
	states = slices.Clone(m.lookups)
	for _, callback := range m.callbacks {
		states = append(states, lookup{period{end: callback.start}, callback.Data.messageView})
	}
	return append(states, lookup{messageView: m.messageView})
}

// hasBeen reports whether Forebay has ever shown the message with one of the statuses.
func (m *storedMessage) hasBeen(statuses ...string) bool {
	return slices.ContainsFunc(m.states(), func(l lookup) bool { return l.is(statuses...) })
}

func (m *storedMessage) reportsOf(statuses ...reportStatus) []deliveryReport {
	return filter(m.reports, func(r deliveryReport) bool { return slices.Contains(statuses, r.status) })
}

func (m *storedMessage) possibleRequests() []vendorRequest {
	return slices.Concat(m.requests, m.sharedRequests)
}

// mayHaveGot reports whether a stand-in may have given the message one of the responses.
func (m *storedMessage) mayHaveGot(responses ...response) bool {
	return slices.ContainsFunc(m.possibleRequests(), func(r vendorRequest) bool {
		return slices.Contains(responses, r.response)
	})
}

// requestsAfter returns the message's requests that certainly left their node after t.
func (c *checker) requestsAfter(m *storedMessage, t time.Time) []vendorRequest {
	return filter(m.requests, func(r vendorRequest) bool { return c.earliestDeparture(r).After(t) })
}

// nodeOf returns the node that has accepted a message.
func nodeOf(id string) uint16 {
	parsed, _ := message.ParseID(id)
	return parsed.Node()
}

func (r vendorRequest) wentOut() bool { return r.response.goesOut() }

func (s submissionAttempt) wasRejected() bool {
	mayBeAccepted := []int{0, http.StatusConflict, http.StatusInternalServerError}
	return s.id == "" && !slices.Contains(mayBeAccepted, s.status)
}

// filter returns the items that satisfy the condition.
func filter[T any](items []T, condition func(T) bool) (kept []T) {
	for _, item := range items {
		if condition(item) {
			kept = append(kept, item)
		}
	}
	return kept
}

func clock(t time.Time) string { return t.UTC().Format("15:04:05.000") }

// describe returns everything that happened to a message and its fallback, in order of time.
func (c *checker) describe(planned *plannedMessage) string {
	var lines []string
	add := func(p period, format string, args ...any) {
		prefix := fmt.Sprintf("%s +%.3fs ", clock(p.start), p.end.Sub(p.start).Seconds())
		lines = append(lines, prefix+fmt.Sprintf(format, args...))
	}
	at := func(t time.Time) period { return period{t, t} }

	planned = planned.submittedAs()
	for _, s := range c.submissionsOf[planned] {
		add(s.period, "submitted: %d %s (changed %v)", s.status, s.id, s.isChanged)
	}
	for _, r := range c.swarm.requests {
		if r.message.submittedAs() == planned {
			add(r.period, "%s reaches %s %s %v: %s (interrupted %v)",
				r.id, r.route, r.url, r.recipients, r.response, r.isInterrupted)
			for _, report := range c.swarm.reports {
				if report.messageID == r.id {
					add(report.period, "%s is reported as %s", r.id, report.status)
				}
			}
		}
	}

	owners := []string{"", planned.account.name, string(planned.account.serviceOf(planned.route))}
	for _, m := range c.messages {
		if m.planned.submittedAs() != planned {
			continue
		}
		owners = append(owners, m.To, string(m.planned.route))
		add(at(m.AcceptedAt), "%s to %s (copy of %q) expires at %s and ends as %s at %s",
			m.ID, m.To, cmp.Or(m.ResendOf, m.Event, m.FallbackOf),
			clock(m.ExpiresAt), m.state(), clock(cmp.Or(m.FailedAt, m.DeliveredAt, m.SentAt)))
		for _, l := range m.lookups {
			add(l.period, "%s is shown as %s", m.ID, l.state())
		}
		for _, callback := range m.callbacks {
			add(callback.period, "%s has a callback at %s (%s): %s",
				m.ID, callback.receiver(), callback.response, callback.Data.state())
		}
		for _, x := range m.cancellations {
			add(x.period, "%s may be canceled by %q: %d (acknowledged %v)",
				m.ID, x.id+x.reference, x.status, x.isAcknowledged)
		}
	}

	for s, changes := range c.changesOf {
		concernsRecipient := s.address == "" || slices.Contains(planned.recipientsOfPair(), s.address)
		for _, change := range changes {
			if concernsRecipient && slices.Contains(owners, s.owner) {
				add(change.period, "%v becomes %q (certain %v)", s, change.value, change.isCertain)
			}
		}
	}
	for _, e := range c.swarm.erasures {
		if slices.Contains(planned.recipientsOfPair(), e.address) {
			add(e.period, "%s is erased (succeeded %v, with opt-outs %v)", e.address, e.succeeded, e.removesOptOuts)
		}
	}
	for _, o := range c.swarm.outages {
		if slices.Contains(owners, string(o.service)) {
			add(o.period, "%s has an outage: %s", o.service, o.failure)
		}
	}
	for _, r := range slices.Concat(c.downloadsOf[planned], c.downloadsOf[planned.fallback]) {
		add(r.period, "the file of %s is downloaded: %s (interrupted %v)", r.text, r.response, r.isInterrupted)
	}
	add(at(c.swarm.healedAt), "everything is healed")
	for _, fault := range c.faults {
		add(fault, "a fault is injected")
	}

	slices.Sort(lines)
	return fmt.Sprintf("%s\n%s", mustMarshal(planned.fields), strings.Join(slices.Compact(lines), "\n"))
}
