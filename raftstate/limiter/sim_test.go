package limiter

import (
	"bytes"
	"container/heap"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
)

// This file is a deterministic discrete-event simulation of the limiter's whole lease protocol. All
// decisions are made by the real Client (including Run), State and Clock. The network, clocks,
// leaders, API clients and processes are simulated, with injected faults.
//
// Events run one at a time, ordered by the simulation's own exact clock ("true time"). Each node's
// clock may drift from true time. All randomness comes from one seed, so the same seed gives the
// same run.

// faults configures fault injection. Unless a field says otherwise, a float64 field is a
// probability per network message, and a time.Duration field is the mean time between faults. A
// zero value disables the fault.
type faults struct {
	lowPriorityProbability float64 // the part of generateLoad's messages that has low priority

	lossProbability, duplicateProbability float64       // probabilities per network message, in each direction
	maxDelay                              time.Duration // the maximum network delay
	lateDuplicateProbability              float64       // probability that a duplicate is delayed by up to 10 s
	meanTimeBetweenElections              time.Duration
	meanTimeBetweenCrashes                time.Duration
	meanTimeBetweenShutdowns              time.Duration // mean time between graceful shutdowns
	meanTimeBetweenDiskLosses             time.Duration // mean time between disk losses, which also crash the node
	meanTimeBetweenPauses                 time.Duration
	meanTimeBetweenPartitions             time.Duration
	meanTimeBetweenPlanChanges            time.Duration
	maxClockDrift                         float64 // clock speeds are in the range 1 ± maxClockDrift
	// Probability that a message is rejected after the limiter has admitted it.
	rejectAfterAdmitProbability float64
	// enforceLocallyWithoutQuorum makes each node enforce the accounts' limits on its own while the
	// cluster has no Raft quorum. Unlike the other fields, it configures the nodes and injects no
	// fault.
	enforceLocallyWithoutQuorum bool
}

const (
	simWindow       = 10 * time.Second
	maxElectionTime = 3 * time.Second
	// maxReplicationLag is the longest time that a node takes to apply a committed command.
	maxReplicationLag = 60 * time.Millisecond
	// How long a node waits for a leader before it falls back to its own LocalServer.
	quorumLossTimeout = 10 * time.Second
)

// simulation is a simulated cluster with its network and clients. It also records which requests
// the cluster has admitted.
type simulation struct {
	rng             *rand.Rand
	faults          faults
	bug             injectedBug
	meanRequestTime time.Duration // the mean time that a request is in flight

	now       time.Duration // the true time in the simulation; the nodes' clocks drift from it
	events    eventQueue
	eventSeq  uint64
	stepCount int

	rateLimitWindow time.Duration // the rate limit window of all plans
	state           *State
	// referenceState is the state of a node that has applied every command itself and never
	// restored a snapshot.
	referenceState *State
	// All versions of each plan, oldest first; a zero Limits means that the plan was deleted.
	plans           map[string][]Limits
	changedAccounts []string                // accounts with more than one plan version
	planChanges     map[string][]planChange // when each version of an account's plan took effect, keyed by account
	leader          *simNode                // nil if there is no leader
	term            uint64
	proposals       []proposal // requests that the leader has yet to propose
	commandCount    int

	nodes                []*simNode
	idleTasks            []*simTask // finished tasks, whose goroutines can be reused
	acceptancesByAccount map[string][]acceptedMessage
	requests             map[string][]*request // admitted requests, by account
	rejections           map[RejectionReason]int
	// Storage units of accepted requests, by calendar date in the time zone Europe/Berlin.
	storageUnitsByDate map[string]int64
	faultCounts        map[string]int // how often each fault has had an effect

	lowMessagesByDate, lowStorageUnitsByDate map[string]int64 // of accepted low-priority requests

	// pendingDropsByKind maps "request" and "response" to the number of upcoming network messages
	// of that kind to drop.
	pendingDropsByKind map[string]int
	// onApply, if it is not nil, is called after each batch of commands has been applied.
	onApply func(batch []proposal, responses []Response)
}

type planChange struct {
	at     time.Duration
	limits Limits
}

type simEvent struct {
	at          time.Duration
	seq         uint64
	node        *simNode // the node whose process runs the event; nil for the simulation itself
	incarnation int
	run         func()
}

type eventQueue []simEvent

func (q eventQueue) Len() int { return len(q) }
func (q eventQueue) Less(i, j int) bool {
	return q[i].at < q[j].at || q[i].at == q[j].at && q[i].seq < q[j].seq
}
func (q eventQueue) Swap(i, j int) { q[i], q[j] = q[j], q[i] }
func (q *eventQueue) Push(v any)   { *q = append(*q, v.(simEvent)) }
func (q *eventQueue) Pop() any {
	old := *q
	v := old[len(old)-1]
	old[len(old)-1] = simEvent{}
	*q = old[:len(old)-1]
	return v
}

func newSimulation(t testing.TB, seed uint64, nodes int, plans map[string]Limits, f faults, b injectedBug) *simulation {
	sim := &simulation{rng: rand.New(rand.NewPCG(seed, 7)), faults: f, bug: b, meanRequestTime: 40 * time.Millisecond,
		state:          NewState(),
		referenceState: NewState(),
		plans:          make(map[string][]Limits, len(plans)), acceptancesByAccount: map[string][]acceptedMessage{},
		requests:   map[string][]*request{},
		rejections: map[RejectionReason]int{}, storageUnitsByDate: map[string]int64{},
		planChanges: map[string][]planChange{}, faultCounts: map[string]int{}, pendingDropsByKind: map[string]int{}}
	sim.lowMessagesByDate, sim.lowStorageUnitsByDate = map[string]int64{}, map[string]int64{}
	for a, l := range plans {
		sim.plans[a] = []Limits{l}
	}
	sim.setWindow(simWindow)
	for i := range nodes {
		sim.addNode(uint16(i + 1))
	}
	t.Cleanup(sim.close)
	sim.electLeader()
	sim.repeatAtRandomIntervals(f.meanTimeBetweenElections, sim.deposeLeader)
	sim.repeatAtRandomIntervals(f.meanTimeBetweenCrashes, func() { sim.randomNode().crash() })
	sim.repeatAtRandomIntervals(f.meanTimeBetweenShutdowns, func() { sim.randomNode().shutDown() })
	sim.repeatAtRandomIntervals(f.meanTimeBetweenDiskLosses, func() { sim.randomNode().loseDisk() })
	sim.repeatAtRandomIntervals(f.meanTimeBetweenPauses, func() {
		sim.randomNode().pause(sim.randomDurationUpTo(15 * time.Second))
	})
	sim.repeatAtRandomIntervals(f.meanTimeBetweenPartitions, func() {
		sim.randomNode().partition(sim.randomDurationUpTo(4 * time.Minute))
	})
	sim.repeatAtRandomIntervals(f.meanTimeBetweenPlanChanges, func() {
		sim.changePlan("changing", Limits{
			Rate: 10 + sim.rng.Int64N(200), Burst: 1 + sim.rng.Int64N(60), MaxConcurrent: 1 + sim.rng.Int64N(30),
		})
	})
	return sim
}

// setWindow sets the rate limit window. It must be called before the simulation has run.
func (sim *simulation) setWindow(window time.Duration) {
	sim.rateLimitWindow = window
	if sim.bug == bugRateWindowTooShort {
		window = window * 9 / 10
	}
	sim.state.SetRateWindow(0, window.Milliseconds())
	sim.referenceState.SetRateWindow(0, window.Milliseconds())
}

// addNode adds a node to the simulation and starts the node's simulated process.
func (sim *simulation) addNode(id uint16) *simNode {
	n := &simNode{sim: sim, id: id, clockRate: 1 + sim.faults.maxClockDrift*(2*sim.rng.Float64()-1),
		newestPlanVersion: map[string]int{}, activePlanVersion: map[string]int{}}
	sim.nodes = append(sim.nodes, n)
	n.start()
	return n
}

// close stops the goroutines of all tasks.
func (sim *simulation) close() {
	for _, n := range sim.nodes {
		n.killTasks()
	}
	for _, t := range sim.idleTasks {
		t.stop()
	}
	sim.idleTasks = nil
}

func (sim *simulation) randomNode() *simNode { return sim.nodes[sim.rng.IntN(len(sim.nodes))] }

func (sim *simulation) randomDurationUpTo(d time.Duration) time.Duration {
	return time.Duration(sim.rng.Int64N(int64(d) + 1))
}

func (sim *simulation) trueWithProbability(p float64) bool { return p > 0 && sim.rng.Float64() < p }

// shouldDrop reports whether a network message of the given kind is lost. A message is lost either
// by chance or because the test has requested the loss in pendingDropsByKind.
func (sim *simulation) shouldDrop(kind string) bool {
	if sim.pendingDropsByKind[kind] > 0 {
		sim.pendingDropsByKind[kind]--
		return true
	}
	return sim.trueWithProbability(sim.faults.lossProbability)
}

func (sim *simulation) schedule(d time.Duration, n *simNode, run func()) {
	sim.eventSeq++
	e := simEvent{at: sim.now + d, seq: sim.eventSeq, node: n, run: run}
	if n != nil {
		e.incarnation = n.incarnation
	}
	heap.Push(&sim.events, e)
}

// repeatAtRandomIntervals runs f at random times, with the given mean interval.
func (sim *simulation) repeatAtRandomIntervals(mean time.Duration, f func()) {
	if mean == 0 {
		return
	}
	sim.schedule(time.Duration(sim.rng.ExpFloat64()*float64(mean)), nil, func() {
		f()
		sim.repeatAtRandomIntervals(mean, f)
	})
}

func (sim *simulation) runUntil(until time.Duration) {
	for len(sim.events) > 0 && sim.events[0].at <= until {
		e := heap.Pop(&sim.events).(simEvent)
		sim.now = e.at
		if e.node != nil {
			if e.incarnation != e.node.incarnation {
				continue // the event was scheduled for an earlier process of this node
			}
			if e.node.pausedUntil > sim.now {
				sim.eventSeq++
				e.at, e.seq = e.node.pausedUntil, sim.eventSeq
				heap.Push(&sim.events, e)
				continue
			}
		}
		sim.stepCount++
		e.run()
		if e.node != nil {
			e.node.wakeSignaledTasks()
		}
	}
	sim.now = until
}

// deposeLeader removes the current leader, and schedules an election after a random delay.
func (sim *simulation) deposeLeader() {
	if sim.leader != nil {
		sim.leader = nil
		sim.schedule(sim.randomDurationUpTo(maxElectionTime), nil, sim.electLeader)
	}
}

// electLeader elects a new leader. The new leader restores the state from a snapshot, and resumes
// the cluster clock from the last timestamp in that state.
func (sim *simulation) electLeader() {
	var candidates []*simNode
	for _, n := range sim.nodes {
		if n.up && n.pausedUntil <= sim.now && n.partitionedUntil <= sim.now {
			candidates = append(candidates, n)
		}
	}
	if len(candidates) == 0 {
		sim.schedule(100*time.Millisecond, nil, sim.electLeader)
		return
	}
	sim.restoreSnapshot()
	sim.leader, sim.term, sim.proposals = candidates[sim.rng.IntN(len(candidates))], sim.term+1, nil
	timestampMillis := uint64(sim.state.Now)
	if sim.bug == bugClockAhead {
		timestampMillis += 3000
	}
	sim.leader.clock.Reset(timestampMillis, sim.term)
}

// restoreSnapshot encodes sim.state as a snapshot and replaces sim.state with the decoded snapshot.
// It panics if the snapshot differs from sim.referenceState, which is built from the same Raft log
// without snapshots.
func (sim *simulation) restoreSnapshot() {
	encodedState := encodeState(sim.state)
	if replayedJSON := encodeState(sim.referenceState); sim.bug == noBug && !bytes.Equal(encodedState, replayedJSON) {
		panic(fmt.Sprintf("the same Raft log produced two different states:\n%s\n%s", encodedState, replayedJSON))
	}
	s := decodeState(encodedState)
	if reencoded := encodeState(s); !bytes.Equal(encodedState, reencoded) {
		panic(fmt.Sprintf("a restored state encodes differently from its snapshot:\n%s\n%s", encodedState, reencoded))
	}
	sim.state = s
}

func encodeState(s *State) []byte {
	text, err := json.Marshal(s, json.Deterministic(true))
	if err != nil {
		panic(err)
	}
	return text
}

func decodeState(text []byte) *State {
	s := NewState()
	if err := json.Unmarshal(text, s); err != nil {
		panic(err)
	}
	return s
}

// currentLimits returns the account's newest limits. The simulation uses it as the LimitsFunc of
// the replicated limiter state.
func (sim *simulation) currentLimits(account string) (Limits, bool) {
	l := sim.plans[account]
	if len(l) == 0 {
		return Limits{}, false
	}
	return l[len(l)-1], l[len(l)-1] != Limits{}
}

// changePlan sets an account's limits, or deletes the account if l is zero. Each node learns of the
// change after its own delay.
func (sim *simulation) changePlan(account string, l Limits) {
	if _, planExists := sim.plans[account]; !planExists {
		return
	}
	sim.plans[account] = append(sim.plans[account], l)
	sim.planChanges[account] = append(sim.planChanges[account], planChange{sim.now, l})
	if !slices.Contains(sim.changedAccounts, account) {
		sim.changedAccounts = append(sim.changedAccounts, account)
	}
	for _, n := range sim.nodes {
		n.replicatePlan(account)
	}
}

// generateLoad sends an endless stream of requests for an account. Each request goes to the node
// that pick returns. On average, the requests are meanInterval apart.
func (sim *simulation) generateLoad(account string, pick func() *simNode, meanInterval time.Duration) {
	sim.schedule(time.Duration(sim.rng.ExpFloat64()*float64(meanInterval)), nil, func() {
		n := pick()
		isLow := sim.trueWithProbability(sim.faults.lowPriorityProbability)
		sim.schedule(0, n, func() { n.serve(&request{account: account, messageCount: 1, isLow: isLow}) })
		sim.generateLoad(account, pick, meanInterval)
	})
}

// send sends node n one request that contains the given number of messages.
func (sim *simulation) send(n *simNode, account string, messages int64) *request {
	r := &request{account: account, messageCount: messages, duration: time.Millisecond}
	sim.schedule(0, n, func() { n.serve(r) })
	return r
}

// awaitRequest runs the simulation until the request has finished, for at most a minute.
func (sim *simulation) awaitRequest(r *request) *request {
	for limit := sim.now + time.Minute; !r.done && sim.now < limit; {
		sim.runUntil(sim.now + time.Millisecond)
	}
	return r
}

// sendUntilRejected sends single messages until one is rejected.
func (sim *simulation) sendUntilRejected(n *simNode, account string) (accepted int64, decision Decision) {
	for {
		r := sim.awaitRequest(sim.send(n, account, 1))
		if decision = r.decision(); decision.Reason != ReasonNone || !r.done {
			return accepted, decision
		}
		accepted += r.acquiredTokens
	}
}

// proposal is a lease request that has reached the leader. The function respond sends the response
// back to the requesting node.
type proposal struct {
	request Request
	respond func(*Response)
}

// submitToLeader queues a request on the leader. Requests that arrive within a few milliseconds are
// proposed as one batch.
func (sim *simulation) submitToLeader(p proposal) {
	if sim.leader == nil {
		return
	}
	if sim.proposals = append(sim.proposals, p); len(sim.proposals) == 1 {
		term := sim.term
		sim.schedule(sim.randomDurationUpTo(8*time.Millisecond), nil, func() { sim.proposeQueuedRequests(term) })
	}
}

// proposeQueuedRequests simulates one Raft proposal: the leader timestamps the queued requests, and
// the cluster commits them. If the leader is lost before it responds, the requests may or may not
// have been applied.
func (sim *simulation) proposeQueuedRequests(term uint64) {
	if sim.leader == nil || sim.term != term {
		return
	}
	batch := sim.proposals
	sim.proposals = nil
	timestampMillis, ok := sim.leader.clock.ClusterTimeMillis(term)
	if !ok {
		panic("the leader's clock was not reset for its term")
	}
	if sim.bug == bugLeaderUsesOwnClock {
		timestampMillis = uint64((sim.leader.monotonicTime() + sim.leader.clockSkew).Milliseconds())
	}
	sim.schedule(sim.randomDurationUpTo(sim.faults.maxDelay), nil, func() {
		stillLeader := func() bool { return sim.leader != nil && sim.term == term }
		if sim.term != term || !stillLeader() && sim.trueWithProbability(0.5) {
			sim.faultCounts["command lost with its leader"]++
			return
		}
		responses := sim.apply(int64(timestampMillis), batch)
		if !stillLeader() {
			sim.faultCounts["leader lost between grant and response"]++
			return
		}
		for i, p := range batch {
			p.respond(&responses[i])
		}
	})
}

// isUnreachable reports whether the leader cannot reach the node.
func (sim *simulation) isUnreachable(node uint16) bool {
	return !slices.ContainsFunc(sim.nodes, func(n *simNode) bool {
		return n.id == node && n.up && n.pausedUntil <= sim.now && n.partitionedUntil <= sim.now
	})
}

// apply applies a batch of commands that share one timestamp, as every node would.
func (sim *simulation) apply(clusterTimeMillis int64, batch []proposal) (responses []Response) {
	for _, p := range batch {
		responses = append(responses, sim.applyLeaseRequest(clusterTimeMillis, p.request))
	}
	if sim.onApply != nil {
		sim.onApply(batch, responses)
	}
	return responses
}

func (sim *simulation) applyLeaseRequest(timestamp int64, req Request) Response {
	sim.commandCount++
	cmd := &req
	for _, n := range sim.nodes {
		if !sim.isUnreachable(n.id) {
			cmd.ReachableNodes = append(cmd.ReachableNodes, n.id)
		}
	}
	sim.injectRequestBug(cmd)
	resp, accountsToReclaim := sim.state.Apply(timestamp, cmd, sim.currentLimits)
	sim.referenceState.Apply(timestamp, cmd, sim.currentLimits)
	sim.injectRefillBug(cmd)
	if sim.commandCount%100 == 0 { // the leader deletes idle accounts from time to time
		sim.state.DeleteIdleAccounts(timestamp, sim.state.IdleAccounts(timestamp))
		sim.referenceState.DeleteIdleAccounts(timestamp, sim.referenceState.IdleAccounts(timestamp))
	}
	if len(accountsToReclaim) > 0 {
		for _, n := range sim.nodes {
			if n.partitionedUntil <= sim.now {
				sim.schedule(sim.randomDurationUpTo(maxReplicationLag), n, func() {
					n.client.ReturnUnusedLeases(accountsToReclaim)
				})
			}
		}
	}
	return resp
}

// newClock returns the Clock that this simulated node uses while it is the leader.
func (n *simNode) newClock() *Clock {
	return &Clock{Now: func() time.Duration { return n.monotonicTime() + n.clockSkew }}
}
