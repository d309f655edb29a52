//go:build system

// Package upgrade tests upgrades and rollbacks with real processes of two different builds: the
// last release and the current source, or the current source and a simulated next release (see the
// command nextrelease).
package upgrade

import (
	"fmt"
	"os"
	"testing"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
)

// TestUpgradeFromLastRelease upgrades under load, rolls back, upgrades again, finalizes, and uses
// the providers' features on what the older release has left.
func TestUpgradeFromLastRelease(t *testing.T) {
	t.Parallel()
	older, newer := lastRelease(t), currentSource(t)
	var err error
	older.config, err = outputOf("git", "show", older.Commit+":packaging/forebay.yaml")
	must(t, "read the configuration of the last release", err)
	config, err := os.ReadFile("../../../../packaging/forebay.yaml")
	must(t, "read the current configuration", err)
	newer.config = string(config)
	forEachDeployment(t, older, func(w *workload) {
		f := prepareFormat2(newProviderWorkload(w))
		failFirstMessage := f.sendWithFallback()
		w.rollOut(newer)
		w.rollOut(older)
		w.rollOut(newer)
		w.finalize(f.use)
		failFirstMessage()
		f.useOwnNumbers() // again, after the restarts
		f.settleScheduledEmails()
		w.providers.audit()
		w.stopAndAudit()
	})
}

var deploymentSizes = map[string]int{"cluster": 3, "embedded": 1}

// forEachDeployment runs a test on three nodes with PostgreSQL, and on one node with the embedded
// store. The nodes start with the build b.
func forEachDeployment(t *testing.T, b *build, test func(*workload)) {
	for name, size := range deploymentSizes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(newWorkload(startCluster(t, b, size)))
		})
	}
}

// rollOut installs a build on one node at a time, in random order and under load. While the cluster
// is mixed, a node of each build takes a turn as the leader. The second node is replaced during a
// database outage, so that the new process has to drain a WAL that the old process wrote.
func (w *workload) rollOut(b *build) {
	w.t.Helper()
	format, nodes := w.nodes[0].formatOnDisk(), w.shuffledNodes()
	for i, n := range nodes {
		n.install(b)
		n.waitForUpgradeCheck()
		duringOutage := i == 1
		if duringOutage {
			w.pg.Stop(pgtest.StopFast)
		}
		w.step(fmt.Sprintf("install %s on node %d", b.name, n.id), func() {
			n.stop()
			w.start(n)
			if duringOutage {
				w.pg.Start()
			}
			w.waitForStore()
			for _, leader := range nodes[i:min(i+2, len(nodes))] {
				w.elect(leader)
				w.t.Logf("node %d leads with %s", leader.id, leader.build.name)
				w.exercise()
			}
		})
	}
	w.waitForFormat(format) // installing a release must not change the format version
}

// waitForUpgradeCheck waits until `forebay upgrade check` passes. The check fails until the node
// has learned that the other members have recovered from the previous step.
func (n *node) waitForUpgradeCheck() {
	n.t.Helper()
	appliancetest.EventuallyWithSlowPolling(n.t, timeout, "the upgrade check passes", func() bool {
		out, err := n.Output("upgrade", "check")
		if err != nil {
			n.t.Logf("node %d, %s: forebay upgrade check:\n%s", n.id, n.build.name, out)
		}
		return err == nil
	})
}

// finalize finalizes the upgrade under load and calls useFeatures. It then restarts each node, so
// that the node has to read the new formats from its disk.
func (w *workload) finalize(useFeatures func()) {
	w.t.Helper()
	w.step("finalize", func() {
		w.change("upgrade", "finalize", "--yes")
		w.waitForFormat(w.nodes[0].build.Formats.Newest)
		useFeatures()
		w.exercise()
		for _, n := range w.shuffledNodes() {
			n.stop()
			w.start(n)
		}
		w.waitForStore()
		w.exercise()
	})
}
