package limiter

import (
	"cmp"
	"maps"
	"slices"
)

// Plans returns the limits of an account, as of the command that is being applied, and false if
// there is no such account.
type Plans func(account string) (Limits, bool)

// State is the replicated part: what counts against each account, and what the nodes hold.
// Snapshots have it as JSON. Several goroutines may read it at once, if none changes it.
type State struct {
	Now    int64 `json:"now"`    // cluster time of the last command, ms; never decreases
	Window int64 `json:"window"` // ms; see SetWindow

	Usages   map[string]*usage   `json:"usages"` // by account
	Sessions map[uint16]*session `json:"sessions"`
	Swept    int64               `json:"swept_at"` // cluster time of the last sweep

	here   []uint16 // Here of the request that is being applied
	cloned uint64   // how often Clone was called
}

// session is that of a node's newest process.
type session struct {
	Number uint64 `json:"id"`
	Nonce  uint64 `json:"nonce"`
	Last   Answer `json:"last_response"` // to the newest request, as the node may repeat that
}

func NewState() *State {
	return &State{
		Window:   DefaultWindow.Milliseconds(),
		Usages:   map[string]*usage{},
		Sessions: map[uint16]*session{},
	}
}

// Clone returns a copy for a snapshot, which can be encoded while s changes. All commands wait for
// it, so usages are copied later, each before its next change: see own.
func (s *State) Clone() *State {
	s.cloned++
	c := *s
	c.Usages = maps.Clone(s.Usages)
	c.Sessions = make(map[uint16]*session, len(s.Sessions))
	for node, n := range s.Sessions {
		c.Sessions[node] = new(*n) // its last answer is only replaced as a whole
	}
	return &c
}

// own returns the usage of an account for a change: a copy, if a clone has it.
func (s *State) own(account string, a *usage) *usage {
	if a.cloned != s.cloned {
		a = new(*a)
		a.Spent = slices.Clone(a.Spent)
		a.Holdings = slices.Clone(a.Holdings)
		a.cloned = s.cloned
		s.Usages[account] = a
	}
	return a
}

// SetWindow changes the window, in ms, at least 1. What was spent before counts for the new window.
// If a shorter window is made longer again, what did not count any more is not known any more
// either.
func (s *State) SetWindow(stamp, window int64) {
	s.Now = max(s.Now, stamp)
	if window == s.Window {
		return
	}
	for account, a := range s.Usages {
		if a.Limits.Window == 0 {
			a = s.own(account, a)
			a.advance(s.Now, s.Window, a.Limits)
			a.Level = int64(float64(a.Level) / float64(s.Window) * float64(window))
			a.clamp(s.Now, window, a.Limits)
		}
	}
	s.Window = window
}

// window returns the window of limits, in ms.
func (s *State) window(l Limits) int64 { return cmp.Or(l.Window, s.Window) }

// Apply carries out a request. stamp is the leader's cluster time in ms. short lists the accounts,
// ascending, for which the node was refused something that others hold: they should give back what
// they do not need.
func (s *State) Apply(stamp int64, q *Request, plans Plans) (answer Answer, short []string) {
	s.Now = max(s.Now, stamp)
	s.here = q.Here
	answer, short = s.request(q, plans)
	s.sweep()
	slices.Sort(short)
	return answer, slices.Compact(short)
}

// Answered returns the answer to q, if that is the node's latest request and has been carried out.
func (s *State) Answered(q *Request) (answer Answer, ok bool) {
	n := s.Sessions[q.Node]
	switch {
	case n == nil || n.Number != q.Session:
		return answer, false
	case q.Seq == 0:
		return Answer{Session: n.Number, Seq: n.Nonce}, n.Nonce == q.Nonce
	}
	return n.Last, n.Last.Seq == q.Seq
}

func (s *State) request(q *Request, plans Plans) (answer Answer, short []string) {
	n := s.Sessions[q.Node]
	if n == nil {
		n = &session{}
		s.Sessions[q.Node] = n
	}
	switch {
	case q.Seq == 0:
		s.open(n, q)
		return Answer{Session: n.Number, Seq: n.Nonce}, short
	case q.Session != n.Number || q.Seq < n.Last.Seq:
		return Answer{Session: n.Number}, short
	case q.Seq == n.Last.Seq:
		return n.Last, short
	}
	answer = Answer{Session: q.Session, Seq: q.Seq, Grants: make([]Grant, len(q.Entries))}
	for i := range q.Entries {
		e := &q.Entries[i]
		l, ok := plans.of(e.Account)
		if !ok {
			// The account is deleted: the report counts, and nothing is lent.
			l = Limits{Rate: 1, Burst: 1, Concurrent: 1}
		}
		var lacks bool
		answer.Grants[i], lacks = s.entry(q.Node, e, l, ok)
		if lacks {
			short = append(short, e.Account)
		}
	}
	n.Last = answer
	return answer, short
}

// open begins a node's next session. The process of the last one is dead, and what it held counts
// as spent.
func (s *State) open(n *session, q *Request) {
	if q.Session != n.Number+1 {
		return
	}
	*n = session{Number: q.Session, Nonce: q.Nonce}
	for account, a := range s.Usages {
		a = s.own(account, a)
		// The bucket is filled up to now first. Only from now on does it have room for what is
		// released.
		a.advance(s.Now, s.window(a.Limits), a.Limits)
		a.release(q.Node, s.Now, s.window(a.Limits))
	}
}

// entry counts what a node reports about an account, and lends it what it needs, as far as that is
// there.
func (s *State) entry(node uint16, e *Entry, l Limits, grant bool) (g Grant, lacks bool) {
	a, window := s.usage(e.Account, l), s.window(l)
	a.advance(s.Now, window, l)
	i, found := a.holding(node)
	if !found {
		a.Holdings = slices.Insert(a.Holdings, i, Holding{Node: node})
	}
	h := &a.Holdings[i]
	a.settle(h, e, s.Now, window, l)
	if grant {
		// If the node's lease had run out while tokens were busy, they belong to the new one.
		h.Until = s.Now + LeaseTime.Milliseconds()
		lacks = s.lend(a, h, e, l, &g)
	}
	g.Elsewhere = a.slotsBeside(node)
	// If more requests are in flight than the plan allows, no node admits one until there are
	// fewer.
	g.Slots = min(h.Slots, max(0, l.Concurrent-g.Elsewhere))
	g.Remaining = max(0, l.Rate-a.counted(s.Now, window))
	g.Level = a.Level / window
	g.Reset = a.reset(s.Now, window)
	if l.Window > 0 {
		g.Reached = a.reach(l)
	}
	if h.Tokens == 0 && h.Slots == 0 {
		a.Holdings = slices.Delete(a.Holdings, i, i+1)
	}
	return g, lacks
}

// lend adds to a node's holding: first slots, then the tokens that calls wait for, then a stock, of
// which it leaves the other nodes their share. lacks reports whether something was refused that
// other nodes hold.
func (s *State) lend(a *usage, h *Holding, e *Entry, l Limits, g *Grant) (lacks bool) {
	others, window := a.slotsBeside(h.Node), s.window(l)
	room := max(0, l.Concurrent-others)
	h.Slots = max(min(max(e.Slots, e.InFlight), room), h.Slots)
	lacks = min(h.Slots, room) < e.Slots && others > 0

	a.clamp(s.Now, window, l)
	free := max(0, min(l.Rate-a.counted(s.Now, window), a.Level/window))
	now := min(e.Want, free)
	lacks = lacks || now < e.Want && a.outstanding(s.Now) > h.Tokens
	// A node without a slot cannot use a stock, and another node may need it.
	if l.Shadow || e.InFlight > 0 || min(h.Slots, room) > 0 {
		stock := h.Tokens - min(e.Busy, h.Tokens)
		later := max(0, e.Ahead-stock)
		g.Tokens = now + min(later, (free-now)/int64(max(1, len(s.here))))
	}
	h.Tokens += g.Tokens
	a.Level -= g.Tokens * window
	if g.Tokens < e.Want {
		g.Reason, g.Wait = a.wait(h.Node, s.Now, window, l, s.here)
	}
	return lacks
}

// usage returns that of an account for a change.
func (s *State) usage(account string, l Limits) *usage {
	a := s.Usages[account]
	if a == nil {
		a = &usage{Level: l.Burst * s.window(l), Filled: s.Now, Limits: l}
		s.Usages[account] = a
	}
	return s.own(account, a)
}

const sweepEvery = 10_000 // how much cluster time passes from one sweep to the next, in ms

// sweep drops the accounts of which nothing counts any more.
func (s *State) sweep() {
	if s.Now-s.Swept >= sweepEvery {
		s.Swept = s.Now
		maps.DeleteFunc(s.Usages, func(account string, a *usage) bool {
			return s.own(account, a).idle(s.Now, s.window(a.Limits))
		})
	}
}

// Lapsed lists the accounts, ascending, of which a node's lease has run out after a cluster time,
// with something that the node has not given back. A node that works and reaches its group renews a
// lease or gives it back in time.
func (s *State) Lapsed(node uint16, after int64) (accounts []string) {
	for account, a := range s.Usages {
		i, found := a.holding(node)
		if found && a.Holdings[i].Until > after && !a.Holdings[i].active(s.Now) {
			accounts = append(accounts, account)
		}
	}
	slices.Sort(accounts)
	return accounts
}
