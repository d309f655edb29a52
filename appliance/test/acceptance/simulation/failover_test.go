package simulation

import (
	"slices"
	"testing"
	"time"

	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/raftstate/failover"
)

// This file has the failovers and restores that lose commits, and what the swarm's rules make of them.

var (
	failoverFault = fault{"fail over to a lagging standby", func(c *testCluster, _ uint16) {
		c.failOver(func() {})
		time.Sleep(failover.Target) // at first, the nodes still report the database as up
	}}

	failoverWithLostDiskFault = fault{"lose a disk and fail over", func(c *testCluster, n uint16) {
		defer c.expectOutage()()
		c.failOver(func() {
			c.killAndEraseDisk(n)
			c.sleepUnlessFailuresCoincide()
		})
		c.StartWithoutWaiting(n)
		time.Sleep(2 * failover.Target) // the follower waits for the node, which seems to be back
	}}

	// lostZoneFault is like lostNodeFault, but the node takes the primary with it.
	lostZoneFault = fault{"lose a node that never returns, and fail over", func(c *testCluster, n uint16) {
		c.failOver(func() {
			c.loseNodeForGood(n)
			c.sleepUnlessFailuresCoincide()
		})
		time.Sleep(failover.Target)
	}}

	restoreFault = fault{"restore the database", (*testCluster).restoreDatabase}
)

// sleepUnlessFailuresCoincide returns at once half of the time. Otherwise the lost node's follower
// may have the time to take over.
func (c *testCluster) sleepUnlessFailuresCoincide() {
	if chance(c.random, 0.5) {
		c.sleepRandomDuration(0, failover.Target)
	}
}

// failOver promotes a standby that lacks the last few seconds of commits. It calls beforehand just
// before that, and returns the old primary, which is stopped.
func (c *testCluster) failOver(beforehand func()) (oldPrimary *pgtest.Postgres) {
	// The failover will lose the commits made from now on. A delivery's outcome is committed
	// shortly after the delivery, so the outcome of a delivery that has just happened can be lost
	// too. The recorded failover period therefore starts one second in the past.
	start := time.Now().Add(-time.Second)
	standby := c.postgres.StartStandby()
	c.postgres.DetachStandby(standby)
	c.sleepRandomDuration(2*time.Second, 10*time.Second)
	if !pollUntil(func() bool { return len(c.readRows(c.postgres)) > len(c.readRows(standby)) }) {
		c.t.Errorf("seed %d: the standby does not lag", c.seed)
	}

	beforehand()
	c.postgres.FailOver(standby)
	c.recorder.update(func(h *runHistory) {
		h.failovers = append(h.failovers, period{start, time.Now().Add(time.Millisecond)})
	})
	c.awaitStored()
	return standby
}

// restoreDatabase follows the manual with a backup that is so recent that the WALs still have every
// message that it lacks. Nobody repeats a stop.
func (c *testCluster) restoreDatabase(n uint16) {
	defer c.expectOutage()()
	start := time.Now().Add(-time.Second) // as in failOver
	backup := c.postgres.Backup()
	c.sleepRandomDuration(2*time.Second, 10*time.Second)

	c.postgres.Stop(pgtest.StopFast)
	c.recorder.update(func(h *runHistory) {
		h.failovers = append(h.failovers, period{start, time.Now().Add(time.Millisecond)})
	})
	time.Sleep(failover.Target) // until the nodes have noticed
	c.postgres.RestoreFrom(backup)

	admin := c.Nodes[n].Admin
	c.must("adopt the backup", admin.TakeDatabaseOwnership(c.t.Context()))
	c.awaitStatus("the nodes use the backup", allNodes, func(s monitor.Status) bool { return s.Store.Up })
	time.Sleep(failover.Target) // until the nodes have stored their messages again
	c.must("release the held messages", admin.ReleasePausedMessages(c.t.Context()))
}

var threeNodesWithRestores = deployment{
	name: "restore", nodeIDs: allNodes, faults: []fault{restoreFault}, minFaultCount: 1, nodeLoss: lostNodeFault,
	command: "make test PKG=" + thisPackage + " RUN=TestSwarmWithRestores",
}

func TestSwarmWithRestores(t *testing.T) {
	testenv.SkipIfShort(t)
	newCoverage(t).runSwarms(t, threeNodesWithRestores, seedRange(1, 1))
}

var threeNodesWithFailovers = deployment{
	name: "failover", nodeIDs: allNodes,
	faults: []fault{failoverFault, failoverWithLostDiskFault}, minFaultCount: 1, nodeLoss: lostZoneFault,
	command: "make test PKG=" + thisPackage + " RUN=TestSwarmWithFailovers",
}

func TestSwarmWithFailovers(t *testing.T) {
	testenv.SkipIfShort(t)
	newCoverage(t).runSwarms(t, threeNodesWithFailovers, seedRange(1, 4))
}

// rulesDespiteLostCommits names the rules that also hold for a message of which a failover may have
// lost an outcome or a report. All rules hold for later messages.
var rulesDespiteLostCommits = []string{
	"nothing is lost", "pending messages arrive", "sent is true", "send_at",
	"nothing is sent after its TTL", "messages expire in time", "lists and lookups agree", "signatures",
	"valid messages are accepted", "rejected messages are not sent", "accounts are separate",

	"a cancellation stops attempts", "a campaign stops", "canceled has a cause",
	"a cancellation spares later messages", "a cancellation spares other accounts",
	"an opt-out stops attempts", "suppressed addresses get nothing", "suppressed has a cause", "STOP and START",
	"START spares later messages", "a removal spares later messages", "STOP spares other accounts",
	"erasure", "deletion",
}

// mayHaveLostCommits reports whether a failover may have lost something about a message that the
// current rule depends on.
func (c *checker) mayHaveLostCommits(m *plannedMessage) bool {
	if m == nil || slices.Contains(rulesDespiteLostCommits, c.ruleName) {
		return false
	}
	return slices.ContainsFunc(c.submissionsOf[m.submittedAs()], func(s submissionAttempt) bool {
		return c.failovers.anyOverlaps(s.start, afterTheRun)
	})
}

// mayHaveLostKey reports whether a message that was sent has become a duplicate. A failover can lose
// both messages with an idempotency key, and the second may then be stored again first.
func (c *checker) mayHaveLostKey(id string) bool {
	m := c.byID[id]
	return m != nil && m.is("duplicate") && c.failovers.anyOverlaps(m.AcceptedAt, afterTheRun)
}

// mayBeOfLostResend is mayHaveLostKey for a resend, whose request has the ID of the original webhook.
func (c *checker) mayBeOfLostResend(r vendorRequest) bool {
	if r.route != routeURL || !c.failovers.anyOverlaps(r.start, afterTheRun) {
		return false
	}
	for id, m := range c.byID {
		if m.ResendOf != "" && c.mayHaveLostKey(id) && !m.AcceptedAt.After(r.start) &&
			c.webhookID(m) == r.id && m.To == c.destinationOf(r) {
			return true
		}
	}
	return false
}

// mayHaveLostDeliveries reports whether a request may be for a delivery that a failover has lost. If
// its event has been stopped, that is stored again as canceled and maybe_sent, and so without deliveries.
func (c *checker) mayHaveLostDeliveries(r vendorRequest) bool {
	return len(c.failovers) > 0 && r.message.route == routeEvent &&
		slices.ContainsFunc(c.messages, func(m *storedMessage) bool {
			return m.planned == r.message && m.isEvent() && m.is("canceled") && m.MaybeSent &&
				c.failovers.anyOverlaps(m.AcceptedAt, afterTheRun)
		})
}

// mayBeLost reports whether a failover may have undone a change that is no stop. Of those, only the
// entries that a bounce, a report or a provider's response adds are in the database.
func (c *checker) mayBeLost(s setting, p period) bool {
	return slices.Contains(suppressionSettings, s.name) && c.failovers.anyOverlaps(p.start, p.end)
}

// mayBeErasedBeforeFailover reports whether a failover may have lost a change to an address's entries
// that an erasure has since removed from the journal.
func (c *checker) mayBeErasedBeforeFailover(address string, change period) bool {
	for _, lost := range filter(c.failovers, change.overlaps) {
		for _, e := range c.swarm.erasures {
			if e.address == address && e.overlaps(period{change.start, lost.end}) {
				return true
			}
		}
	}
	return false
}

// mayPrecedeRepair reports whether a failover may have lost a report's message, and the report may have
// arrived before that was stored again.
func (c *checker) mayPrecedeRepair(r deliveryReport) bool {
	return c.faults.anyOverlaps(r.start, r.start) &&
		slices.ContainsFunc(c.submissionsOf[r.message.submittedAs()], func(s submissionAttempt) bool {
			return c.failovers.anyOverlaps(s.start, r.start)
		})
}
