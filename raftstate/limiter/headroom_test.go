package limiter

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
)

func (sim *simulation) sendLow(n *simNode, messages int64) *request {
	r := sim.send(n, "a", messages)
	r.isLow = true
	return sim.awaitRequest(r)
}

// Low-priority batches go to random nodes, and wait as long as they are told to.
func TestLowPriorityLeavesHeadroomAndGetsTruthfulRetryAfter(t *testing.T) {
	for _, l := range []Limits{
		{Rate: 1000, Burst: 200}, {Rate: 100, Burst: 20}, {Rate: 60, Burst: 60}, {Rate: 3, Burst: 2},
		{Rate: 1, Burst: 1},
	} {
		l.MaxConcurrent = 20
		sim := newFaultFreeSimulation(t, l)
		for waited := time.Duration(0); sim.now < 10*simWindow; {
			r := sim.sendLow(sim.randomNode(), l.Burst)
			// A wait of up to a second may only be for other nodes to report or return their tokens.
			if waited > time.Second && r.acquiredTokens == 0 {
				t.Errorf("%+v at %v: rejected after waiting %v: %+v", l, sim.now, waited, r.decision())
			}
			waited = (r.decision().RetryAfter + time.Second - 1).Truncate(time.Second) // as in the header
			sim.runUntil(sim.now + waited)
		}
		accepted := sim.acceptancesByAccount["a"]
		lowRate := l.Rate - HeadroomOf(l.Rate)
		if int64(len(accepted)) < 9*lowRate {
			t.Errorf("%+v: only %d accepted in ten windows", l, len(accepted))
		}
		for i := range accepted {
			accepted[i].limits.Rate = lowRate
		}
		if err := sim.checkSlidingWindowRate("a", accepted); err != nil {
			t.Error(err)
		}
		sim.close()
	}
}

// The clients give up a batch after six rejections in a row.
func TestUrgentMessagesDoNotMakeLowPriorityBatchGiveUp(t *testing.T) {
	for _, l := range []Limits{{Rate: 1000, Burst: 200}, {Rate: 100, Burst: 20}} {
		l.MaxConcurrent = 20
		sim := newSimulation(t, 1, 3, map[string]Limits{"a": l}, fastNetwork, noBug)
		sim.setWindow(time.Minute)
		sim.generateLoad("a", sim.randomNode, time.Minute/time.Duration(l.Rate*6/100))
		for failures := 0; sim.now < 15*time.Minute; {
			r := sim.sendLow(sim.nodes[0], 1000)
			if r.acquiredTokens > 0 {
				failures = 0
			}
			if failures++; failures == 6 {
				t.Errorf("%+v: gave up at %v", l, sim.now)
			}
			sim.runUntil(sim.now + (r.decision().RetryAfter + time.Second - 1).Truncate(time.Second))
		}
		t.Logf("%+v: %d accepted", l, len(sim.acceptancesByAccount["a"]))
		sim.close()
	}
}

// One node prefetches from the headroom for urgent messages.
func TestLowPriorityDoesNotUseLeasedHeadroom(t *testing.T) {
	sim := newFaultFreeSimulation(t, Limits{Rate: 1000, Burst: 1000, MaxConcurrent: 20})
	defer sim.close()
	if r := sim.sendLow(sim.nodes[0], 1000); r.acquiredTokens != 900 {
		t.Fatalf("got %d tokens, want 900", r.acquiredTokens)
	}
	n := sim.nodes[1]
	sim.awaitRequest(sim.send(n, "a", 1))
	if prefetched, r := n.localTokens()-1, sim.sendLow(n, 1); prefetched <= 0 || r.acquiredTokens != 0 {
		t.Errorf("got %d of %d prefetched tokens, want none of several", r.acquiredTokens, prefetched)
	}
}

func TestHeadroomIsWaivedOnlyForLimitsThatMessageCannotFit(t *testing.T) {
	l := Limits{Rate: 100, Burst: 20, QuotaLimits: [3]int64{40, 30, 1000}}
	for _, c := range []struct {
		limits        Limits
		tokens, units int64
		want          string
	}{
		{l, 18, 900, "[burst rate day month bytes]"},
		{l, 19, 900, "[day month bytes]"},
		{l, 28, 900, "[month bytes]"},
		{l, 37, 900, "[bytes]"},
		{l, 1, 901, "[burst rate day month]"},
		{Limits{Rate: 100, Burst: 20, QuotaLimits: [3]int64{2, 1, 0}}, 1, 1, "[burst rate month]"},
		{Limits{Rate: 100, Burst: 1}, 1, 1, "[rate]"},
		{Limits{Rate: 1, Burst: 1}, 1, 1, "[]"},
	} {
		var got []RejectionReason
		for r := range ReasonUnavailable {
			if c.limits.HeadroomsForLowPriority(c.tokens, c.units).Has(r) {
				got = append(got, r)
			}
		}
		if fmt.Sprint(got) != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

// sendUntilLongWait sends requests like r to random nodes. It waits as long as it is told to, and
// stops at the first wait of more than a minute.
func (sim *simulation) sendUntilLongWait(t *testing.T, r request) (accepted int64, last Decision) {
	t.Helper()
	r.account, r.duration = "a", time.Millisecond
	for failures := 0; last.RetryAfter <= time.Minute; failures++ {
		if failures == 6 { // as many as the clients accept
			t.Fatalf("gave up after %d messages: %+v", accepted, last)
		}
		sim.runUntil(sim.now + last.RetryAfter)
		n, attempt := sim.randomNode(), r
		sim.schedule(0, n, func() { n.serve(&attempt) })
		last = sim.awaitRequest(&attempt).decision()
		if accepted += attempt.acquiredTokens; attempt.acquiredTokens > 0 {
			failures = 0
		}
	}
	return accepted, last
}

// A newsletter must not be told to wait for the next period while other nodes hold tokens that it
// may use. Each node starts with tokens that it has prefetched for an urgent message.
func TestLowPriorityGetsExactlyNineTenthsOfQuota(t *testing.T) {
	periodEnds := map[RejectionReason]time.Time{
		ReasonMonthlyQuota: time.Date(2026, 4, 1, 0, 0, 0, 0, time.UTC),
		ReasonDailyQuota:   time.Date(2026, 3, 29, 0, 0, 0, 0, time.UTC),
		ReasonStorageQuota: time.Date(2026, 3, 29, 0, 0, 0, 0, time.UTC),
	}
	for i, kind := range quotaPeriodKinds {
		for quota, wantLow := range map[int64]int64{1: 1, 5: 4, 9: 8, 11: 9, 40: 36, 1000: 900} {
			for seed := range uint64(testenv.IterationCount(4, 100)) {
				l := Limits{Rate: 100_000, Burst: 100_000, MaxConcurrent: 30}
				l.QuotaLimits[i] = quota
				sim := newSimulation(t, seed, 3, map[string]Limits{"a": l}, fastNetwork, noBug)
				r := request{messageCount: 1 + int64(seed%2*6), isLow: true}
				if kind.reason == ReasonStorageQuota {
					r.messageCount, r.storageUnits = 1, 1
				}
				early := int64(0)
				for _, n := range sim.nodes[:min(3, quota/10)] {
					urgent := &request{account: "a", messageCount: 1, storageUnits: r.storageUnits}
					sim.schedule(0, n, func() { n.serve(urgent) })
					early += sim.awaitRequest(urgent).acquiredTokens
				}
				low, rejection := sim.sendUntilLongWait(t, r)
				late := rejection.RetryAfter - periodEnds[kind.reason].Sub(simStartTime.Add(sim.now))
				r.isLow = false
				urgent, _ := sim.sendUntilLongWait(t, r)
				if early+low != wantLow || urgent != quota-wantLow || rejection.Reason != kind.reason ||
					rejection.LeavesHeadroom != (quota > 1) || late < 0 || late > 2*time.Second {
					t.Errorf("%v quota of %d, seed %d: accepted %d urgent, %d low and %d urgent; low got %+v",
						kind.reason, quota, seed, early, low, urgent, rejection)
				}
				sim.close()
			}
		}
	}
}

func TestLowPriorityLeavesHeadroomOfQuotasUnderFaults(t *testing.T) {
	f := allFaults
	f.enforceLocallyWithoutQuorum, f.meanTimeBetweenPlanChanges = false, 0
	seedCount, nearLimitCount := testenv.IterationCount(4, 200), 0
	for seed := range uint64(seedCount) {
		l := Limits{Rate: 400, Burst: 400, MaxConcurrent: 40, TimeZone: "Europe/Berlin"}
		l.QuotaLimits[1+seed%2] = 200
		sim := newSimulation(t, seed, 3, map[string]Limits{"a": l}, f, noBug)
		// Urgent messages come late, so that they make nodes prefetch from the headroom.
		sim.repeatAtRandomIntervals(200*time.Millisecond, func() {
			n, r := sim.randomNode(), &request{account: "a", messageCount: 1, storageUnits: 1}
			r.isLow = sim.lowMessagesByDate[dateInBerlin(sim.now)] < 150 || sim.trueWithProbability(0.98)
			sim.schedule(0, n, func() { n.serve(r) })
		})
		sim.runUntil(8 * time.Minute)
		lowByDate, allByDate := sim.lowMessagesByDate, sim.acceptedByDay("a")
		if seed%2 == 1 {
			lowByDate, allByDate = sim.lowStorageUnitsByDate, sim.storageUnitsByDate
		}
		for date, low := range lowByDate {
			if low > 180 || allByDate[date] > 200 {
				t.Errorf("seed %d, %s: %d accepted, %d of them low", seed, date, allByDate[date], low)
			}
			if low > 150 {
				nearLimitCount++
			}
		}
		sim.close()
	}
	if nearLimitCount < seedCount/2 {
		t.Errorf("only %d days of %d seeds came near the limit", nearLimitCount, seedCount)
	}
}

func TestHeadroomOfQuotaFollowsPlanChanges(t *testing.T) {
	l := Limits{Rate: 1000, Burst: 1000, MaxConcurrent: 20, QuotaLimits: [3]int64{100}}
	sim := newFaultFreeSimulation(t, l)
	var percents []int64
	for _, n := range sim.nodes {
		n.client.cfg.OnQuotaThreshold = func(_ string, p int64) { percents = append(percents, p) }
	}
	for _, c := range []struct{ quota, want int64 }{{100, 90}, {200, 90}, {190, 0}, {210, 9}} {
		l.QuotaLimits[0] = c.quota
		sim.changePlan("a", l)
		sim.runUntil(sim.now + time.Second)
		if got, _ := sim.sendUntilLongWait(t, request{messageCount: 7, isLow: true}); got != c.want {
			t.Errorf("quota of %d: accepted %d more, want %d", c.quota, got, c.want)
		}
	}
	if !slices.Equal(percents, []int64{80, 80}) {
		t.Errorf("got notifications at %v %%, want 80 for each of the first two quotas", percents)
	}
}

func TestRejectionsAtHeadroomCostNoMoreLeaseRequestsThanOthers(t *testing.T) {
	countCommands := func(lowProbability float64) int {
		f := fastNetwork
		f.lowPriorityProbability = lowProbability
		l := Limits{Rate: 1000, Burst: 1000, MaxConcurrent: 20, QuotaLimits: [3]int64{100}}
		sim := newSimulation(t, 1, 3, map[string]Limits{"a": l}, f, noBug)
		sim.generateLoad("a", func() *simNode { return sim.nodes[0] }, 5*time.Millisecond)
		sim.runUntil(10 * time.Second)
		before := sim.commandCount
		sim.runUntil(70 * time.Second)
		return sim.commandCount - before
	}
	low, normal := countCommands(1), countCommands(0)
	t.Logf("%d lease requests in a minute for low messages, %d for normal ones", low, normal)
	if low > normal*5/4 {
		t.Error("too many for low messages")
	}
}

// Release 0.3.0 applies the same commands, and saves the long wait.
func TestShortQuotaWaitIsSentButNotReplicated(t *testing.T) {
	s, nodes := NewState(), []uint16{1, 2}
	limitsOf := func(string) (Limits, bool) {
		return Limits{Rate: 1000, Burst: 1000, MaxConcurrent: 20, QuotaLimits: [3]int64{100}}, true
	}
	var req *Request
	var resp Response
	for i, report := range []AccountLeaseReport{
		{NeededTokens: 2}, {SpentTokens: 88, NeededLowTokens: 1, HasLowDemand: true},
	} {
		report.Account, report.WantedSlots = "a/2026-03", 1
		s.Apply(1, &Request{Node: nodes[i], Session: 1}, limitsOf)
		req = &Request{Node: nodes[i], Session: 1, Seq: 1, ReachableNodes: nodes,
			Reports: []AccountLeaseReport{report}}
		resp, _ = s.Apply(1, req, limitsOf)
	}
	wait := func(r Response) time.Duration {
		return time.Duration(r.Grants[0].LowRetryAfterMillis) * time.Millisecond
	}
	repeated, _ := s.CachedResponse(req)
	if saved := s.Sessions[2].LastResponse; wait(resp) > time.Second || wait(repeated) > time.Second ||
		wait(saved) < 31*24*time.Hour {
		t.Errorf("sent %v, repeated %v and saved %v", wait(resp), wait(repeated), wait(saved))
	}
	req.ReachableNodes = []uint16{2}
	if resp, _ = s.CachedResponse(req); wait(resp) < 31*24*time.Hour {
		t.Errorf("got %v although the node with the tokens is unreachable", wait(resp))
	}
}

// Three units are left below the headroom. The other nodes serve only requests without messages,
// for which Admit prefetches tokens.
func TestLowPriorityGetsFinalAnswerWhileOtherNodesServeReads(t *testing.T) {
	for units, want := range map[int64]int64{1: 3, 3: 1, 5: 0} {
		for seed := range uint64(4) {
			l := Limits{Rate: 1000, Burst: 1000, MaxConcurrent: 20, QuotaLimits: [3]int64{2: 1000}}
			sim := newSimulation(t, seed, 3, map[string]Limits{"a": l}, fastNetwork, noBug)
			send := func(units int64) *request {
				n, r := sim.nodes[0], &request{account: "a", messageCount: 1, storageUnits: units, isLow: true}
				sim.schedule(0, n, func() { n.serve(r) })
				return sim.awaitRequest(r)
			}
			send(897)
			sim.repeatAtRandomIntervals(50*time.Millisecond, func() {
				n := sim.nodes[1+sim.rng.IntN(2)]
				sim.schedule(0, n, func() {
					n.startTask(func() {
						p, _ := n.client.Admit(t.Context(), "a", l)
						p.Release()
					})
				})
			})
			sim.runUntil(10 * time.Second)
			var accepted int64
			var last Decision
			for i := 0; i < 6 && last.RetryAfter <= time.Minute; i++ {
				sim.runUntil(sim.now + time.Second)
				r := send(units)
				accepted, last = accepted+r.acquiredTokens, r.decision()
			}
			if accepted != want || last.RetryAfter <= time.Minute {
				t.Errorf("%d units, seed %d: accepted %d, want %d; then got %+v", units, seed, accepted, want, last)
			}
			sim.close()
		}
	}
}

// A newsletter on the first node ignores Retry-After, and every node gets urgent messages.
func TestRejectedLowPriorityCostsOneLeaseRequestPerSecond(t *testing.T) {
	for name, used := range map[string]int64{"headroom left": 90_000, "nothing left": 100_000} {
		l := Limits{Rate: 1_000_000, Burst: 1_000_000, MaxConcurrent: 50, QuotaLimits: [3]int64{100_000}}
		sim := newFaultFreeSimulation(t, l)
		sim.awaitRequest(sim.send(sim.nodes[0], "a", used))
		sim.generateLoad("a", sim.randomNode, 50*time.Millisecond)
		sim.repeatAtRandomIntervals(10*time.Millisecond, func() { sim.send(sim.nodes[0], "a", 1).isLow = true })
		sim.runUntil(10 * time.Second)
		var lowRequests, urgentWaitsElsewhere int
		sim.onApply = func(batch []proposal, _ []Response) {
			for _, p := range batch {
				for _, report := range p.request.Reports {
					if report.NeededLowTokens > 0 {
						lowRequests++
					}
					if report.Account != "a" && report.NeededTokens > 0 && p.request.Node != sim.nodes[0].id {
						urgentWaitsElsewhere++
					}
				}
			}
		}
		sim.runUntil(70 * time.Second)
		if lowRequests > 60 || used < 100_000 && urgentWaitsElsewhere > 0 {
			t.Errorf("%s: %d lease requests for low messages in a minute; other nodes ran out of tokens %d times",
				name, lowRequests, urgentWaitsElsewhere)
		}
		sim.close()
	}
}

func TestRejectionOfOnePriorityDoesNotClearThatOfAnother(t *testing.T) {
	var r cachedLeaseRejection
	r.updateFromGrant(&LeaseGrant{Reason: ReasonRateLimit, RetryAfterMillis: 5000}, 0, 0)
	r.updateFromGrant(&LeaseGrant{LowReason: ReasonRateLimit, LowRetryAfterMillis: 5000}, 0, 0)
	if !r.isUnexpired(0) {
		t.Error("a response without tokens cleared the rejection")
	}
	r.updateFromGrant(&LeaseGrant{Tokens: 1}, 0, 0)
	if r.isUnexpired(0) || !r.low.isUnexpired(0) {
		t.Errorf("after a grant: got %+v, want only the low rejection", r)
	}
}
