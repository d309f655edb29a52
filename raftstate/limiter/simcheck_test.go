package limiter

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"
)

// acceptedMessage records when a message was accepted, in simulation time, and which limits apply
// to it.
type acceptedMessage struct {
	at                   time.Duration
	acquiredAt           time.Duration // when the message acquired its token
	limits               Limits
	process              processID
	grantedWithoutQuorum bool // the node's LocalServer, not the cluster, granted the message's token
}

// processID identifies one run of a node, from its start to its crash or shutdown.
type processID struct {
	node        uint16
	incarnation int
}

// applicableLimits returns the limits that a node must obey. planVersion is the newest version of
// the account's plan that the node has seen. For each limit, the result has the highest value found
// in planVersion or any later version.
//
// Earlier versions do not count, because a node must enforce a lowered plan as soon as it has seen
// that plan. A node that has not seen the lowered plan yet may still spend its existing lease.
//
// Versions that delete the account are skipped, because a deletion does not affect requests in
// flight.
func (sim *simulation) applicableLimits(account string, planVersion int) Limits {
	plans := sim.plans[account]
	for planVersion > 0 && plans[planVersion] == (Limits{}) {
		planVersion--
	}
	l := plans[planVersion]
	for _, p := range plans[planVersion+1:] {
		l = fieldwiseMaxLimits(l, p)
	}
	return l
}

func fieldwiseMaxLimits(a, b Limits) Limits {
	return Limits{
		Rate: max(a.Rate, b.Rate), Burst: max(a.Burst, b.Burst), MaxConcurrent: max(a.MaxConcurrent, b.MaxConcurrent),
	}
}

// checkLimitsNotExceeded returns the first violation of any limit in the simulation so far. It uses
// the simulation's exact clock. It checks the sliding window at every start point, replays the
// token bucket, and counts the requests in flight at every moment.
//
// The messages admitted with the cluster's leases must stay within the plan's limit. The messages
// that a node admitted without a quorum must stay within that node's share of the limit. A window
// may therefore contain at most the plan's limit, plus one share for each node that had no quorum.
func (sim *simulation) checkLimitsNotExceeded() error {
	for account, acceptances := range sim.acceptancesByAccount {
		slices.SortStableFunc(acceptances, func(a, b acceptedMessage) int { return cmp.Compare(a.at, b.at) })
		acceptedWithQuorum := slices.DeleteFunc(slices.Clone(acceptances), func(a acceptedMessage) bool {
			return a.grantedWithoutQuorum
		})
		if err := sim.checkSlidingWindowRate(account, acceptedWithQuorum); err != nil {
			return err
		}
		if err := sim.checkTokenBucket(account, acceptedWithQuorum); err != nil {
			return err
		}
		if err := sim.checkLimitsWithoutQuorum(account, acceptances); err != nil {
			return err
		}
	}
	for account, requests := range sim.requests {
		requests = slices.DeleteFunc(slices.Clone(requests), func(r *request) bool { return r.admittedLocally })
		if err := sim.checkConcurrency(account, requests); err != nil {
			return err
		}
	}
	return nil
}

// checkLimitsWithoutQuorum verifies that a node without quorum stays within its share of the plan.
// Each time a process admits a message without quorum, the check counts all messages that the
// process admitted in the same rate limit window. The count includes messages that were admitted
// earlier under a lease from the cluster. Across restarts, a node's total may be higher: up to the
// node's share of Rate plus its share of Burst.
//
// The check uses the time at which each message was admitted, not the time at which it was written
// to disk. A message may reach the disk after the node has regained quorum.
func (sim *simulation) checkLimitsWithoutQuorum(account string, accepted []acceptedMessage) error {
	shareCount := int64(len(sim.nodes))
	acceptedByProcess, acceptedByNode := map[processID][]acceptedMessage{}, map[uint16][]acceptedMessage{}
	for _, a := range accepted {
		if share := a.limits.DividedBy(shareCount); a.grantedWithoutQuorum {
			a.limits = share
			acceptedByProcess[a.process] = append(acceptedByProcess[a.process], a)
			a.limits.Rate += share.Burst
			acceptedByNode[a.process.node] = append(acceptedByNode[a.process.node], a)
		} else {
			// This message was accepted while the cluster had a quorum, so the node's share of the
			// rate does not limit it. Record the message anyway, because it uses up part of that
			// share for later messages. checkLimitsNotExceeded checks the message against the
			// cluster-wide rate.
			a.limits.Rate = math.MaxInt64
			acceptedByProcess[a.process] = append(acceptedByProcess[a.process], a)
		}
	}
	for p, acceptedMessages := range acceptedByProcess {
		for i := range acceptedMessages {
			acceptedMessages[i].at = acceptedMessages[i].acquiredAt
		}
		slices.SortStableFunc(acceptedMessages, func(a, b acceptedMessage) int { return cmp.Compare(a.at, b.at) })
		if err := sim.checkSlidingWindowRate(fmt.Sprintf("%s, node %d without quorum", account, p.node),
			acceptedMessages); err != nil {
			return err
		}
	}
	for node, acceptedMessages := range acceptedByNode {
		if err := sim.checkSlidingWindowRate(fmt.Sprintf("%s, node %d without quorum, across restarts", account, node),
			acceptedMessages); err != nil {
			return err
		}
		if err := sim.checkTokenBucket(account, acceptedMessages); err != nil {
			return err
		}
	}
	return nil
}

// checkSlidingWindowRate verifies that no sliding window contains more accepted messages than
// Limits.Rate allows. The slice accepted must be sorted by time.
func (sim *simulation) checkSlidingWindowRate(account string, accepted []acceptedMessage) error {
	from := 0
	for i, a := range accepted {
		for accepted[from].at <= a.at-sim.rateLimitWindow {
			from++
		}
		if n := int64(i - from + 1); n > a.limits.Rate {
			return fmt.Errorf("%s: %d accepted in the %s window ending at %s, limit %d",
				account, n, sim.rateLimitWindow, a.at, a.limits.Rate)
		}
	}
	return nil
}

// checkTokenBucket verifies the Burst limit by replaying the accepted messages against a token
// bucket. It allows a tolerance of 0.2 % for clock drift. If the plan changed between two messages,
// the bucket refills for that interval at the highest rate that was in effect during it. If Burst
// was lowered, the tokens in the bucket are capped at the new Burst.
func (sim *simulation) checkTokenBucket(account string, accepted []acceptedMessage) error {
	if len(accepted) == 0 {
		return nil
	}
	previous := accepted[0]
	bucketTokens := float64(previous.limits.Burst)
	for _, a := range accepted {
		rate := max(previous.limits.Rate, a.limits.Rate)
		for _, c := range sim.planChanges[account] {
			if c.at >= previous.at && c.at <= a.at {
				rate = max(rate, c.limits.Rate)
			}
		}
		perSecond := float64(rate) / sim.rateLimitWindow.Seconds() * 1.002
		bucketTokens = min(float64(a.limits.Burst), bucketTokens+(a.at-previous.at).Seconds()*perSecond)
		previous = a
		if bucketTokens--; bucketTokens < -1e-3 {
			return fmt.Errorf("%s: the bucket of %d is overdrawn by %.3f at %s",
				account, a.limits.Burst, -bucketTokens, a.at)
		}
	}
	return nil
}

// checkConcurrency verifies that no request was admitted beyond the concurrency limit. The check
// counts a request as in flight for at most LeaseDuration. A request runs longer than that only if
// its process was paused, and the cluster then gives the request's slot to another node.
func (sim *simulation) checkConcurrency(account string, requests []*request) error {
	type concurrencyChange struct {
		at    time.Duration
		delta int64
		limit int64
	}
	requestBoundaries := make([]concurrencyChange, 0, 2*len(requests))
	for _, r := range requests {
		to := r.endedAt
		if to == 0 {
			to = sim.now
		}
		requestBoundaries = append(requestBoundaries, concurrencyChange{r.admittedAt, 1, r.limits.MaxConcurrent},
			concurrencyChange{min(to, r.admittedAt+LeaseDuration), -1, 0})
	}
	slices.SortFunc(requestBoundaries, func(a, b concurrencyChange) int {
		// At equal times, the end of one request sorts before the start of another.
		return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.delta, b.delta))
	})
	n := int64(0)
	for _, e := range requestBoundaries {
		if n += e.delta; e.delta > 0 && n > e.limit {
			return fmt.Errorf("%s: %d in flight at %s, limit %d", account, n, e.at, e.limit)
		}
	}
	return nil
}
