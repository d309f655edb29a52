//go:build system

package simulation

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/raftstate/peernet"
	"forebay/wal"
)

// rareFaults lists the disruptions that the simulation injects only rarely: the operating
// procedures from the manual, and combinations of faults.
var rareFaults = []fault{
	{"isolate", (*testCluster).isolate},
	{"kill two nodes", (*testCluster).killTwoNodes},
	{"rolling restart", func(c *testCluster, n uint16) { c.forEachNodeInTurn(n, c.restart) }},
	{"replace a machine", (*testCluster).replaceMachine},
	{"remove a node and add it again", (*testCluster).removeAndReaddMember},
	{"restore each node in turn", func(c *testCluster, n uint16) { c.forEachNodeInTurn(n, c.backUpAndRestore) }},
	{"restore all nodes together", (*testCluster).restoreAllFromBackups},
	{"salvage a corrupt WAL", (*testCluster).salvageWAL},
	{"replace the certificate authority", (*testCluster).replaceCA},
	{"point another cluster at the database", (*testCluster).startForeignClusterNode},
	{"hang the database", (*testCluster).hangDatabase},
	{"crash the database without synchronous commit", (*testCluster).crashDatabaseWithAsyncCommit},
	failoverFault,
	{"bring the old primary back", (*testCluster).bringOldPrimaryBack},
	{"return after the replica was stored", (*testCluster).restartAfterReplicaIsDrained},
	{"isolate a node that has a backlog", (*testCluster).isolateNodeWithBacklog},
	{"lose the follower and then the node", func(c *testCluster, n uint16) {
		c.loseTwoMachinesInSequence(nextNode(n), n)
	}},
	{"lose the node and then its follower", func(c *testCluster, n uint16) {
		c.loseTwoMachinesInSequence(n, nextNode(n))
	}},
	{"lose the follower two minutes after the node", (*testCluster).destroyNodeThenWALFollower},
	{"lose a node while its follower is unreachable", (*testCluster).loseNodeWhileFollowerIsIsolated},
	failoverWithLostDiskFault,
}

func (c *testCluster) forEachNodeInTurn(firstNode uint16, action func(n uint16)) {
	for _, n := range []uint16{firstNode, nextNode(firstNode), nextNode(nextNode(firstNode))} {
		action(n)
		c.awaitHealthy()
	}
}

func (c *testCluster) killTwoNodes(n uint16) {
	defer c.expectOutage()()
	c.recorder.recordQuorumLost(allNodes...)
	c.Kill(n)
	c.Kill(nextNode(n))
	c.sleepForFaultDuration()
	c.StartWithoutWaiting(n)
	c.StartWithoutWaiting(nextNode(n))
}

func (c *testCluster) replaceMachine(n uint16) {
	defer c.expectOtherNodesAvailable(n)()
	c.Stop(n)
	c.eraseDisk(n)
	c.StartWithoutWaiting(n)
}

func (c *testCluster) removeAndReaddMember(n uint16) {
	defer c.expectOtherNodesAvailable(n)()
	defer c.recordPeriod(func(h *runHistory) *periods { return &h.memberRemovals })()
	c.recorder.recordQuorumLost(n)
	admin := c.Nodes[nextNode(n)].Admin
	_, err := admin.RemoveMember(c.t.Context(), strconv.Itoa(int(n)))
	c.must("remove a node", err)
	c.sleepRandomDuration(0, 20*time.Second)
	_, err = admin.AddMember(c.t.Context(), cluster.MemberRequest{Node: n, Address: c.configs[n].Cluster.ListenAddress})
	c.must("add a node", err)
}

// restore stops node n and restores a backup, either to the node's existing disk or to an empty
// disk.
func (c *testCluster) restore(n uint16, backup []byte) {
	file := filepath.Join(c.t.TempDir(), "backup.zip")
	c.must("write a backup", os.WriteFile(file, backup, 0o600))
	c.Stop(n)
	if c.random.IntN(2) == 0 {
		c.eraseDisk(n)
	}
	_, err := recovery.Restore(c.t.Context(), c.configs[n].WithDerivedFields(),
		recovery.RestoreOptions{BackupFile: file})
	c.must("restore a backup", err)
}

func (c *testCluster) backUpAndRestore(n uint16) {
	defer c.expectOtherNodesAvailable(n)()
	backup := c.takeBackup(n)
	c.sleepRandomDuration(0, 5*time.Second)
	c.restore(n, backup)
	c.StartWithoutWaiting(n)
}

func (c *testCluster) restoreAllFromBackups(uint16) {
	// Pause the workload's changes to accounts. restoreAllFromBackups may erase the disks of all
	// nodes, which would lose any change made after the backups were taken.
	c.accounts.paused.Store(true)
	defer c.accounts.paused.Store(false)
	time.Sleep(accountChangeTimeout)
	c.recorder.recordQuorumLost(allNodes...)
	defer c.expectOutage()()
	backups := map[uint16][]byte{}
	for _, n := range allNodes {
		backups[n] = c.takeBackup(n)
	}
	for _, n := range allNodes {
		c.restore(n, backups[n])
	}
	for _, n := range allNodes {
		c.StartWithoutWaiting(n)
	}
}

// salvageWAL flips a bit in node n's WAL, and then rebuilds the WAL from the data that is still
// readable. It first stops the node gracefully, which moves all messages from the WAL to the store.
// The corruption therefore cannot lose a message.
func (c *testCluster) salvageWAL(n uint16) {
	defer c.expectOtherNodesAvailable(n)()
	c.Stop(n)
	dir := filepath.Join(c.configs[n].DataDir, "wal")
	tables, err := filepath.Glob(filepath.Join(dir, "db", "*.sst"))
	if err != nil || len(tables) == 0 {
		c.t.Fatalf("the WAL has no table: %v", err)
	}
	path := tables[c.random.IntN(len(tables))]
	table, err := os.ReadFile(path)
	c.must("read a table", err)
	table[len(table)/2] ^= 1
	c.must("corrupt a table", os.WriteFile(path, table, 0o600))
	// Salvage returns an error if it finds no corruption. A nil error therefore also proves that
	// Salvage detected the flipped bit.
	_, err = wal.Salvage(dir)
	c.must("salvage the WAL", err)
	c.StartWithoutWaiting(n)
}

// replaceCA replaces the certificate authority while the nodes run, following the three steps in
// the manual. It then resets all connections, so that the nodes have to reconnect with the new
// certificates.
func (c *testCluster) replaceCA(uint16) {
	newDir := c.t.TempDir()
	_, err := peernet.GenerateCertificates(newDir, newDir, allNodes)
	c.must("generate certificates", err)

	installCertFile := func(name string, dirs ...string) {
		var content []byte
		for _, dir := range dirs {
			part, err := os.ReadFile(filepath.Join(dir, name))
			c.must("read a certificate", err)
			content = append(content, part...)
		}
		tempPath := filepath.Join(newDir, "temporary")
		c.must("write a certificate", os.WriteFile(tempPath, content, 0o600))
		c.must("install a certificate", os.Rename(tempPath, filepath.Join(c.certsDir, name)))
	}

	installCertFile(peernet.CAFile, c.certsDir, newDir)
	for _, n := range allNodes {
		cert, key := peernet.NodeCertFileNames(n)
		installCertFile(cert, newDir)
		installCertFile(key, newDir)
		c.sleepRandomDuration(0, 5*time.Second)
	}
	installCertFile(peernet.CAFile, newDir)

	for _, n := range allNodes {
		c.network.ResetConnections(appliancetest.HostName(n))
	}
	time.Sleep(5 * time.Second) // Wait long enough for the nodes' status to show any peer that has become unreachable.
}

// startForeignClusterNode starts a node that belongs to another cluster, but has the same node ID
// and database URL as node n. The foreign node must not write to the database.
func (c *testCluster) startForeignClusterNode(n uint16) {
	foreignNode := appliancetest.Start(c.t, appliancetest.WithPostgres(c.postgres.URL()), func(cfg *config.Config) {
		cfg.NodeID = n
	})
	id := foreignNode.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
	foreignDatabaseDetected := pollUntil(func() bool {
		s, err := foreignNode.Admin.Status(c.t.Context())
		return err == nil && strings.Contains(s.Store.DownReason, "belongs to another cluster")
	})
	c.must("stop the foreign node", foreignNode.Stop())
	if _, stored := c.readRows(c.postgres)[id]; stored || !foreignDatabaseDetected {
		c.t.Errorf("seed %d: the foreign node stored its message: %v; reported the ownership conflict: %v",
			c.seed, stored, foreignDatabaseDetected)
	}
}

func (c *testCluster) hangDatabase(uint16) {
	defer c.expectOutage()()
	c.postgres.Pause()
	c.awaitDatabaseDown()
	c.sleepForFaultDuration()
	c.postgres.Resume()
}

func (c *testCluster) crashDatabaseWithAsyncCommit(n uint16) {
	c.postgres.ExecSQL("ALTER SYSTEM SET synchronous_commit = off")
	c.postgres.ExecSQL("SELECT pg_reload_conf()")
	c.sleepRandomDuration(time.Second, 5*time.Second)
	c.stopDatabase(n)
	c.awaitStored()
}

// bringOldPrimaryBack fails the database over to a new PostgreSQL primary, and starts the old
// primary again. It then restarts each node with a database URL that lists the old primary first.
// No node may use the old primary, although that server accepts writes.
func (c *testCluster) bringOldPrimaryBack(firstNode uint16) {
	oldPrimary := c.failOver(func() {})
	oldPrimary.Start()
	rowCountBefore := len(c.readRows(oldPrimary))
	c.forEachNodeInTurn(firstNode, func(n uint16) {
		c.Configure(n, appliancetest.WithPostgres(oldPrimary.MultiHostURL(c.postgres)))
		c.restart(n)
	})
	if rowCountAfter := len(c.readRows(oldPrimary)); rowCountAfter != rowCountBefore {
		c.t.Errorf("seed %d: the old primary had %d messages, and now has %d", c.seed, rowCountBefore, rowCountAfter)
	}
	oldPrimary.Stop(pgtest.StopFast)
}

// restartAfterReplicaIsDrained kills the given node and waits until another node has drained the
// replica of the killed node's WAL to the database. It then restarts the killed node with its old
// WAL.
func (c *testCluster) restartAfterReplicaIsDrained(n uint16) {
	endOutage := c.expectOutage()
	c.postgres.Stop(pgtest.StopFast)
	c.awaitDatabaseDown()
	c.Kill(n)
	c.postgres.Start()
	endOutage()
	c.awaitStored()
	c.StartWithoutWaiting(n)
}

// isolateNodeWithBacklog isolates node n while its WAL has undrained messages. The isolation lasts
// until another node has drained those messages from a replica of n's WAL. Afterward, node n drains
// the same messages a second time.
func (c *testCluster) isolateNodeWithBacklog(n uint16) {
	endOutage := c.expectOutage() // the second failure follows before the first is overcome
	c.network.Partition(appliancetest.HostName(n), c.postgres.Host())
	time.Sleep(5 * time.Second)
	c.recorder.recordQuorumLost(n)
	defer c.expectIsolation(n)()
	c.network.Isolate(appliancetest.HostName(n))
	endOutage()
	c.awaitNoLeader(n)
	time.Sleep(2 * time.Minute)
	c.healNetwork()
}

func (c *testCluster) awaitWALReplicas() {
	c.awaitQuorum()
	// If a node was replaced, its WAL follower may hold replicas of messages that the new node
	// lacks. Give the follower time to drain those replicas to the store. The follower scans for
	// such replicas every five seconds.
	time.Sleep(10 * time.Second)
	c.awaitStatus("each WAL has a replica", allNodes, func(s monitor.Status) bool { return !s.WAL.LacksReplica })
}

func (c *testCluster) loseTwoMachinesInSequence(firstNode, secondNode uint16) {
	c.loseNodeDuringDatabaseOutage(secondNode, func() {
		c.killAndEraseDisk(firstNode)
		c.StartWithoutWaiting(firstNode)
		c.awaitWALReplicas()
		c.killAndEraseDisk(secondNode)
	})
}

// destroyNodeThenWALFollower destroys node n. Two minutes later it destroys n's WAL follower, which
// holds the replica of n's WAL. Within those two minutes, the follower must have passed the replica
// on to the cluster's remaining node.
func (c *testCluster) destroyNodeThenWALFollower(n uint16) {
	c.loseNodeDuringDatabaseOutage(nextNode(n), func() {
		c.killAndEraseDisk(n)
		time.Sleep(2 * time.Minute)
		c.StartWithoutWaiting(n)
		c.awaitQuorum()
		c.killAndEraseDisk(nextNode(n))
	})
}

func (c *testCluster) loseNodeWhileFollowerIsIsolated(n uint16) {
	c.loseNodeDuringDatabaseOutage(n, func() {
		c.recorder.recordQuorumLost(allNodes...)
		c.network.Isolate(appliancetest.HostName(nextNode(n)))
		c.sleepRandomDuration(0, 5*time.Second)
		c.killAndEraseDisk(n)
		c.healNetwork()
	})
}
