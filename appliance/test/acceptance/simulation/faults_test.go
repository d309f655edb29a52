package simulation

import (
	"os"
	"time"

	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/raftstate/failover"
)

// fault is an infrastructure failure or an operator action. When inject returns, the fault has
// ended and all nodes are running, but the cluster may not have recovered yet.
//
// inject also checks that the fault had an effect. Faults that stop a node or the database skip
// this check, because a stop always has an effect.
type fault struct {
	name   string
	inject func(c *testCluster, node uint16)
}

var commonFaults = []fault{
	{"restart", (*testCluster).restart},
	{"kill", (*testCluster).killAndRestart},
	{"kill a node for good", (*testCluster).killUntilRecovered},
	{"kill the leader", func(c *testCluster, _ uint16) { c.killAndRestart(c.WaitForLeader()) }},
	{"isolate the leader", func(c *testCluster, _ uint16) { c.isolate(c.WaitForLeader()) }},
	{"stop the database", (*testCluster).stopDatabase},
	{"partition from the database", (*testCluster).partitionFromDatabase},
	{"partition two followers", (*testCluster).partitionFollowers},
	{"partition from the other nodes", (*testCluster).partitionFromPeers},
	{"lose a disk in a database outage", func(c *testCluster, n uint16) {
		c.loseNodeDuringDatabaseOutage(n, func() { c.killAndEraseDisk(n) })
	}},
}

// After lostNodeFault, not all nodes are running, so it must be the last.
var lostNodeFault = fault{"lose a node that never returns", func(c *testCluster, n uint16) {
	c.loseNodeForGood(n)
	time.Sleep(failover.Target)
}}

func (c *testCluster) loseNodeForGood(n uint16) {
	c.lostNode.Store(uint32(n))
	c.recorder.update(func(h *runHistory) { h.nodeLostAt = time.Now() })
	c.killAndEraseDisk(n)
}

func (c *testCluster) sleepRandomDuration(minDuration, maxDuration time.Duration) {
	time.Sleep(randomDuration(c.random, minDuration, maxDuration))
}

// sleepForFaultDuration sleeps for a random time between one second and one minute. Half of the
// faults end around the time at which other nodes take over.
func (c *testCluster) sleepForFaultDuration() {
	longest := []time.Duration{2 * failover.QueueTakeover, time.Minute}[c.random.IntN(2)]
	c.sleepRandomDuration(time.Second, longest)
}

// expectOtherNodesAvailable records that the nodes other than n have to accept messages until the
// returned function is called.
func (c *testCluster) expectOtherNodesAvailable(n uint16) (endExpectation func()) {
	start := time.Now()
	return func() {
		c.recorder.update(func(h *runHistory) {
			for _, otherNode := range []uint16{nextNode(n), nextNode(nextNode(n))} {
				h.requiredUptimeByNode[otherNode] = append(h.requiredUptimeByNode[otherNode], period{start, time.Now()})
			}
		})
	}
}

func (c *testCluster) restart(n uint16) {
	defer c.expectOtherNodesAvailable(n)()
	defer c.recordPeriod(func(h *runHistory) *periods { return &h.gracefulStops })()
	c.Stop(n)
	c.sleepRandomDuration(0, 5*time.Second)
	c.StartWithoutWaiting(n)
}

func (c *testCluster) killAndRestart(n uint16) {
	defer c.expectOtherNodesAvailable(n)()
	c.Kill(n)
	c.sleepForFaultDuration()
	c.StartWithoutWaiting(n)
}

// killAndRestartSoon is for a single node, whose messages would all expire in a longer fault.
func (c *testCluster) killAndRestartSoon(n uint16) {
	c.Kill(n)
	c.sleepRandomDuration(0, 5*time.Second)
	c.StartWithoutWaiting(n)
}

// killUntilRecovered keeps a node down for so long that only the other nodes can send its messages
// in time.
func (c *testCluster) killUntilRecovered(n uint16) {
	defer c.expectOtherNodesAvailable(n)()
	c.Kill(n)
	time.Sleep(failover.Target + criticalSendDelay)
	c.StartWithoutWaiting(n)
}

// healNetwork ends all partitions. What was sent into them arrives at this instant.
func (c *testCluster) healNetwork() {
	c.recorder.update(func(h *runHistory) { h.healedAt = append(h.healedAt, time.Now()) })
	c.network.Heal()
}

func (c *testCluster) awaitNoLeader(n uint16) {
	c.awaitStatus("the node has lost its leader", []uint16{n}, func(s monitor.Status) bool {
		return s.Raft.Leader == 0
	})
}

// isolate cuts a node off from every other host, except that clients can still reach the node.
func (c *testCluster) isolate(n uint16) {
	defer c.expectOtherNodesAvailable(n)()
	c.recorder.recordQuorumLost(n)
	defer c.expectIsolation(n)()
	c.network.Isolate(appliancetest.HostName(n))
	c.awaitNoLeader(n)
	if _, err := c.Nodes[n].Admin.ForceBreaker(c.t.Context(), "email", "auto"); err == nil {
		c.t.Errorf("seed %d: node %d changed the replicated state without a quorum", c.seed, n)
	}
	c.sleepForFaultDuration()
	c.healNetwork()
}

// partitionFromPeers cuts node n off from the other nodes. Its connections to API clients, the
// database and the webhook receivers keep working.
func (c *testCluster) partitionFromPeers(n uint16) {
	defer c.expectOtherNodesAvailable(n)()
	defer c.recordPeriod(func(h *runHistory) *periods { return &h.peerPartitions })()
	c.recorder.recordQuorumLost(n)
	c.network.Partition(appliancetest.HostName(n), appliancetest.HostName(nextNode(n)))
	c.network.Partition(appliancetest.HostName(n), appliancetest.HostName(nextNode(nextNode(n))))
	c.awaitNoLeader(n)
	c.sleepForFaultDuration()
	c.healNetwork()
}

// partitionFollowers cuts the link between the two followers. That must not cause an election,
// because both still reach the leader.
func (c *testCluster) partitionFollowers(uint16) {
	leader, followers := c.WaitForLeader(), c.Followers()
	c.network.Partition(appliancetest.HostName(followers[0]), appliancetest.HostName(followers[1]))
	c.awaitStatus("the followers cannot reach each other", followers, func(s monitor.Status) bool {
		return !allAreVoters(s)
	})
	c.sleepRandomDuration(5*time.Second, 15*time.Second)
	if now := c.WaitForLeader(); now != leader {
		c.t.Errorf("seed %d: the leader changed from %d to %d", c.seed, leader, now)
	}
	c.healNetwork()
}

func (c *testCluster) partitionFromDatabase(n uint16) {
	defer c.expectOtherNodesAvailable(n)()
	defer c.recordPeriod(func(h *runHistory) *periods { return &h.databasePartitions })()
	c.network.Partition(appliancetest.HostName(n), c.postgres.Host())
	c.awaitStatus("the node cannot reach the database", []uint16{n}, func(s monitor.Status) bool {
		return !s.Store.Up || s.Store.ForwardsViaPeers
	})
	c.sleepForFaultDuration()
	c.healNetwork()
}

func (c *testCluster) awaitDatabaseDown() {
	c.awaitStatus("the nodes report the database as down", allNodes, func(s monitor.Status) bool { return !s.Store.Up })
}

func (c *testCluster) stopDatabase(uint16) {
	// Expect all three nodes to stay available. expectOtherNodesAvailable(n) covers every node
	// except n, so calling it for two different nodes covers all three.
	for _, n := range allNodes[:2] {
		defer c.expectOtherNodesAvailable(n)()
	}
	defer c.expectOutage()()
	endCrash := c.recordPeriod(func(h *runHistory) *periods { return &h.databaseCrashes })
	c.postgres.Kill()
	c.awaitDatabaseDown()
	c.sleepForFaultDuration()
	endCrash()
	c.postgres.Start()
}

func (c *testCluster) eraseDisk(n uint16) { c.must("erase a disk", os.RemoveAll(c.configs[n].DataDir)) }

// killAndEraseDisk kills a node and erases its disk.
func (c *testCluster) killAndEraseDisk(n uint16) {
	c.Kill(n)
	c.recorder.update(func(h *runHistory) { h.diskLostAt[n] = time.Now() })
	c.eraseDisk(n)
}

// loseNodeDuringDatabaseOutage stops the database and waits until the WALs have a backlog. It then
// calls loseNode, which must take down the node with ID n. Finally, it restarts the database and
// starts a replacement node. These last two steps run in random order.
func (c *testCluster) loseNodeDuringDatabaseOutage(n uint16, loseNode func()) {
	endOutage := c.expectOutage()
	c.postgres.Stop(pgtest.StopFast)
	c.awaitStatus("the WALs have a backlog", allNodes, func(s monitor.Status) bool {
		return s.WAL.OldestAgeSeconds > 2
	})
	loseNode()
	recoverySteps := []func(){c.postgres.Start, func() { c.StartWithoutWaiting(n) }}
	firstIndex := c.random.IntN(2)
	recoverySteps[firstIndex]()
	c.sleepRandomDuration(0, 10*time.Second)
	recoverySteps[1-firstIndex]()
	endOutage()
	c.awaitStored()
}
