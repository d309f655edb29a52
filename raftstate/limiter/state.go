package limiter

import (
	"cmp"
	"slices"
	"strings"

	"forebay/raftstate/table"
)

// LimitsFunc returns an account's limits at the point where the current Raft command is applied. It
// returns false if the account does not exist.
type LimitsFunc func(account string) (Limits, bool)

// State is the limiter's replicated state machine: the usage of each account and the leases of each
// node. Snapshots encode it as JSON. It is safe for concurrent readers as long as there is no
// writer.
type State struct {
	// Now is the cluster time of the last command, in milliseconds. It never decreases.
	Now          int64 `json:"now"`
	WindowMillis int64 `json:"window"` // length of the rate limit window; see SetRateWindow

	UsageByAccount *table.Map[string, *accountUsage] `json:"usages"`
	Sessions       map[uint16]*nodeSession           `json:"sessions"`

	reachableNodes []uint16 // a copy of ReachableNodes from the Request that is being applied
	cloneCount     uint64   // how many times Clone has been called
}

// nodeSession identifies a node's most recent process, so that the State can recognize retried
// requests and requests from earlier processes.
type nodeSession struct {
	SessionNumber uint64 `json:"id"`
	Nonce         uint64 `json:"nonce"`
	// LastResponse is the response to the node's last request. It is kept in case the node retries
	// that request.
	LastResponse Response `json:"last_response"`
}

// NewState returns an empty State with DefaultRateLimitWindow.
func NewState() *State {
	return &State{
		WindowMillis:   DefaultRateLimitWindow.Milliseconds(),
		UsageByAccount: table.NewMap[string, *accountUsage](),
		Sessions:       map[uint16]*nodeSession{},
	}
}

// ChargeTo charges each account's usage records to ledger. The ledger's limits do not apply to
// these records, because messages depend on them. An account has at most one record for its rate
// limit, and one for each recent quota period.
func (s *State) ChargeTo(ledger *table.Ledger) {
	s.UsageByAccount.ChargeTo(ledger, func(name string, _ *accountUsage) (string, int64) {
		account, _, _ := strings.Cut(name, "/")
		return account, 0
	})
}

// Clone returns a copy of s for a snapshot. The copy can be encoded while s changes. Clone must be
// fast, because no Raft command is applied while it runs. The copy therefore shares its
// accountUsage values with s. Before s modifies a shared value, writableUsage duplicates that
// value.
func (s *State) Clone() *State {
	s.cloneCount++
	c := *s
	c.UsageByAccount = s.UsageByAccount.Clone()
	c.Sessions = make(map[uint16]*nodeSession, len(s.Sessions))
	for node, sess := range s.Sessions {
		// A shallow copy of the session suffices, because LastResponse is never modified in place.
		c.Sessions[node] = new(*sess)
	}
	return &c
}

// writableUsage returns u, or a copy of u if u is shared with a clone of s. The caller may modify
// the result, and must then store it in s.UsageByAccount.
func (s *State) writableUsage(u *accountUsage) *accountUsage {
	if u.copyOnWriteGeneration != s.cloneCount {
		u = u.clone()
		u.copyOnWriteGeneration = s.cloneCount
	}
	return u
}

// SetRateWindow sets the length of the rate limit window to windowMillis, which must be at least 1.
// Tokens that still count toward the old window also count toward the new one. Tokens that have
// already aged out stay uncounted, even if the new window is longer.
func (s *State) SetRateWindow(nowMillis, windowMillis int64) {
	s.Now = max(s.Now, nowMillis)
	if windowMillis == s.WindowMillis {
		return
	}
	for account, u := range s.UsageByAccount.Clone().All() {
		if u.Limits.WindowMillis == 0 {
			u = s.writableUsage(u)
			u.advanceTo(s.Now, s.WindowMillis, u.Limits)
			bucketTokens := float64(u.BucketLevel) / float64(s.WindowMillis)
			u.BucketLevel = int64(bucketTokens * float64(windowMillis))
			u.clampBucket(s.Now, windowMillis, u.Limits)
			s.UsageByAccount.PutUnchecked(account, u)
		}
	}
	s.WindowMillis = windowMillis
}

// windowMillisFor returns the length of the rate limit window in milliseconds. It is the window set
// in l or, if l sets none, the cluster-wide window.
func (s *State) windowMillisFor(l Limits) int64 { return cmp.Or(l.WindowMillis, s.WindowMillis) }

// Apply applies a node's request to lease rate limit tokens and concurrency slots.
// clusterTimeMillis is the current time according to the leader's Clock.
//
// The node may get fewer tokens or slots for an account than it asked for, because other nodes have
// already leased them. accountsToReclaim lists such accounts in sorted order. The other nodes
// should give back their unused tokens and slots for those accounts; see Client.ReturnUnusedLeases.
func (s *State) Apply(
	clusterTimeMillis int64, req *Request, limitsOf LimitsFunc,
) (resp Response, accountsToReclaim []string) {
	s.Now = max(s.Now, clusterTimeMillis)
	s.reachableNodes = req.ReachableNodes
	resp, accountsToReclaim = s.applyRequest(req, limitsOf)
	slices.Sort(accountsToReclaim)
	return s.shortenQuotaWaits(req, resp), slices.Compact(accountsToReclaim)
}

// CachedResponse returns the response that was saved when req was applied. ok is false if req has
// not been applied yet, or if a later request from the same node has been applied since.
func (s *State) CachedResponse(req *Request) (resp Response, ok bool) {
	sess := s.Sessions[req.Node]
	switch {
	case sess == nil || sess.SessionNumber != req.Session:
		return resp, false
	case req.Seq == 0:
		return Response{Session: sess.SessionNumber, Seq: sess.Nonce}, sess.Nonce == req.Nonce
	case sess.LastResponse.Seq != req.Seq:
		return resp, false
	}
	return s.shortenQuotaWaits(req, sess.LastResponse), true
}

func (s *State) applyRequest(
	req *Request, limitsOf LimitsFunc,
) (resp Response, accountsToReclaim []string) {
	sess := s.Sessions[req.Node]
	if sess == nil {
		sess = &nodeSession{}
		s.Sessions[req.Node] = sess
	}

	switch {
	case req.Seq == 0:
		s.openSession(sess, req)
		return Response{Session: sess.SessionNumber, Seq: sess.Nonce}, accountsToReclaim
	case req.Session != sess.SessionNumber || req.Seq < sess.LastResponse.Seq:
		return Response{Session: sess.SessionNumber}, accountsToReclaim
	case req.Seq == sess.LastResponse.Seq:
		return sess.LastResponse, accountsToReclaim
	}

	resp = Response{
		Session: req.Session, Seq: req.Seq, Grants: make([]LeaseGrant, len(req.Reports)),
	}
	for i := range req.Reports {
		report := &req.Reports[i]
		l, ok := limitsOf.limitsForAccountOrQuota(report.Account)
		if !ok {
			// The account was deleted, so use placeholder limits. Because ok is false,
			// applyUsageReport counts the reported usage but grants nothing.
			l = Limits{Rate: 1, Burst: 1, MaxConcurrent: 1}
		}

		var isContended bool
		resp.Grants[i], isContended = s.applyUsageReport(req.Node, report, l, ok)
		if isContended {
			accountsToReclaim = append(accountsToReclaim, report.Account)
		}
	}

	sess.LastResponse = resp
	return resp, accountsToReclaim
}

// openSession starts a node's next session. The process that had the previous session is assumed to
// be dead, and the tokens leased to that process count as spent.
func (s *State) openSession(sess *nodeSession, req *Request) {
	if req.Session != sess.SessionNumber+1 {
		return
	}
	*sess = nodeSession{SessionNumber: req.Session, Nonce: req.Nonce}
	for account, u := range s.UsageByAccount.Clone().All() {
		if _, hasLease := u.findLease(req.Node); !hasLease {
			continue
		}
		u = s.writableUsage(u)
		// Refill the token bucket before releasing the lease. Leased tokens count against the
		// bucket's capacity. If the lease were released first, the bucket would be refilled as if
		// the lease had never existed.
		u.advanceTo(s.Now, s.windowMillisFor(u.Limits), u.Limits)
		u.releaseLease(req.Node, s.Now, s.windowMillisFor(u.Limits))
		s.UsageByAccount.PutUnchecked(account, u)
	}
}

// applyUsageReport counts the usage in a node's report, and grants the requested tokens and slots
// as far as the limits allow.
func (s *State) applyUsageReport(
	node uint16, report *AccountLeaseReport, l Limits, mayGrant bool,
) (g LeaseGrant, isContended bool) {
	u, windowMillis := s.getOrCreateUsage(report.Account, l), s.windowMillisFor(l)
	u.advanceTo(s.Now, windowMillis, l)

	i, hasLease := u.findLease(node)
	if !hasLease {
		u.Leases = slices.Insert(u.Leases, i, Lease{Node: node})
	}
	lease := &u.Leases[i]

	u.applyUsageReport(lease, report, s.Now, windowMillis, l)
	if mayGrant {
		// Renew the lease. Even a lease that had expired keeps the tokens that the node has
		// reserved for messages in progress.
		lease.ExpiresAt = s.Now + LeaseDuration.Milliseconds()
		isContended = s.extendLease(u, lease, report, l, &g)
	}

	g.SlotsOnOtherNodes = u.slotsOnOtherNodes(node)
	// Grant only slots that no other node holds. If more requests are in flight than the plan
	// allows, no node admits a new request until enough of the running requests have finished.
	g.ConcurrencySlots = min(lease.ConcurrencySlots, max(0, l.MaxConcurrent-g.SlotsOnOtherNodes))
	g.RemainingTokens = max(0, l.Rate-u.spentAndLeasedTokens(s.Now, windowMillis))
	g.TokensInBucket = u.BucketLevel / windowMillis
	g.WindowResetMillis = u.millisUntilOldestTokensExpire(s.Now, windowMillis)
	if l.WindowMillis > 0 {
		g.CrossedQuotaPercents = u.markCrossedThresholds(l)
	}

	if lease.Tokens == 0 && lease.ConcurrencySlots == 0 {
		u.Leases = slices.Delete(u.Leases, i, i+1)
	}
	s.UsageByAccount.PutUnchecked(report.Account, u)
	return g, isContended
}

// extendLease grants a node what the node's report asks for, as far as the limits allow. It grants
// concurrency slots first, then tokens for waiting callers, those of low priority last, and then
// tokens to prefetch. For prefetching, the remaining tokens are divided equally among the reachable
// nodes, and the node gets at most its share.
//
// The result "contended" is true if the node got less than it needs because other nodes hold the
// remaining tokens or slots. It is not replicated state.
func (s *State) extendLease(
	u *accountUsage, lease *Lease, report *AccountLeaseReport, l Limits, g *LeaseGrant,
) (contended bool) {
	slotsOnOtherNodes, window := u.slotsOnOtherNodes(lease.Node), s.windowMillisFor(l)
	availableSlots := max(0, l.MaxConcurrent-slotsOnOtherNodes)
	lease.ConcurrencySlots = max(
		min(max(report.WantedSlots, report.InFlight), availableSlots), lease.ConcurrencySlots,
	)
	contended = min(lease.ConcurrencySlots, availableSlots) < report.WantedSlots &&
		slotsOnOtherNodes > 0

	u.clampBucket(s.Now, window, l)
	inWindow, inBucket := l.Rate-u.spentAndLeasedTokens(s.Now, window), u.BucketLevel/window
	freeTokens, room := max(0, min(inWindow, inBucket)), l.headroom()
	immediateTokens := min(report.NeededTokens, freeTokens)
	spareTokens := freeTokens - immediateTokens
	if report.HasLowDemand {
		spareTokens = max(0, min(inWindow-room.rate, inBucket-room.burst)-immediateTokens)
	}
	lowTokens := min(report.NeededLowTokens, spareTokens)

	// A quota frees nothing before its period ends. Once only its headroom is left, the other nodes
	// therefore keep their tokens for urgent messages.
	isLowShort := lowTokens < report.NeededLowTokens && (l.WindowMillis == 0 ||
		u.othersHoldQuotaBelowHeadroom(lease.Node, report, s.Now, s.reachableNodes))
	isShort := immediateTokens < report.NeededTokens || isLowShort
	contended = contended || (isShort && u.unspentLeasedTokens(s.Now) > lease.Tokens)

	// Grant tokens only if the node is able to serve a request for the account. Without a
	// concurrency slot, the tokens would sit unused while another node may need them.
	if l.ShadowMode || report.InFlight > 0 || min(lease.ConcurrencySlots, availableSlots) > 0 {
		unreservedTokens := lease.Tokens - min(report.ReservedTokens, lease.Tokens)
		prefetchTokens := max(0, report.PrefetchTokens-unreservedTokens)
		g.Tokens = immediateTokens + lowTokens +
			min(prefetchTokens, (spareTokens-lowTokens)/int64(max(1, len(s.reachableNodes))))
	}
	lease.Tokens += g.Tokens
	u.BucketLevel -= g.Tokens * window

	if g.Tokens < report.NeededTokens {
		g.Reason, g.RetryAfterMillis = u.retryAfter(
			lease.Node, s.Now, window, l, headroom{}, s.reachableNodes)
	}
	if lowTokens < report.NeededLowTokens {
		g.LowReason, g.LowRetryAfterMillis = u.retryAfter(
			lease.Node, s.Now, window, l, room, s.reachableNodes)
	}
	return contended
}

// getOrCreateUsage returns the account's usage for modification, and creates it if necessary. The
// caller must store the result in s.UsageByAccount.
func (s *State) getOrCreateUsage(account string, l Limits) *accountUsage {
	u := s.UsageByAccount.Get(account)
	if u == nil {
		u = &accountUsage{BucketLevel: l.Burst * s.windowMillisFor(l), RefilledAt: s.Now, Limits: l}
	}
	return s.writableUsage(u)
}

// IdleAccounts lists the accounts whose usage records can be deleted at the given cluster time. It
// visits all accounts, so call it on a clone if s is shared. An account is idle if all of the
// following are true:
//
//   - It has no leases.
//   - Its token bucket is full.
//   - None of the tokens that it spent still count against its rate limit.
func (s *State) IdleAccounts(nowMillis int64) (accounts []string) {
	for account, u := range s.UsageByAccount.All() {
		if u.isIdle(max(s.Now, nowMillis), s.windowMillisFor(u.Limits)) {
			accounts = append(accounts, account)
		}
	}
	return accounts
}

// DeleteIdleAccounts deletes the usage records of those given accounts that are idle at the given
// cluster time; see IdleAccounts.
func (s *State) DeleteIdleAccounts(nowMillis int64, accounts []string) {
	s.Now = max(s.Now, nowMillis)
	for _, account := range accounts {
		u := s.UsageByAccount.Get(account)
		if u != nil && u.isIdle(s.Now, s.windowMillisFor(u.Limits)) {
			s.UsageByAccount.Delete(account)
		}
	}
}

// AccountsWithExpiredLeases lists, in ascending order, the accounts for which the given node let a
// lease expire after expiredAfterMillis (in cluster time). An expired lease indicates a problem: a
// healthy node that can reach the cluster renews or returns every lease in time.
func (s *State) AccountsWithExpiredLeases(
	node uint16, expiredAfterMillis int64,
) (accountIDs []string) {
	for account, u := range s.UsageByAccount.All() {
		i, found := u.findLease(node)
		if found && u.Leases[i].ExpiresAt > expiredAfterMillis && !u.Leases[i].isActive(s.Now) {
			accountIDs = append(accountIDs, account)
		}
	}
	return accountIDs
}
