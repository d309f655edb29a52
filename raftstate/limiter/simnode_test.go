package limiter

import (
	"context"
	"errors"
	"slices"
	"time"
)

// simNode is a simulated machine that runs one process with a real Client.
type simNode struct {
	sim       *simulation
	id        uint16
	clockRate float64       // the speed of the node's clock; 1 means no drift
	clockSkew time.Duration // offset added to the node's clock while the node is the leader

	incarnation int // identifies the node's current simulated process
	up          bool
	startedAt   time.Duration
	clock       *Clock
	client      *Client
	cancelRun   context.CancelFunc // cancels Client.Run

	noLeader         bool // the node has had no leader since leaderLostAt
	leaderLostAt     time.Duration
	pausedUntil      time.Duration
	partitionedUntil time.Duration
	// newestPlanVersion is the newest plan version that the node has ever seen, by account. A
	// version is an index into simulation.plans.
	newestPlanVersion map[string]int
	// activePlanVersion maps each account to the plan version that the node currently uses. Just
	// after a restart, that version may be older than the one in newestPlanVersion.
	activePlanVersion map[string]int
	// uncommittedState, if set, injects a bug: while partitioned, the node grants leases to itself
	// from this state, without quorum.
	uncommittedState *State

	tasks                 []*simTask
	mainTask              *simTask // runs Client.Run
	runningTask           *simTask
	mainTaskRanSinceCheck bool // whether mainTask has run since the simulation last checked the entries in listeners
	responseWaiters       []responseWaiter
	spareResponseWaiters  []responseWaiter
	inFlightRequests      []*request
}

// monotonicTime returns the reading of the simulated process's monotonic clock.
func (n *simNode) monotonicTime() time.Duration {
	return time.Duration(float64(n.sim.now-n.startedAt) * n.clockRate)
}

// start starts a new process on the node.
func (n *simNode) start() {
	n.incarnation++
	n.up, n.startedAt, n.clock = true, n.sim.now, n.newClock()
	n.noLeader = false
	local := NewLocalServer(LocalConfig{
		Plans:     fakePlans{func() time.Duration { return n.sim.rateLimitWindow }, n.currentLimits},
		NodeCount: n.planLimitDivisor, Now: n.monotonicTime,
	})
	client := NewClient(Config{Node: n.id, LeaseServer: n, Now: n.monotonicTime, WallClock: func() time.Time {
		return simStartTime.Add(n.sim.now)
	},
		OnQuotaThreshold: func(string, int64) {}, LeaseSource: n.leaseSource, LocalServer: local}, n.sim.rng.Uint64())
	client.waitForSignal = n.wait
	n.client = client
	ctx, cancel := context.WithCancel(context.Background())
	n.cancelRun = cancel
	// After a restart, the node may see an older version of an account's plan than it saw before.
	for _, a := range n.sim.changedAccounts {
		n.activePlanVersion[a] = max(0, n.newestPlanVersion[a]-n.sim.rng.IntN(3))
		n.replicatePlan(a)
	}
	n.sim.schedule(0, n, func() {
		n.mainTask = n.newTask(func() { _ = client.Run(ctx, time.Hour) })
		n.resumeTask(n.mainTask, wokenByTimeout)
	})
}

// leaseSource implements Config.LeaseSource. After the node has had no leader for
// quorumLossTimeout, the lease source becomes the node's own LocalServer.
func (n *simNode) leaseSource() LeaseSource {
	switch leaderMissing := n.sim.leader == nil || n.partitionedUntil > n.sim.now; {
	case !leaderMissing || !n.sim.faults.enforceLocallyWithoutQuorum:
		n.noLeader = false
		return LeaseSourceCluster
	case !n.noLeader:
		n.noLeader, n.leaderLostAt = true, n.monotonicTime()
	}
	if n.monotonicTime()-n.leaderLostAt < quorumLossTimeout {
		return LeaseSourceCluster
	}
	if n.sim.bug == bugForgetUsageOnQuorumLoss && n.client.LeaseSource() == LeaseSourceCluster {
		n.client.cfg.LocalServer.state = NewState()
	}
	// By now the node has replayed its whole Raft log, so it uses the newest plan version that it
	// has received.
	for _, a := range n.sim.changedAccounts {
		n.activePlanVersion[a] = n.newestPlanVersion[a]
	}
	return LeaseSourceLocal
}

// currentLimits is the node's LimitsFunc. It returns the limits from the version of the account's
// plan that is active on this node.
func (n *simNode) currentLimits(account string) (Limits, bool) {
	l := n.sim.plans[account][n.activePlanVersion[account]]
	return l, l != Limits{}
}

// crash kills the simulated process and schedules a restart. Messages that were being written at
// that moment may or may not have reached the disk.
func (n *simNode) crash() {
	if !n.up {
		return
	}
	n.sim.faultCounts["node crashed"]++
	if n.client.holdsAnyLease() {
		n.sim.faultCounts["node crashed with a lease"]++
	}
	n.terminate()
	n.sim.schedule(n.sim.randomDurationUpTo(5*time.Second), n, n.start)
}

// loseDisk restarts the node with an empty disk. The node serves again once it has caught up with
// the other nodes.
func (n *simNode) loseDisk() {
	if n.up {
		n.sim.faultCounts["node lost its disk"]++
		n.crash()
	}
}

// terminate ends the process, after a crash or a shutdown, without scheduling a restart.
func (n *simNode) terminate() {
	for _, r := range n.inFlightRequests {
		if r.reservedTokens > 0 && n.sim.rng.IntN(2) == 0 {
			n.recordAccepted(r, r.reservedTokens)
		}
		r.endedAt = n.sim.now
	}
	n.inFlightRequests = nil
	n.killTasks()
	n.incarnation++
	n.up, n.pausedUntil = false, 0
	if n.sim.leader == n {
		n.sim.deposeLeader()
	}
}

// shutDown simulates a graceful restart of the node's process. Requests get one second to finish,
// and then Run gets one second to return the node's leases.
func (n *simNode) shutDown() {
	if !n.up {
		return
	}
	n.sim.faultCounts["node shut down"]++
	n.up = false
	if n.sim.leader == n {
		n.sim.deposeLeader()
	}
	n.sim.schedule(time.Second, n, n.cancelRun)
	n.sim.schedule(2*time.Second, n, func() {
		n.terminate()
		n.sim.schedule(n.sim.randomDurationUpTo(3*time.Second), n, n.start)
	})
}

// pause suspends the process for d, while its clock keeps running.
func (n *simNode) pause(d time.Duration) {
	n.sim.faultCounts["node paused"]++
	n.pausedUntil = n.sim.now + d
	if n.sim.leader == n {
		n.sim.deposeLeader()
	}
}

// partition cuts the node off from the cluster for d.
func (n *simNode) partition(d time.Duration) {
	n.sim.faultCounts["node partitioned"]++
	n.partitionedUntil = n.sim.now + d
	if n.sim.leader == n {
		n.sim.deposeLeader()
	}
}

// replicatePlan delivers an account's newest plan to the node, as soon as the node is reachable.
func (n *simNode) replicatePlan(account string) {
	sim := n.sim
	sim.schedule(max(0, n.partitionedUntil-sim.now)+sim.randomDurationUpTo(maxReplicationLag), n, func() {
		if n.partitionedUntil > sim.now {
			n.replicatePlan(account)
			return
		}
		for n.activePlanVersion[account] < len(sim.plans[account])-1 {
			n.activePlanVersion[account]++
			if l := sim.plans[account][n.activePlanVersion[account]]; l != (Limits{}) {
				n.updatePlan(account, l)
			}
		}
		n.newestPlanVersion[account] = n.activePlanVersion[account]
	})
}

// holdsAnyLease reports whether the Client has any free tokens or any slots.
func (c *Client) holdsAnyLease() (holdsLease bool) {
	for _, acct := range c.accounts.list {
		holdsLease = holdsLease || acct.lease.tokens.free > 0 || acct.lease.slots.maxInFlight > 0
	}
	return holdsLease
}

var errNoResponse = errors.New("no response")

// Exchange implements LeaseServer, over a network that drops, duplicates and delays messages.
func (n *simNode) Exchange(_ context.Context, req *Request) (*Response, error) {
	if n.sim.leader == nil && n.uncommittedState == nil {
		n.sleep(time.Millisecond)
		return nil, errNoResponse
	}
	var resp *Response
	done := make(chan struct{}, 1)
	n.sendLeaseRequest(req, func(response *Response) {
		if resp == nil {
			resp = response
		}
		trySignal(done)
	})
	if n.wait(context.Background(), leaseRequestTimeout, done, nil) == wokenByTimeout || resp == nil {
		n.sim.faultCounts["lease request failed"]++
		return nil, errNoResponse
	}
	n.injectGrantHandlingBug(req, resp)
	return resp, nil
}

// sendLeaseRequest carries a request to the leader and the response back, subject to network
// faults. If the request or the response is lost, the node may see a broken connection. onResponse
// is then called with nil.
func (n *simNode) sendLeaseRequest(req *Request, onResponse func(*Response)) {
	sim, incarnation := n.sim, n.incarnation
	dropMessage := func(kind string) {
		sim.faultCounts[kind+" lost"]++
		if sim.trueWithProbability(0.7) {
			sim.schedule(sim.randomDurationUpTo(sim.faults.maxDelay), n, func() { onResponse(nil) })
		}
	}
	copyCount := 1
	if sim.trueWithProbability(sim.faults.duplicateProbability) {
		copyCount++
	}
	requestCopy := *req
	for i := range copyCount {
		delay := sim.randomDurationUpTo(sim.faults.maxDelay)
		if i > 0 {
			sim.faultCounts["request duplicated"]++
			if sim.trueWithProbability(sim.faults.lateDuplicateProbability) {
				delay = sim.randomDurationUpTo(10 * time.Second)
			}
		}
		if n.partitionedUntil > sim.now {
			if n.uncommittedState != nil {
				resp, _ := n.uncommittedState.Apply(sim.now.Milliseconds(), withAllNodesReachable(*req),
					sim.currentLimits)
				sim.schedule(delay, n, func() { onResponse(&resp) })
			}
			continue
		}
		if sim.shouldDrop("request") {
			dropMessage("request")
			continue
		}
		sim.schedule(delay, nil, func() {
			sim.submitToLeader(proposal{requestCopy, func(response *Response) {
				if n.incarnation != incarnation || n.partitionedUntil > sim.now || sim.shouldDrop("response") {
					dropMessage("response")
					return
				}
				resp := *response // Copy the response, because the State keeps the original to answer retried requests.
				resp.Grants = slices.Clone(response.Grants)
				sim.schedule(sim.randomDurationUpTo(sim.faults.maxDelay), n, func() { onResponse(&resp) })
			}})
		})
	}
}

// request is an API client's request and its result.
type request struct {
	account      string
	node         uint16
	messageCount int64
	isLow        bool
	storageUnits int64 // the storage units of all messages together
	quotaDay     string
	duration     time.Duration

	admittedAt, endedAt   time.Duration // endedAt is 0 while the request is in flight
	admitDecision         Decision
	limits                Limits // the result of applicableLimits when the request was admitted
	acquiredTokens        int64
	tokenDecision         Decision
	acquiredAt            time.Duration
	planVersion           int
	nodeIncarnation       int
	admittedLocally       bool  // admitted while the node's lease source was LeaseSourceLocal
	tokensAcquiredLocally bool  // the request got its tokens while the node was using LeaseSourceLocal
	reservedTokens        int64 // tokens acquired but not yet charged or refunded
	done                  bool
}

// decision returns the Decision of Admit if Admit rejected the request, and otherwise the Decision
// of AcquireTokens.
func (r *request) decision() Decision {
	if r.admitDecision.Reason != ReasonNone {
		return r.admitDecision
	}
	return r.tokenDecision
}

// serve handles a request with the same steps as the HTTP API. It calls Admit and AcquireTokens,
// simulates the write to disk, and then calls ChargeOrRefundTokens and Release.
func (n *simNode) serve(r *request) {
	if !n.up {
		return
	}
	sim := n.sim
	r.node = n.id
	if r.duration == 0 {
		r.duration = time.Duration(sim.rng.ExpFloat64() * float64(sim.meanRequestTime))
	}
	n.startTask(func() {
		defer func() { r.done = true }()
		l := sim.plans[r.account][n.activePlanVersion[r.account]]
		if l == (Limits{}) {
			return // the account was deleted
		}
		var p Permit
		p, r.admitDecision = n.client.Admit(context.Background(), r.account, l)
		if r.admitDecision.Reason != ReasonNone {
			sim.rejections[r.admitDecision.Reason]++
			return
		}
		r.admittedAt, r.limits, r.admittedLocally = sim.now,
			sim.applicableLimits(r.account, n.newestPlanVersion[r.account]), n.client.LeaseSource() == LeaseSourceLocal
		sim.requests[r.account] = append(sim.requests[r.account], r)
		n.inFlightRequests = append(n.inFlightRequests, r)
		r.planVersion = n.newestPlanVersion[r.account]
		var leave HeadroomSet
		if r.isLow {
			leave = l.HeadroomsForLowPriority(1, r.storageUnits)
		}
		r.acquiredTokens, r.tokenDecision = p.AcquireTokens(context.Background(), r.messageCount, leave)
		if r.acquiredTokens > 0 && r.storageUnits > 0 {
			r.quotaDay = dateInBerlin(sim.now)
			if decision := p.AcquireStorage(context.Background(), r.storageUnits,
				leave); decision.Reason != ReasonNone {
				p.ChargeOrRefundTokens(0)
				r.acquiredTokens, r.tokenDecision = 0, decision
			}
		}
		// The account's plan may have changed while the request waited for tokens. A request with a
		// single message gets its one token at the end of the wait, so record the newest plan
		// version for it. A request with several messages keeps the plan version from before the
		// wait, because it may have acquired some tokens under the old plan.
		if r.messageCount == 1 {
			r.planVersion = n.newestPlanVersion[r.account]
		}
		r.reservedTokens, r.acquiredAt, r.nodeIncarnation, r.tokensAcquiredLocally = r.acquiredTokens, sim.now,
			n.incarnation, n.client.LeaseSource() == LeaseSourceLocal
		if r.tokensAcquiredLocally && r.acquiredTokens > 0 {
			sim.faultCounts["message accepted without quorum"]++
		}
		if r.acquiredTokens < r.messageCount {
			sim.rejections[r.tokenDecision.Reason]++
		}
		n.sleep(r.duration)
		r.reservedTokens = 0
		if r.acquiredTokens > 0 {
			chargedTokens := r.acquiredTokens
			if sim.trueWithProbability(sim.faults.rejectAfterAdmitProbability) {
				chargedTokens = sim.rng.Int64N(r.acquiredTokens)
			}
			n.recordAccepted(r, chargedTokens)
			p.ChargeOrRefundTokens(chargedTokens)
			p.ChargeOrRefundStorage(r.storageUnits * min(1, chargedTokens))
		}
		p.Release()
		n.finishRequest(r)
	})
}

func (n *simNode) finishRequest(r *request) {
	r.endedAt = n.sim.now
	for i, other := range n.inFlightRequests {
		if other == r {
			last := len(n.inFlightRequests) - 1
			n.inFlightRequests[i], n.inFlightRequests[last] = n.inFlightRequests[last], nil
			n.inFlightRequests = n.inFlightRequests[:last]
			return
		}
	}
}

// recordAccepted records that the given number of messages from request r were accepted. The
// recorded time is normally the current time, which is when the messages reach the disk. If the
// process was paused for a long time after the request acquired its tokens, r.acquiredAt is
// recorded instead.
func (n *simNode) recordAccepted(r *request, messages int64) {
	at := n.sim.now
	if at-r.acquiredAt > LeaseDuration-localLeaseDuration {
		at = r.acquiredAt
	}
	if messages > 0 {
		n.sim.storageUnitsByDate[r.quotaDay] += r.storageUnits
	}
	if messages > 0 && r.isLow {
		n.sim.lowMessagesByDate[dateInBerlin(r.acquiredAt)] += messages
		n.sim.lowStorageUnitsByDate[r.quotaDay] += r.storageUnits
	}
	for range messages {
		n.sim.acceptancesByAccount[r.account] = append(n.sim.acceptancesByAccount[r.account],
			acceptedMessage{
				at, r.acquiredAt, n.sim.applicableLimits(r.account, r.planVersion), processID{n.id, r.nodeIncarnation},
				r.tokensAcquiredLocally,
			})
	}
}
