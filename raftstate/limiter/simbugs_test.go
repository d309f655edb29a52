package limiter

import "time"

// bug is a planted mistake that the checker must find.
type bug string

const (
	noBug           bug = ""
	bugClockAhead   bug = "a new leader's clock runs ahead"
	bugNoDeadline   bug = "nodes spend past their deadline"
	bugAnswerTwice  bug = "an answer is taken in twice"
	bugUnderreport  bug = "what was spent is reported as given back"
	bugForgetCrash  bug = "what a crashed node held is forgotten"
	bugShortWindow  bug = "the window is too short"
	bugSlotTooMany  bug = "a slot more than granted"
	bugBurstAtGrant bug = "the bucket fills while its tokens are out"
	bugLateRequest  bug = "a late copy of an older request is carried out"
	bugOwnClock     bug = "a leader stamps by its own clock"
	bugLowered      bug = "a lowered limit leaves what is held"
	bugWholePlan    bug = "a node without a quorum takes the whole plan for its part"
	bugNoMemory     bug = "a node without a quorum has forgotten what it accepted before"
)

// allBugs are those that show among the faults of a rough world. The others have a
// scenario that they are the control of: 5, 8, and a node without a quorum.
var allBugs = []bug{bugClockAhead, bugAnswerTwice, bugUnderreport, bugForgetCrash, bugShortWindow, bugSlotTooMany,
	bugBurstAtGrant,
	bugLateRequest, bugLowered, bugWholePlan}

// spoilRequest is for mistakes in what the group makes of a request.
func (w *world) spoilRequest(q *Request) {
	switch w.bug {
	case bugUnderreport:
		for i := range q.Entries {
			q.Entries[i].Spent /= 2
		}
	case bugForgetCrash:
		for _, a := range w.state.Usages {
			if i, found := a.holding(q.Node); found && q.Seq == 0 {
				a.Holdings[i].Tokens = 0
			}
		}
	case bugLateRequest:
		if s := w.state.Sessions[q.Node]; s != nil && s.Number == q.Session && q.Seq > 0 && q.Seq < s.Last.Seq {
			newest := s.Last.Seq
			s.Last.Seq = q.Seq - 1
			w.state.Apply(w.state.Now, ofThree(*q), w.plan)
			s.Last.Seq = newest
		}
	}
}

// spoilState is for mistakes in what a command leaves behind.
func (w *world) spoilState(c *Request) {
	if w.bug != bugBurstAtGrant {
		return
	}
	for _, e := range c.Entries {
		if a := w.state.Usages[e.Account]; a != nil {
			l, _ := w.plan(e.Account)
			a.Level = max(a.Level, (l.Burst-1)*w.state.Window)
		}
	}
}

// spoilAnswer is for a node's mistakes with what it is lent.
func (n *simNode) spoilAnswer(q *Request, a *Answer) {
	if a.Session != q.Session {
		return
	}
	for i := range a.Grants {
		switch n.w.bug {
		case bugAnswerTwice:
			a.Grants[i].Tokens *= 2
		case bugSlotTooMany:
			a.Grants[i].Slots++
		}
	}
	if n.w.bug == bugNoDeadline {
		n.w.after(0, n, func() {
			n.client.each(func(e *entry) bool {
				e.lease.until = max(e.lease.until, n.time()+time.Hour)
				return false
			})
		})
	}
}

// parts is into how many parts the node divides plans where it is alone.
func (n *simNode) parts() int64 {
	if n.w.bug == bugWholePlan {
		return 1
	}
	return int64(len(n.w.nodes))
}

// change tells the node's client of an account's new limits.
func (n *simNode) change(account string, l Limits) {
	if e := n.client.accounts.byName[account]; e != nil && n.w.bug == bugLowered {
		e.limits = l // so that it does not look like a change
	}
	n.client.Change(func(a string) (Limits, bool) { return l, a == account })
}
