package limiter

import (
	"fmt"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
)

// sentMessage is a client's message and its arrival time.
type sentMessage struct {
	*request
	at time.Duration
}

// sendSteadily sends single messages to the nodes in round-robin order, at intervals of about gap.
// It appends each message to *sentMessages.
func (sim *simulation) sendSteadily(nodes []*simNode, gap time.Duration, sentMessages *[]sentMessage) {
	*sentMessages = append(*sentMessages, sentMessage{sim.send(nodes[len(*sentMessages)%len(nodes)], "a", 1), sim.now})
	sim.schedule(gap*9/10+sim.randomDurationUpTo(gap/5), nil, func() { sim.sendSteadily(nodes, gap, sentMessages) })
}

// longestWaitWithoutLeader simulates several elections while an account sends messages at the rate
// utilization * l.Rate. It returns the longest time that a message waited for a token, counting
// only messages that arrived while there was no leader. If such a message was rejected, the result
// is one hour, which stands for an endless wait.
func longestWaitWithoutLeader(
	t *testing.T, l Limits, nodeCount int, utilization float64, electionTime time.Duration,
) (longest time.Duration) {
	sim := newSimulation(t, 1, 3, map[string]Limits{"a": l}, fastNetwork, noBug)
	sim.setWindow(DefaultRateLimitWindow)
	var sentMessages []sentMessage
	sim.sendSteadily(sim.nodes[:nodeCount], time.Duration(float64(sim.rateLimitWindow)/float64(l.Rate)/utilization),
		&sentMessages)
	for range testenv.IterationCount(2, 8) {
		// Let the effects of the previous election pass.
		sim.runUntil(sim.now + 2*sim.rateLimitWindow + sim.randomDurationUpTo(5*time.Second))
		startIndex := len(sentMessages)
		sim.leader = nil
		sim.schedule(electionTime, nil, sim.electLeader)
		sim.runUntil(sim.now + electionTime)
		endIndex := len(sentMessages)
		sim.runUntil(sim.now + LeaseWaitTimeout + time.Second)
		if endIndex == startIndex {
			t.Error("no message arrived while there was no leader")
		}
		for _, m := range sentMessages[startIndex:endIndex] {
			if m.acquiredTokens == 0 {
				return time.Hour
			}
			longest = max(longest, m.acquiredAt-m.at)
		}
	}
	sim.expectWithinLimits(t, "a")
	return longest
}

// Requests of an active account must not wait for a Raft election, because the nodes have
// prefetched enough tokens to last through the election. This holds whether the account sends to
// one node or to all nodes. It does not hold for an account that sends at nearly its plan's rate
// limit, because too few tokens are then left to prefetch.
func TestPrefetchedTokensLastThroughLeaderElection(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	basicLimits, premiumLimits := Limits{Rate: 100, Burst: 20, MaxConcurrent: 10},
		Limits{Rate: 1000, Burst: 200, MaxConcurrent: 100}
	for _, l := range []Limits{basicLimits, premiumLimits, {Rate: 10_000, Burst: 2000, MaxConcurrent: 1000}} {
		for _, nodes := range []int{1, 3} {
			for _, utilization := range []float64{0.5, 0.85} {
				t.Run(fmt.Sprintf("%d per minute at %.0f %% utilization on %d nodes", l.Rate, 100*utilization, nodes),
					func(t *testing.T) {
						if d := longestWaitWithoutLeader(t, l, nodes, utilization, maxElectionTime); d > 0 {
							t.Errorf("a message waited for %v", d)
						}
					})
			}
		}
	}
	if longestWaitWithoutLeader(t, premiumLimits, 1, 0.85, 4*maxElectionTime) == 0 {
		t.Error("control: no message waited although the election took four times as long")
	}
}
