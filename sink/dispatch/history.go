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
	outageStreak = 5  // consecutive rejected messages that count as an outage
	windowSize   = 20 // number of first attempts over which the rejection ratio is computed

	// A rejection of unknown cause fails a message only if the message has had at least
	// minRejectionsToFail of them, and the other conditions in responseHistory.isPermanent hold.
	minRejectionsToFail = 3
	recoveryGrace       = 5 * time.Minute

	historyTTL = 2 * time.Hour // how long a scopeHistory is kept after its last rejection
	// maxHistoryScopes limits how many destinations and domains are tracked. Accounts are tracked
	// even beyond the limit.
	maxHistoryScopes  = 20_000
	maxReportedScopes = 50 // maximum RejectionSummary entries in the status
	// How long rejections stay in the status after the last one.
	reportTTL = 15 * time.Minute

	// providerHealthyWindow is how long an accepted message counts as proof that the provider
	// works.
	providerHealthyWindow = 10 * time.Second
)

// responseHistory records which of a channel's recent messages the provider has accepted and
// rejected. It never delays a message. It decides three things: whether a rejection is part of
// an outage, whether an unclassified rejection is permanent, and what operators are alerted to.
//
// Each process has its own history, and starts with an empty one. The dispatcher's lock guards it.
type responseHistory struct {
	scopes      map[scope]*scopeHistory // destinations, domains, accounts and the provider
	startedAt   time.Time
	lastSweepAt time.Time

	lastAccepted [2]acceptance // latest accepted messages of two different accounts, newest first
	lastRecovery time.Time     // when a retry was last accepted after an unclassified rejection
}

type acceptance struct {
	account string
	at      time.Time
}

// scopeHistory records the provider's recent responses for one destination, domain or account, or
// for the whole provider. It is created at the first rejection.
type scopeHistory struct {
	lastAccepted time.Time
	lastRejected time.Time
	lastResponse string // the last rejection, for operators
	temporary    bool   // the last rejection was a temporary failure

	// streak counts the messages rejected since lastAccepted, excluding permanent rejections. If
	// they all belong to one account, streakAccount names it; otherwise streakAccount is empty.
	streak        int
	streakStart   time.Time
	streakAccount string

	// window has one bit for each of the last windowSize first attempts, with the newest in the
	// lowest bit. A set bit means that the attempt was rejected.
	window        uint32
	attempts      int       // number of first attempts in the window
	majoritySince time.Time // when rejections became the window's majority; zero if they are not
}

func newResponseHistory() *responseHistory {
	return &responseHistory{scopes: map[scope]*scopeHistory{}, startedAt: time.Now()}
}

// scopesOf yields the recorded responses for r's destination, domain, account and provider,
// skipping those without a recent rejection.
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

// recordAccepted records that the provider accepted a message. priorAttempts are the message's
// earlier attempts.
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
			// An accepted retry cancels one rejection, so that greylisting raises no alert.
			s.window &= s.window - 1
		}
		s.updateMajority(now)
	}
	h.sweep(now)
}

// recordRejected records that the provider rejected a message. priorAttempts are the message's
// earlier attempts.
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

// ensureScope returns the recorded responses for r's destination, domain, account or provider, as
// selected by kind, and creates the record if necessary. It returns nil if kind does not apply to
// r, or if maxHistoryScopes is reached.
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

// inOutage reports whether the provider has been rejecting all messages for r's destination, domain
// or account, or all messages altogether. A run of rejections that involves only one other account
// does not count.
func (h *responseHistory) inOutage(r route) bool {
	for s := range h.scopesOf(r) {
		if s.streak >= outageStreak && cmp.Or(s.streakAccount, r.account) == r.account {
			return true
		}
	}
	return false
}

// isPermanent reports whether a rejection of unknown cause should fail a message. The message must
// have been rejected minRejectionsToFail times, counting priorAttempts, and two conditions must
// show that waiting will not help:
//
//   - Since the previous attempt, the provider has accepted another message from the same account
//     to the same destination, so there is no outage.
//   - No rejected message has succeeded on a retry within recoveryGrace, so the provider is not
//     rejecting at random.
func (h *responseHistory) isPermanent(
	r route, priorAttempts []message.Attempt, now time.Time,
) bool {
	if countUnclassified(priorAttempts)+1 < minRejectionsToFail ||
		now.Sub(h.lastRecovery) < recoveryGrace {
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

// acceptedFromOtherAccount reports whether the provider has accepted a message from any other
// account within the given duration before now.
func (h *responseHistory) acceptedFromOtherAccount(
	account string, within time.Duration, now time.Time,
) bool {
	last := h.lastAccepted[0]
	if last.account == account {
		last = h.lastAccepted[1]
	}
	return now.Sub(last.at) <= within
}

// resetDestination forgets the responses recorded for r's account and destination.
func (h *responseHistory) resetDestination(r route) {
	delete(h.scopes, scope{destinationScope, r.account, r.destination})
}

// sweep drops the entries of h.scopes that have had no rejection for historyTTL. It runs at most
// once a minute.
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

// RejectionSummary describes a set of messages for which a provider rejects most first attempts.
// Webhook endpoints are not included.
type RejectionSummary struct {
	// Scope is "account" if the provider rejects most first attempts of one account. It is "domain"
	// or "provider" if the provider has rejected at least the last five messages to a recipient
	// domain, or the last five of all messages.
	Scope string `json:"scope"`
	Name  string `json:"name"` // of the account, the domain or the provider
	// Rejected counts the rejections among the most recent first attempts, except those whose retry
	// was later accepted. Attempts is the number of first attempts considered.
	Rejected  int       `json:"rejected"`
	Attempts  int       `json:"attempts"`
	Since     time.Time `json:"since"`
	Response  string    `json:"response"`           // the last rejection, without its recipient
	Temporary bool      `json:"temporary,omitzero"` // the last rejection was a temporary failure
}

// rejectionSummaries lists the accounts and domains, and the provider itself, if they have many
// rejections. The provider comes first, then accounts, then domains, each with the longest-running
// problem first. At most maxReportedScopes entries are returned.
func (h *responseHistory) rejectionSummaries(
	provider string, now time.Time,
) (summaries []RejectionSummary) {
	for key, s := range h.scopes {
		if now.Sub(s.lastRejected) > reportTTL {
			continue
		}
		summary := RejectionSummary{
			Scope: key.kind.String(), Rejected: s.rejectedCount(), Attempts: s.attempts,
			Response: s.lastResponse, Temporary: s.temporary,
		}
		// An outage seen by only one account is attributed to that account, unless no other
		// account's messages have been accepted recently.
		shared := s.streakAccount == "" ||
			!h.acceptedFromOtherAccount(s.streakAccount, historyTTL, now)
		switch outage := s.streak >= outageStreak && shared; {
		case key.kind == accountScope && !s.majoritySince.IsZero():
			summary.Name = message.AccountID(key.account).Name().String()
			summary.Since = s.majoritySince.UTC()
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
