package limiter

import "time"

// injectedBug is a deliberately injected defect that the checker must detect.
type injectedBug string

const (
	noBug                        injectedBug = ""
	bugClockAhead                injectedBug = "a new leader's clock runs ahead"
	bugSpendAfterExpiry          injectedBug = "nodes spend after their lease has expired"
	bugGrantAppliedTwice         injectedBug = "a grant is applied twice"
	bugUnderreportSpentTokens    injectedBug = "spent tokens are reported as returned"
	bugForgetCrashedNodeLease    injectedBug = "a crashed node's lease is forgotten"
	bugRateWindowTooShort        injectedBug = "the window is too short"
	bugExceedGrantedSlots        injectedBug = "nodes use one slot more than granted"
	bugRefillWhileLeased         injectedBug = "the bucket refills while its tokens are leased"
	bugLateDuplicateApplied      injectedBug = "a late duplicate of an older request is applied"
	bugLeaderUsesOwnClock        injectedBug = "a leader timestamps commands with its own clock"
	bugLeaseSurvivesDowngrade    injectedBug = "a lease survives the lowering of its plan"
	bugUseFullLimitWithoutQuorum injectedBug = "a node without quorum uses the whole plan as its share"
	bugForgetUsageOnQuorumLoss   injectedBug = "a node without quorum forgets what it accepted before"
)

// bugsForRandomSimulation lists the deliberate bugs that a random simulation with allFaults can
// detect. A deliberate bug that is not listed here has an effect only in a specific situation. The
// test for that situation injects the bug to prove that the test can fail.
var bugsForRandomSimulation = []injectedBug{bugClockAhead, bugGrantAppliedTwice, bugUnderreportSpentTokens,
	bugForgetCrashedNodeLease, bugRateWindowTooShort, bugExceedGrantedSlots,
	bugRefillWhileLeased,
	bugLateDuplicateApplied, bugLeaseSurvivesDowngrade, bugUseFullLimitWithoutQuorum}

// injectRequestBug injects bugs into the cluster's handling of a request.
func (sim *simulation) injectRequestBug(req *Request) {
	switch sim.bug {
	case bugUnderreportSpentTokens:
		for i := range req.Reports {
			req.Reports[i].SpentTokens /= 2
		}
	case bugForgetCrashedNodeLease:
		for _, usage := range sim.state.UsageByAccount.All() {
			if i, found := usage.findLease(req.Node); found && req.Seq == 0 {
				usage.Leases[i].Tokens = 0
			}
		}
	case bugLateDuplicateApplied:
		if s := sim.state.Sessions[req.Node]; s != nil && s.SessionNumber == req.Session && req.Seq > 0 &&
			req.Seq < s.LastResponse.Seq {
			newest := s.LastResponse.Seq
			s.LastResponse.Seq = req.Seq - 1
			sim.state.Apply(sim.state.Now, withAllNodesReachable(*req), sim.currentLimits)
			s.LastResponse.Seq = newest
		}
	}
}

// injectRefillBug modifies the replicated state after req has been applied, if the simulation
// injects bugRefillWhileLeased.
func (sim *simulation) injectRefillBug(req *Request) {
	if sim.bug != bugRefillWhileLeased {
		return
	}
	for _, report := range req.Reports {
		if usage := sim.state.UsageByAccount.Get(report.Account); usage != nil {
			l, _ := sim.currentLimits(report.Account)
			usage.BucketLevel = max(usage.BucketLevel, (l.Burst-1)*sim.state.WindowMillis)
		}
	}
}

// injectGrantHandlingBug injects the simulation's bug if that bug concerns how a node handles the
// grants in resp.
func (n *simNode) injectGrantHandlingBug(req *Request, resp *Response) {
	if resp.Session != req.Session {
		return
	}
	for i := range resp.Grants {
		switch n.sim.bug {
		case bugGrantAppliedTwice:
			resp.Grants[i].Tokens *= 2
		case bugExceedGrantedSlots:
			resp.Grants[i].ConcurrencySlots++
		}
	}
	if n.sim.bug == bugSpendAfterExpiry {
		n.sim.schedule(0, n, func() {
			n.client.forEachAccount(func(acct *accountState) bool {
				acct.lease.expiresAt = max(acct.lease.expiresAt, n.monotonicTime()+time.Hour)
				return false
			})
		})
	}
}

// planLimitDivisor returns the number of shares into which the node divides each plan's limits
// while the cluster has no quorum.
func (n *simNode) planLimitDivisor() int64 {
	if n.sim.bug == bugUseFullLimitWithoutQuorum {
		return 1
	}
	return int64(len(n.sim.nodes))
}

// updatePlan passes an account's new limits to the node's Client.
func (n *simNode) updatePlan(account string, l Limits) {
	if acct := n.client.accounts.byName[account]; acct != nil && n.sim.bug == bugLeaseSurvivesDowngrade {
		// Inject the bug. Setting the limits before UpdatePlans runs hides the change from
		// UpdatePlans, so the node keeps its old lease.
		acct.limits = l
	}
	n.client.UpdatePlans(func(a string) (Limits, bool) { return l, a == account })
}
