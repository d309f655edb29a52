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
func (w *world) spoilRequest(req *Request) {
	switch w.bug {
	case bugUnderreport:
		for i := range req.Reports {
			req.Reports[i].Spent /= 2
		}
	case bugForgetCrash:
		for _, a := range w.state.Usages {
			if i, found := a.findLease(req.Node); found && req.Seq == 0 {
				a.Leases[i].Tokens = 0
			}
		}
	case bugLateRequest:
		if s := w.state.Sessions[req.Node]; s != nil && s.Number == req.Session && req.Seq > 0 && req.Seq < s.LastResponse.Seq {
			newest := s.LastResponse.Seq
			s.LastResponse.Seq = req.Seq - 1
			w.state.Apply(w.state.Now, ofThree(*req), w.plan)
			s.LastResponse.Seq = newest
		}
	}
}

// spoilState is for mistakes in what a command leaves behind.
func (w *world) spoilState(c *Request) {
	if w.bug != bugBurstAtGrant {
		return
	}
	for _, e := range c.Reports {
		if a := w.state.Usages[e.Account]; a != nil {
			l, _ := w.plan(e.Account)
			a.BucketLevel = max(a.BucketLevel, (l.Burst-1)*w.state.WindowMillis)
		}
	}
}

// spoilAnswer is for a node's mistakes with what it is lent.
func (n *simNode) spoilAnswer(req *Request, a *Response) {
	if a.Session != req.Session {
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
			n.client.forEachAccount(func(e *accountState) bool {
				e.lease.expiresAt = max(e.lease.expiresAt, n.time()+time.Hour)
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
	n.client.UpdatePlans(func(a string) (Limits, bool) { return l, a == account })
}
