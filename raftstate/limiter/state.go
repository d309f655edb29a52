package limiter

import (
	"cmp"
	"maps"
	"slices"
)

// LimitsFunc returns the limits of an account, as of the command that is being applied, and false if
// there is no such account.
type LimitsFunc func(account string) (Limits, bool)

// State is the replicated part: what counts against each account, and what the nodes hold.
// Snapshots have it as JSON. Several goroutines may read it at once, if none changes it.
type State struct {
	Now          int64 `json:"now"`    // cluster time of the last command, ms; never decreases
	WindowMillis int64 `json:"window"` // ms; see SetWindow

	Usages    map[string]*accountUsage `json:"usages"` // by account
	Sessions  map[uint16]*session      `json:"sessions"`
	LastSweep int64                    `json:"swept_at"` // cluster time of the last sweep

	reachableNodes  []uint16 // Here of the request that is being applied
	cloneGeneration uint64   // how often Clone was called
}

// session is that of a node's newest process.
type session struct {
	Number       uint64   `json:"id"`
	Nonce        uint64   `json:"nonce"`
	LastResponse Response `json:"last_response"` // to the newest request, as the node may repeat that
}

func NewState() *State {
	return &State{
		WindowMillis: DefaultWindow.Milliseconds(),
		Usages:       map[string]*accountUsage{},
		Sessions:     map[uint16]*session{},
	}
}

// Clone returns a copy for a snapshot, which can be encoded while s changes. All commands wait for
// it, so usages are copied later, each before its next change: see own.
func (s *State) Clone() *State {
	s.cloneGeneration++
	c := *s
	c.Usages = maps.Clone(s.Usages)
	c.Sessions = make(map[uint16]*session, len(s.Sessions))
	for node, sess := range s.Sessions {
		c.Sessions[node] = new(*sess) // its last answer is only replaced as a whole
	}
	return &c
}

// copyOnWrite returns the usage of an account for a change: a copy, if a clone has it.
func (s *State) copyOnWrite(account string, u *accountUsage) *accountUsage {
	if u.cloneGeneration != s.cloneGeneration {
		u = new(*u)
		u.Spent = slices.Clone(u.Spent)
		u.Leases = slices.Clone(u.Leases)
		u.cloneGeneration = s.cloneGeneration
		s.Usages[account] = u
	}
	return u
}

// SetWindow changes the window, in ms, at least 1. What was spent before counts for the new window.
// If a shorter window is made longer again, what did not count any more is not known any more
// either.
func (s *State) SetWindow(stamp, window int64) {
	s.Now = max(s.Now, stamp)
	if window == s.WindowMillis {
		return
	}
	for account, u := range s.Usages {
		if u.Limits.WindowMillis == 0 {
			u = s.copyOnWrite(account, u)
			u.advance(s.Now, s.WindowMillis, u.Limits)
			u.BucketLevel = int64(float64(u.BucketLevel) / float64(s.WindowMillis) * float64(window))
			u.clampBucket(s.Now, window, u.Limits)
		}
	}
	s.WindowMillis = window
}

// windowFor returns the window of limits, in ms.
func (s *State) windowFor(l Limits) int64 { return cmp.Or(l.WindowMillis, s.WindowMillis) }

// Apply carries out a request. stamp is the leader's cluster time in ms. short lists the accounts,
// ascending, for which the node was refused something that others hold: they should give back what
// they do not need.
func (s *State) Apply(stamp int64, req *Request, limitsOf LimitsFunc) (resp Response, reclaim []string) {
	s.Now = max(s.Now, stamp)
	s.reachableNodes = req.ReachableNodes
	resp, reclaim = s.applyRequest(req, limitsOf)
	s.sweepIdle()
	slices.Sort(reclaim)
	return resp, slices.Compact(reclaim)
}

// CachedResponse returns the answer to q, if that is the node's latest request and has been carried out.
func (s *State) CachedResponse(req *Request) (resp Response, ok bool) {
	sess := s.Sessions[req.Node]
	switch {
	case sess == nil || sess.Number != req.Session:
		return resp, false
	case req.Seq == 0:
		return Response{Session: sess.Number, Seq: sess.Nonce}, sess.Nonce == req.Nonce
	}
	return sess.LastResponse, sess.LastResponse.Seq == req.Seq
}

func (s *State) applyRequest(req *Request, limitsOf LimitsFunc) (resp Response, reclaim []string) {
	sess := s.Sessions[req.Node]
	if sess == nil {
		sess = &session{}
		s.Sessions[req.Node] = sess
	}
	switch {
	case req.Seq == 0:
		s.openSession(sess, req)
		return Response{Session: sess.Number, Seq: sess.Nonce}, reclaim
	case req.Session != sess.Number || req.Seq < sess.LastResponse.Seq:
		return Response{Session: sess.Number}, reclaim
	case req.Seq == sess.LastResponse.Seq:
		return sess.LastResponse, reclaim
	}
	resp = Response{Session: req.Session, Seq: req.Seq, Grants: make([]Grant, len(req.Reports))}
	for i := range req.Reports {
		report := &req.Reports[i]
		l, ok := limitsOf.resolve(report.Account)
		if !ok {
			// The account is deleted: the report counts, and nothing is lent.
			l = Limits{Rate: 1, Burst: 1, Concurrent: 1}
		}
		var contended bool
		resp.Grants[i], contended = s.applyReport(req.Node, report, l, ok)
		if contended {
			reclaim = append(reclaim, report.Account)
		}
	}
	sess.LastResponse = resp
	return resp, reclaim
}

// openSession begins a node's next session. The process of the last one is dead, and what it held counts
// as spent.
func (s *State) openSession(sess *session, req *Request) {
	if req.Session != sess.Number+1 {
		return
	}
	*sess = session{Number: req.Session, Nonce: req.Nonce}
	for account, u := range s.Usages {
		u = s.copyOnWrite(account, u)
		// The bucket is filled up to now first. Only from now on does it have room for what is
		// released.
		u.advance(s.Now, s.windowFor(u.Limits), u.Limits)
		u.releaseLease(req.Node, s.Now, s.windowFor(u.Limits))
	}
}

// applyReport counts what a node reports about an account, and lends it what it needs, as far as that is
// there.
func (s *State) applyReport(node uint16, report *Report, l Limits, mayGrant bool) (g Grant, contended bool) {
	u, window := s.usageForUpdate(report.Account, l), s.windowFor(l)
	u.advance(s.Now, window, l)
	i, found := u.findLease(node)
	if !found {
		u.Leases = slices.Insert(u.Leases, i, Lease{Node: node})
	}
	lease := &u.Leases[i]
	u.settleReport(lease, report, s.Now, window, l)
	if mayGrant {
		// If the node's lease had run out while tokens were busy, they belong to the new one.
		lease.ExpiresAt = s.Now + LeaseDuration.Milliseconds()
		contended = s.extendLease(u, lease, report, l, &g)
	}
	g.SlotsOnOtherNodes = u.slotsOnOtherNodes(node)
	// If more requests are in flight than the plan allows, no node admits one until there are
	// fewer.
	g.Slots = min(lease.Slots, max(0, l.Concurrent-g.SlotsOnOtherNodes))
	g.Remaining = max(0, l.Rate-u.countedTokens(s.Now, window))
	g.BucketLevel = u.BucketLevel / window
	g.ResetMillis = u.resetAfter(s.Now, window)
	if l.WindowMillis > 0 {
		g.CrossedThresholds = u.crossThresholds(l)
	}
	if lease.Tokens == 0 && lease.Slots == 0 {
		u.Leases = slices.Delete(u.Leases, i, i+1)
	}
	return g, contended
}

// extendLease adds to a node's holding: first slots, then the tokens that calls wait for, then a stock, of
// which it leaves the other nodes their share. lacks reports whether something was refused that
// other nodes hold.
func (s *State) extendLease(u *accountUsage, lease *Lease, report *Report, l Limits, g *Grant) (contended bool) {
	otherSlots, window := u.slotsOnOtherNodes(lease.Node), s.windowFor(l)
	availableSlots := max(0, l.Concurrent-otherSlots)
	lease.Slots = max(min(max(report.WantedSlots, report.InFlight), availableSlots), lease.Slots)
	contended = min(lease.Slots, availableSlots) < report.WantedSlots && otherSlots > 0

	u.clampBucket(s.Now, window, l)
	free := max(0, min(l.Rate-u.countedTokens(s.Now, window), u.BucketLevel/window))
	immediate := min(report.Needed, free)
	contended = contended || immediate < report.Needed && u.outstandingTokens(s.Now) > lease.Tokens
	// A node without a slot cannot use a stock, and another node may need it.
	if l.Shadow || report.InFlight > 0 || min(lease.Slots, availableSlots) > 0 {
		unreserved := lease.Tokens - min(report.Reserved, lease.Tokens)
		prefetch := max(0, report.Prefetch-unreserved)
		g.Tokens = immediate + min(prefetch, (free-immediate)/int64(max(1, len(s.reachableNodes))))
	}
	lease.Tokens += g.Tokens
	u.BucketLevel -= g.Tokens * window
	if g.Tokens < report.Needed {
		g.Reason, g.RetryAfterMillis = u.retryAfter(lease.Node, s.Now, window, l, s.reachableNodes)
	}
	return contended
}

// usageForUpdate returns that of an account for a change.
func (s *State) usageForUpdate(account string, l Limits) *accountUsage {
	u := s.Usages[account]
	if u == nil {
		u = &accountUsage{BucketLevel: l.Burst * s.windowFor(l), RefilledAt: s.Now, Limits: l}
		s.Usages[account] = u
	}
	return s.copyOnWrite(account, u)
}

const sweepIntervalMillis = 10_000 // how much cluster time passes from one sweep to the next, in ms

// sweepIdle drops the accounts of which nothing counts any more.
func (s *State) sweepIdle() {
	if s.Now-s.LastSweep >= sweepIntervalMillis {
		s.LastSweep = s.Now
		maps.DeleteFunc(s.Usages, func(account string, u *accountUsage) bool {
			return s.copyOnWrite(account, u).isIdle(s.Now, s.windowFor(u.Limits))
		})
	}
}

// ExpiredLeases lists the accounts, ascending, of which a node's lease has run out after a cluster time,
// with something that the node has not given back. A node that works and reaches its group renews a
// lease or gives it back in time.
func (s *State) ExpiredLeases(node uint16, after int64) (accounts []string) {
	for account, u := range s.Usages {
		i, found := u.findLease(node)
		if found && u.Leases[i].ExpiresAt > after && !u.Leases[i].isActive(s.Now) {
			accounts = append(accounts, account)
		}
	}
	slices.Sort(accounts)
	return accounts
}
