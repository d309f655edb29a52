package dispatch

import (
	"cmp"
	"iter"
	"math/bits"
	"slices"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

const (
	outageStreak = 5  // messages rejected in a row, with none accepted, that count as an outage
	windowSize   = 20 // first attempts from which the share of rejections is computed

	// An unclassified rejection fails a message when it is at least the message's third, and
	// neither of the exceptions in responseHistory.isPermanent applies.
	minRejectionsToFail = 3
	recoveryGrace       = 5 * time.Minute

	historyTTL        = 2 * time.Hour    // a scope is dropped this long after its last rejection
	maxHistoryScopes  = 20_000           // destinations and domains; accounts are always recorded
	maxReportedScopes = 50               // scopes in the status
	reportTTL         = 15 * time.Minute // a scope is reported this long after its last rejection

	// providerHealthyWindow is how long an accepted message shows that the provider works.
	providerHealthyWindow = 10 * time.Second
)

// responseHistory records which of a channel's recent messages the provider has accepted and
// rejected. It never delays a message. It answers three questions: whether a rejection is part of
// an outage, whether an unclassified rejection is permanent, and what operators are alerted to.
//
// Each process has its own history, and starts with an empty one. The dispatcher's lock guards it.
type responseHistory struct {
	scopes      map[scope]*scopeHistory // destinations, domains, accounts and the provider
	startedAt   time.Time
	lastSweepAt time.Time

	lastAccepted [2]acceptance // of two different accounts, the latest first
	lastRecovery time.Time     // when a retry was last accepted after an unclassified rejection
}

type acceptance struct {
	account string
	at      time.Time
}

// scopeHistory is the history of one scope since its first rejection.
type scopeHistory struct {
	lastAccepted time.Time
	lastRejected time.Time
	lastResponse string // the last rejection, for operators
	temporary    bool   // the last rejection asked for a later attempt

	// streak counts the messages that were rejected since lastAccepted, without permanent
	// rejections. All of them are from streakAccount, unless that is empty.
	streak        int
	streakStart   time.Time
	streakAccount string

	// window has a bit for each of the last windowSize first attempts, the newest lowest. The bit
	// of a rejected attempt is set.
	window        uint32
	attempts      int       // in the window
	majoritySince time.Time // since when most of the window is rejected; zero if it is not
}

func newResponseHistory() *responseHistory {
	return &responseHistory{scopes: map[scope]*scopeHistory{}, startedAt: time.Now()}
}

// scopesOf yields the scopes of a route that have a history.
func (h *responseHistory) scopesOf(r route) iter.Seq[*scopeHistory] {
	return func(yield func(*scopeHistory) bool) {
		if len(h.scopes) == 0 {
			return
		}
		for kind := range numScopeKinds {
			s, ok := r.scopeOf(kind, "")
			if history := h.scopes[s]; ok && history != nil && !yield(history) {
				return
			}
		}
	}
}

// recordAccepted records that the provider has accepted a message after these earlier attempts.
func (h *responseHistory) recordAccepted(r route, priorAttempts []message.Attempt, now time.Time) {
	if h.lastAccepted[0].account != r.account {
		h.lastAccepted[1] = h.lastAccepted[0]
	}
	h.lastAccepted[0] = acceptance{r.account, now}
	if countUnclassified(priorAttempts) > 0 {
		h.lastRecovery = now
	}
	for s := range h.scopesOf(r) {
		s.lastAccepted, s.streak = now, 0
		if len(priorAttempts) == 0 {
			s.addFirstAttempt(false)
		} else {
			// An accepted retry takes back a rejection, so that greylisting raises no alert.
			s.window &= s.window - 1
		}
		s.updateMajority(now)
	}
	h.sweep(now)
}

// recordRejected records that the provider has rejected a message after these earlier attempts.
func (h *responseHistory) recordRejected(
	r route, priorAttempts []message.Attempt, err *sink.DeliveryError, now time.Time,
) {
	h.sweep(now)
	// A message is counted once, so that a few bad messages do not look like an outage.
	isNew := len(priorAttempts) == 0 || priorAttempts[len(priorAttempts)-1].At.Before(h.startedAt)
	for kind := range numScopeKinds {
		s := h.ensureScope(r, kind)
		if s == nil {
			continue
		}
		s.lastRejected, s.temporary = now, err.Outcome == sink.OutcomeTemporaryFailure
		s.lastResponse = err.ChannelCode
		if err.Cause != nil {
			s.lastResponse = err.Cause.Error()
		}
		if isNew {
			s.addFirstAttempt(true)
			s.updateMajority(now)
		}
		if isNew && err.Outcome != sink.OutcomePermanentFailure {
			s.extendStreak(r.account, now)
		}
	}
}

// ensureScope returns the history of a route's scope, and creates it if necessary. It returns nil
// if the route has no such scope, or there are too many.
func (h *responseHistory) ensureScope(r route, kind scopeKind) *scopeHistory {
	key, ok := r.scopeOf(kind, "")
	if !ok {
		return nil
	}
	s := h.scopes[key]
	if s == nil && (len(h.scopes) < maxHistoryScopes || kind >= accountScope) {
		s = &scopeHistory{}
		h.scopes[key.clone()] = s
	}
	return s
}

func (s *scopeHistory) extendStreak(account string, now time.Time) {
	if s.streak == 0 {
		s.streakStart, s.streakAccount = now, account
	} else if s.streakAccount != account {
		s.streakAccount = ""
	}
	s.streak++
}

func (s *scopeHistory) addFirstAttempt(rejected bool) {
	s.window = s.window << 1 & (1<<windowSize - 1)
	if rejected {
		s.window |= 1
	}
	s.attempts = min(s.attempts+1, windowSize)
}

func (s *scopeHistory) rejectedCount() int { return bits.OnesCount32(s.window) }

func (s *scopeHistory) updateMajority(now time.Time) {
	switch {
	case s.rejectedCount() < outageStreak || 2*s.rejectedCount() <= s.attempts:
		s.majoritySince = time.Time{}
	case s.majoritySince.IsZero():
		s.majoritySince = now
	}
}

// inOutage reports whether the provider has been rejecting all messages in a scope of the route.
func (h *responseHistory) inOutage(r route) bool {
	for s := range h.scopesOf(r) {
		if s.streak >= outageStreak && cmp.Or(s.streakAccount, r.account) == r.account {
			return true
		}
	}
	return false
}

// isPermanent reports whether an unclassified rejection fails a message that had these earlier
// attempts. The message must have been rejected minRejectionsToFail times, and two things must show that
// waiting will not help. The provider has accepted another message on the same route since the
// previous attempt, so there is no outage. And no rejected message has lately succeeded on a retry,
// so the provider does not reject at random.
func (h *responseHistory) isPermanent(r route, priorAttempts []message.Attempt, now time.Time) bool {
	if countUnclassified(priorAttempts)+1 < minRejectionsToFail || now.Sub(h.lastRecovery) < recoveryGrace {
		return false
	}
	previous := priorAttempts[len(priorAttempts)-1]
	s := h.scopes[scope{destinationScope, r.account, r.destination}]
	return s != nil && s.lastAccepted.After(previous.At.Add(previous.Duration))
}

func countUnclassified(attempts []message.Attempt) (n int) {
	for _, a := range attempts {
		if a.Outcome == sink.OutcomeUnclassifiedFailure.String() {
			n++
		}
	}
	return n
}

// acceptedFromOtherAccount reports whether the provider has accepted a message of any other account within
// the given time.
func (h *responseHistory) acceptedFromOtherAccount(account string, within time.Duration, now time.Time) bool {
	last := h.lastAccepted[0]
	if last.account == account {
		last = h.lastAccepted[1]
	}
	return now.Sub(last.at) <= within
}

// resetDestination forgets the history of a destination.
func (h *responseHistory) resetDestination(r route) {
	delete(h.scopes, scope{destinationScope, r.account, r.destination})
}

// sweep drops the scopes without recent rejections, at most once a minute.
func (h *responseHistory) sweep(now time.Time) {
	if len(h.scopes) == 0 || now.Sub(h.lastSweepAt) < time.Minute {
		return
	}
	h.lastSweepAt = now
	for key, s := range h.scopes {
		if now.Sub(s.lastRejected) > historyTTL {
			delete(h.scopes, key)
		}
	}
}

// RejectionSummary describes a set of messages of which a provider rejects most first attempts. Webhook
// endpoints are not included.
type RejectionSummary struct {
	// Scope is "account" if the provider rejects most first attempts of one account. It is "domain"
	// or "provider" if the provider has rejected at least the last five messages to a recipient
	// domain, or the last five of all messages.
	Scope string `json:"scope"`
	Name  string `json:"name"` // of the account, the domain or the provider
	// Rejected of the last Attempts first attempts were rejected, and not accepted on a retry.
	Rejected  int       `json:"rejected"`
	Attempts  int       `json:"attempts"`
	Since     time.Time `json:"since"`
	Response  string    `json:"response"`           // the last rejection, without its recipient
	Temporary bool      `json:"temporary,omitzero"` // that rejection asked for a later attempt
}

// rejectionSummaries returns at most maxReportedScopes scopes with many rejections, the widest and oldest first.
func (h *responseHistory) rejectionSummaries(provider string, now time.Time) (summaries []RejectionSummary) {
	for key, s := range h.scopes {
		if now.Sub(s.lastRejected) > reportTTL {
			continue
		}
		summary := RejectionSummary{
			Scope: key.kind.String(), Rejected: s.rejectedCount(), Attempts: s.attempts,
			Response: s.lastResponse, Temporary: s.temporary,
		}
		// An outage that only one account has met is that account's, unless no other one sends.
		shared := s.streakAccount == "" || !h.acceptedFromOtherAccount(s.streakAccount, historyTTL, now)
		switch outage := s.streak >= outageStreak && shared; {
		case key.kind == accountScope && !s.majoritySince.IsZero():
			summary.Name, summary.Since = message.AccountID(key.account).Name().String(), s.majoritySince.UTC()
		case key.kind == domainScope && outage:
			summary.Name, summary.Since = key.name, s.streakStart.UTC()
		case key.kind == providerScope && outage:
			summary.Name, summary.Since = provider, s.streakStart.UTC()
		default:
			continue
		}
		summaries = append(summaries, summary)
	}
	order := []string{providerScope.String(), accountScope.String(), domainScope.String()}
	slices.SortFunc(summaries, func(a, b RejectionSummary) int {
		byScope := cmp.Compare(slices.Index(order, a.Scope), slices.Index(order, b.Scope))
		return cmp.Or(byScope, a.Since.Compare(b.Since), cmp.Compare(a.Name, b.Name))
	})
	return summaries[:min(len(summaries), maxReportedScopes)]
}
