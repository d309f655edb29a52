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
	finalRejection = 3
	recoveryGrace  = 5 * time.Minute

	historyLifetime  = 2 * time.Hour    // a scope is dropped this long after its last rejection
	maxHistoryScopes = 20_000           // destinations and domains; accounts are always recorded
	maxReported      = 50               // scopes in the status
	reportLifetime   = 15 * time.Minute // a scope is reported this long after its last rejection

	// workingPeriod is how long an accepted message shows that the provider works.
	workingPeriod = 10 * time.Second
)

// responseHistory records which of a channel's recent messages the provider has accepted and
// rejected. It never delays a message. It answers three questions: whether a rejection is part of
// an outage, whether an unclassified rejection is permanent, and what operators are alerted to.
//
// Each process has its own history, and starts with an empty one. The dispatcher's lock guards it.
type responseHistory struct {
	scopes  map[scope]*scopeHistory // destinations, domains, accounts and the provider
	started time.Time
	swept   time.Time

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
	response     string // the last rejection, for operators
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
	return &responseHistory{scopes: map[scope]*scopeHistory{}, started: time.Now()}
}

// of yields the scopes of a route that have a history.
func (h *responseHistory) of(r route) iter.Seq[*scopeHistory] {
	return func(yield func(*scopeHistory) bool) {
		if len(h.scopes) == 0 {
			return
		}
		for kind := range scopeKinds {
			s, ok := r.scope(kind, "")
			if known := h.scopes[s]; ok && known != nil && !yield(known) {
				return
			}
		}
	}
}

// recordAccepted records that the provider has accepted a message after these earlier attempts.
func (h *responseHistory) recordAccepted(r route, earlier []message.Attempt, now time.Time) {
	if h.lastAccepted[0].account != r.account {
		h.lastAccepted[1] = h.lastAccepted[0]
	}
	h.lastAccepted[0] = acceptance{r.account, now}
	if countUnclassified(earlier) > 0 {
		h.lastRecovery = now
	}
	for s := range h.of(r) {
		s.lastAccepted, s.streak = now, 0
		if len(earlier) == 0 {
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
	r route, earlier []message.Attempt, f *sink.DeliveryError, now time.Time,
) {
	h.sweep(now)
	// A message is counted once, so that a few bad messages do not look like an outage.
	isNew := len(earlier) == 0 || earlier[len(earlier)-1].At.Before(h.started)
	for kind := range scopeKinds {
		s := h.ensureScope(r, kind)
		if s == nil {
			continue
		}
		s.lastRejected, s.temporary = now, f.Outcome == sink.OutcomeRetryLater
		s.response = f.ChannelCode
		if f.Cause != nil {
			s.response = f.Cause.Error()
		}
		if isNew {
			s.addFirstAttempt(true)
			s.updateMajority(now)
		}
		if isNew && f.Outcome != sink.OutcomeRejected {
			s.extendStreak(r.account, now)
		}
	}
}

// ensureScope returns the history of a route's scope, and creates it if necessary. It returns nil
// if the route has no such scope, or there are too many.
func (h *responseHistory) ensureScope(r route, kind scopeKind) *scopeHistory {
	key, ok := r.scope(kind, "")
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

func (s *scopeHistory) rejected() int { return bits.OnesCount32(s.window) }

func (s *scopeHistory) updateMajority(now time.Time) {
	switch {
	case s.rejected() < outageStreak || 2*s.rejected() <= s.attempts:
		s.majoritySince = time.Time{}
	case s.majoritySince.IsZero():
		s.majoritySince = now
	}
}

// inOutage reports whether the provider has been rejecting all messages in a scope of the route.
func (h *responseHistory) inOutage(r route) bool {
	for s := range h.of(r) {
		if s.streak >= outageStreak && cmp.Or(s.streakAccount, r.account) == r.account {
			return true
		}
	}
	return false
}

// isPermanent reports whether an unclassified rejection fails a message that had these earlier
// attempts. The message must have been rejected finalRejection times, and two things must show that
// waiting will not help. The provider has accepted another message on the same route since the
// previous attempt, so there is no outage. And no rejected message has lately succeeded on a retry,
// so the provider does not reject at random.
func (h *responseHistory) isPermanent(r route, earlier []message.Attempt, now time.Time) bool {
	if countUnclassified(earlier)+1 < finalRejection || now.Sub(h.lastRecovery) < recoveryGrace {
		return false
	}
	previous := earlier[len(earlier)-1]
	s := h.scopes[scope{destinationScope, r.account, r.destination}]
	return s != nil && s.lastAccepted.After(previous.At.Add(previous.Duration))
}

func countUnclassified(attempts []message.Attempt) (n int) {
	for _, a := range attempts {
		if a.Outcome == sink.OutcomeUnclassified.String() {
			n++
		}
	}
	return n
}

// acceptedOthers reports whether the provider has accepted a message of any other account within
// the given time.
func (h *responseHistory) acceptedOthers(account string, within time.Duration, now time.Time) bool {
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
	if len(h.scopes) == 0 || now.Sub(h.swept) < time.Minute {
		return
	}
	h.swept = now
	for key, s := range h.scopes {
		if now.Sub(s.lastRejected) > historyLifetime {
			delete(h.scopes, key)
		}
	}
}

// Rejections describes a set of messages of which a provider rejects most first attempts. Webhook
// endpoints are not included.
type Rejections struct {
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

// report returns at most maxReported scopes with many rejections, the widest and oldest first.
func (h *responseHistory) report(provider string, now time.Time) (all []Rejections) {
	for key, s := range h.scopes {
		if now.Sub(s.lastRejected) > reportLifetime {
			continue
		}
		x := Rejections{
			Scope: key.kind.String(), Rejected: s.rejected(), Attempts: s.attempts,
			Response: s.response, Temporary: s.temporary,
		}
		// An outage that only one account has met is that account's, unless no other one sends.
		shared := s.streakAccount == "" || !h.acceptedOthers(s.streakAccount, historyLifetime, now)
		switch outage := s.streak >= outageStreak && shared; {
		case key.kind == accountScope && !s.majoritySince.IsZero():
			x.Name, x.Since = message.AccountID(key.account).Name().String(), s.majoritySince.UTC()
		case key.kind == domainScope && outage:
			x.Name, x.Since = key.name, s.streakStart.UTC()
		case key.kind == providerScope && outage:
			x.Name, x.Since = provider, s.streakStart.UTC()
		default:
			continue
		}
		all = append(all, x)
	}
	order := []string{providerScope.String(), accountScope.String(), domainScope.String()}
	slices.SortFunc(all, func(a, b Rejections) int {
		byScope := cmp.Compare(slices.Index(order, a.Scope), slices.Index(order, b.Scope))
		return cmp.Or(byScope, a.Since.Compare(b.Since), cmp.Compare(a.Name, b.Name))
	})
	return all[:min(len(all), maxReported)]
}
