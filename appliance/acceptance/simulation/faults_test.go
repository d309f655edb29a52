package simulation

import (
	"os"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/monitor"
	"forebay/sink/sinktest"
)

// fault is something that happens to the infrastructure, or that an operator does to it. When
// inject returns, the cause is gone and all nodes run, but the cluster may still have to recover.
// A fault checks that it had an effect, unless stopping a node or the database makes that obvious.
type fault struct {
	name   string
	inject func(c *testCluster, node uint16)
}

var commonFaults = []fault{
	{"restart", (*testCluster).restart},
	{"kill", (*testCluster).killAndRestart},
	{"kill the leader", func(c *testCluster, _ uint16) { c.killAndRestart(c.Leader()) }},
	{"isolate the leader", func(c *testCluster, _ uint16) { c.isolate(c.Leader()) }},
	{"stop the database", (*testCluster).stopDatabase},
	{"partition from the database", (*testCluster).partitionFromDatabase},
	{"partition two followers", (*testCluster).partitionFollowers},
	{"partition from the other nodes", (*testCluster).partitionFromPeers},
	{"lose a disk in a database outage", func(c *testCluster, n uint16) {
		c.duringDatabaseOutage(n, func() { c.loseMachine(n) })
	}},
}

func (c *testCluster) sleepBetween(low, high time.Duration) { time.Sleep(between(c.random, low, high)) }

// sleepThroughFault waits for a time that may or may not be long enough for other nodes to take
// over a silent node's queue, which they do after 45 s.
func (c *testCluster) sleepThroughFault() { c.sleepBetween(time.Second, time.Minute) }

// othersStayAvailable records that the nodes other than n have to accept messages until the
// returned function is called.
func (c *testCluster) othersStayAvailable(n uint16) (end func()) {
	start := time.Now()
	return func() {
		c.recorder.update(func(h *history) {
			for _, other := range []uint16{next(n), next(next(n))} {
				h.available[other] = append(h.available[other], period{start, time.Now()})
			}
		})
	}
}

func (c *testCluster) restart(n uint16) {
	defer c.othersStayAvailable(n)()
	c.Stop(n)
	c.sleepBetween(0, 5*time.Second)
	c.Launch(n)
}

func (c *testCluster) killAndRestart(n uint16) {
	defer c.othersStayAvailable(n)()
	c.Kill(n)
	c.sleepThroughFault()
	c.Launch(n)
}

func (c *testCluster) awaitNoLeader(n uint16) {
	c.awaitStatus("the node has lost its leader", []uint16{n}, func(s monitor.Status) bool {
		return s.Raft.Leader == 0
	})
}

// isolate cuts a node off from everything but its clients.
func (c *testCluster) isolate(n uint16) {
	defer c.othersStayAvailable(n)()
	c.recorder.quorumLost(n)
	c.network.Isolate(appliancetest.HostName(n))
	c.awaitNoLeader(n)
	if _, err := c.Nodes[n].Admin.ForceBreaker(c.t.Context(), "email", "auto"); err == nil {
		c.t.Errorf("seed %d: node %d changed the replicated state without a quorum", c.seed, n)
	}
	c.sleepThroughFault()
	c.network.Heal()
}

// partitionFromPeers leaves a node its clients, the database and the receivers.
func (c *testCluster) partitionFromPeers(n uint16) {
	defer c.othersStayAvailable(n)()
	c.recorder.quorumLost(n)
	c.network.Partition(appliancetest.HostName(n), appliancetest.HostName(next(n)))
	c.network.Partition(appliancetest.HostName(n), appliancetest.HostName(next(next(n))))
	c.awaitNoLeader(n)
	c.sleepThroughFault()
	c.network.Heal()
}

// partitionFollowers must not cause an election, because both followers still reach the leader.
func (c *testCluster) partitionFollowers(uint16) {
	leader, followers := c.Leader(), c.Followers()
	c.network.Partition(appliancetest.HostName(followers[0]), appliancetest.HostName(followers[1]))
	c.awaitStatus("the followers miss each other", followers, func(s monitor.Status) bool {
		return !allAreVoters(s)
	})
	c.sleepBetween(5*time.Second, 15*time.Second)
	if now := c.Leader(); now != leader {
		c.t.Errorf("seed %d: the leader changed from %d to %d", c.seed, leader, now)
	}
	c.network.Heal()
}

func (c *testCluster) partitionFromDatabase(n uint16) {
	defer c.othersStayAvailable(n)()
	c.network.Partition(appliancetest.HostName(n), c.postgres.Host())
	c.awaitStatus("the node misses the database", []uint16{n}, func(s monitor.Status) bool {
		return !s.Store.Up || s.Store.Partitioned
	})
	c.sleepThroughFault()
	c.network.Heal()
}

func (c *testCluster) awaitDatabaseDown() {
	c.awaitStatus("the nodes miss the database", allNodes, func(s monitor.Status) bool { return !s.Store.Up })
}

func (c *testCluster) stopDatabase(uint16) {
	for _, n := range allNodes[:2] { // any two calls cover all three nodes
		defer c.othersStayAvailable(n)()
	}
	c.postgres.Kill()
	c.awaitDatabaseDown()
	c.sleepThroughFault()
	c.postgres.Start()
}

func (c *testCluster) eraseDisk(n uint16) { c.must("erase a disk", os.RemoveAll(c.configs[n].DataDir)) }

// loseMachine ends a node without warning, and its disk with it.
func (c *testCluster) loseMachine(n uint16) {
	c.Kill(n)
	c.recorder.update(func(h *history) { h.diskLost[n] = time.Now() })
	c.eraseDisk(n)
}

// duringDatabaseOutage calls lose while the WALs have messages that the database lacks. After that,
// node n is down. The database and a replacement for n return in random order.
func (c *testCluster) duringDatabaseOutage(n uint16, lose func()) {
	c.postgres.Stop(sinktest.StopFast)
	c.awaitStatus("the WALs have a backlog", allNodes, func(s monitor.Status) bool {
		return s.WAL.OldestAgeSeconds > 2
	})
	lose()
	returns := []func(){c.postgres.Start, func() { c.Launch(n) }}
	first := c.random.IntN(2)
	returns[first]()
	c.sleepBetween(0, 10*time.Second)
	returns[1-first]()
	c.awaitStored()
}
