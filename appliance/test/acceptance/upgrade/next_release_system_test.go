//go:build system

package upgrade

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/wal/compat"
)

// incompatible is part of every error about an unsupported format version.
const incompatible = "incompatible format version"

func TestUpgradeToNextRelease(t *testing.T) {
	t.Parallel()
	older, newer := currentSource(t), nextRelease(t)
	forEachDeployment(t, older, func(w *workload) {
		w.rollOut(newer)
		w.waitForSchema("to_regclass('next_index') IS NOT NULL")
		w.checkRequestsNeedFinalization()
		w.rollOut(older)
		w.rollOut(newer)
		for _, n := range w.nodes {
			if found := n.findNewEncodings(); len(found) > 0 {
				w.t.Fatalf("node %d wrote %s before the finalization", n.id, found)
			}
		}
		w.finalize(func() {})
		w.waitForNewFormats()
		w.stopAndAudit()
	})
}

// TestFinalizationSurvivesKill kills nodes while they finalize an upgrade. The database is down,
// so the WALs are full of messages in the old encoding.
func TestFinalizationSurvivesKill(t *testing.T) {
	t.Parallel()
	older, newer := currentSource(t), nextRelease(t)
	for round := range testenv.IterationCount(2, 20) {
		t.Run(fmt.Sprint("round=", round), func(t *testing.T) {
			w := newWorkload(startCluster(t, older, 3))
			w.pg.Stop(pgtest.StopFast)
			w.step("finalize and kill", func() {
				w.kill(w.nodes...)
				for _, n := range w.nodes {
					n.install(newer)
				}
				w.start(w.nodes...)
				victims := w.shuffledNodes()
				w.elect(victims[0])
				if round%2 == 1 {
					victims = victims[:1] // only the leader
				}
				w.killDuringFinalization(victims)
				w.start(victims...)
				w.change("upgrade", "finalize", "--yes")
				w.waitForFormat(newer.Formats.Newest)
				w.waitForTraffic()
				w.kill(w.nodes...)
				w.start(w.nodes...)
				w.pg.Start()
				w.waitForStore()
				w.exercise()
			})
			w.waitForNewFormats()
			w.stopAndAudit()
		})
	}
}

// killDuringFinalization starts a finalization, and kills the victims as soon as the first of them
// has recorded the new format version. The Raft command may or may not be committed by then.
func (w *workload) killDuringFinalization(victims []*node) {
	w.t.Helper()
	isRaised := func(n *node) bool { return n.formatOnDisk() == n.build.Formats.Newest }
	appliancetest.Eventually(w.t, timeout, "a finalization has begun", func() bool {
		cmd, exited := victims[0].Command("upgrade", "finalize", "--yes"), make(chan error, 1)
		go func() { exited <- cmd.Run() }()
		for len(exited) == 0 && !isRaised(victims[0]) {
			time.Sleep(50 * time.Microsecond)
		}
		hasBegun := isRaised(victims[0]) // false if an election got in the way
		if hasBegun {
			w.kill(victims...)
		}
		w.t.Logf("forebay upgrade finalize ended with: %v", <-exited)
		return hasBegun
	})
	for _, n := range victims {
		w.t.Logf("node %d was killed at format version %d", n.id, n.formatOnDisk())
		if found := n.findNewEncodings(); len(found) > 0 && !isRaised(n) {
			w.t.Fatalf("node %d wrote %s before it recorded the new version", n.id, found)
		}
	}
}

// TestOnlyBackupsUndoFinalization checks that a finalization needs every member, that the older
// release is rejected afterward, and that backups from before the upgrade bring that release back.
func TestOnlyBackupsUndoFinalization(t *testing.T) {
	t.Parallel()
	older, newer := currentSource(t), nextRelease(t)
	forEachDeployment(t, older, func(w *workload) {
		b := w.backUp()
		w.checkFinalizationIsOneWay(newer)
		if w.pg != nil { // the schema is contracted, so the database must be restored first
			for n, file := range b.files {
				n.install(older)
				n.mustFail(incompatible, "restore", "--yes", file)
			}
		}
		w.restore(b, older)
	})
}

// Restoring all data brings back the backup's format version, so the older release can run on what
// the newer one has restored from before the finalization.
func TestBackupsFromBeforeAndAfterFinalizationAreRestored(t *testing.T) {
	t.Parallel()
	older, newer := currentSource(t), nextRelease(t)
	forEachDeployment(t, older, func(w *workload) {
		w.replaceAll(newer)
		w.step("run at the older format version", w.exercise)
		before := w.backUp()
		w.step("finalize", func() {
			w.change("upgrade", "finalize", "--yes")
			w.waitForFormat(newer.Formats.Newest)
			w.addWaitingEvent(w.nodes[0])
		})
		after := w.backUp()
		if before.format != older.Formats.Newest || after.format != newer.Formats.Newest {
			w.t.Fatalf("the backups have the versions %d and %d", before.format, after.format)
		}

		w.stopAll()
		if w.pg != nil { // a member would keep its Raft state, and with it the format version
			w.removeDataDirs()
		}
		w.restore(before, newer)
		w.replaceAll(older)
		for _, n := range w.nodes {
			w.checkTenants(n)
		}

		w.stopAll()
		w.removeDataDirs()
		w.restore(after, newer)
	})
}

func (c *cluster) removeDataDirs() {
	c.t.Helper()
	for _, n := range c.nodes {
		must(c.t, "remove the data directory", os.RemoveAll(n.DataDir))
	}
}

// checkFinalizationIsOneWay upgrades and finalizes, which must need every member. It then checks
// that the older release is rejected. It leaves the nodes stopped.
func (w *workload) checkFinalizationIsOneWay(newer *build) {
	w.t.Helper()
	older, nodes := w.nodes[0].build, w.shuffledNodes()
	w.step("upgrade and finalize", func() {
		for i, n := range nodes {
			isLastMember := i == 2
			if isLastMember {
				nodes[0].checkCannotFinalize(n, "is too old")
				n.checkCannotFinalize(n, "is too old")
			}
			n.stop()
			if isLastMember {
				nodes[0].checkCannotFinalize(n, "is unreachable")
			}
			n.install(newer)
			w.start(n)
		}
		w.waitForFormat(older.Formats.Newest)
		w.change("upgrade", "finalize", "--yes")
		w.waitForFormat(newer.Formats.Newest)
		w.waitForStore()
		w.exercise()
	})
	w.waitForNewFormats()

	nodes[0].checkDataRejects(older)
	if w.pg != nil {
		w.checkClusterRejectsEmptyNode(nodes[0], nodes[1])
	}
	nodes[0].install(newer)
	w.start(nodes[0])
	w.waitForStore()
	w.step("continue with "+newer.name, w.exercise)
	w.stopAndAudit()
}

// checkCannotFinalize checks that n rejects a finalization and names the member that prevents it.
func (n *node) checkCannotFinalize(member *node, reason string) {
	n.t.Helper()
	n.mustFail(fmt.Sprintf("node %d %s", member.id, reason), "upgrade", "finalize", "--yes")
}

// checkDataRejects checks that a build rejects the node's data directory and a backup of that
// directory, and changes nothing. It leaves the node stopped, with that build installed.
func (n *node) checkDataRejects(b *build) {
	n.t.Helper()
	backup := filepath.Join(n.t.TempDir(), "backup")
	n.mustRun("backup", backup)
	n.install(b)
	n.mustFail(incompatible, "upgrade", "check")
	n.stop()
	before := n.checksumFiles()
	n.mustFail(incompatible, "upgrade", "check")
	n.mustFail(incompatible, "serve")
	n.mustFail(incompatible, "restore", "--yes", backup)
	if after := n.checksumFiles(); after != before {
		n.t.Fatalf("%s changed the data directory from\n%s\nto\n%s", b.name, before, after)
	}
}

// checksumFiles lists the files in the data directory with their checksums.
func (n *node) checksumFiles() string {
	n.t.Helper()
	list, err := outputOf("find", n.DataDir, "-type", "f", "-exec", "cksum", "{}", "+")
	must(n.t, "checksum the data directory", err)
	return strings.Join(slices.Sorted(strings.SplitSeq(list, "\n")), "\n")
}

// checkClusterRejectsEmptyNode starts the stopped node joiner with an empty data directory, as on a
// replacement machine. Both joiner and member must tell the operator why the node cannot join.
func (w *workload) checkClusterRejectsEmptyNode(joiner, member *node) {
	w.t.Helper()
	kept := joiner.DataDir + ".kept"
	must(w.t, "move the data directory", os.Rename(joiner.DataDir, kept))
	joiner.Spawn()
	for _, n := range []*node{joiner, member} {
		description := fmt.Sprintf("node %d raises an alert", n.id)
		appliancetest.Eventually(w.t, timeout, description, func() bool {
			status, _ := n.admin.Status(w.t.Context())
			return slices.ContainsFunc(status.Alerts, func(a monitor.Alert) bool {
				return a.Name == "cluster_degraded" && strings.Contains(a.Summary, incompatible)
			})
		})
	}
	fields := map[string]any{"channel": "archive", "body": "b"}
	result := w.target(joiner, "live").Send("", fields, nil)
	if result.StatusCode != 0 { // a node opens its API port only once it has joined
		w.t.Fatalf("the rejected node responded with %+v, want no response", result)
	}
	joiner.stop()
	must(w.t, "remove the empty data directory", os.RemoveAll(joiner.DataDir))
	must(w.t, "move the data directory back", os.Rename(kept, joiner.DataDir))
}

// backup holds the backups of a cluster, and what the cluster had promised when they were made.
type backup struct {
	files    map[*node]string
	database *pgtest.Postgres // nil with the embedded store
	format   compat.Version

	tenants       []tenant
	waitingEvents []string
	acknowledged  map[string]string
}

// backUp backs up all nodes and then the database.
func (w *workload) backUp() backup {
	w.t.Helper()
	b := backup{files: map[*node]string{}, format: w.nodes[0].formatOnDisk(),
		tenants: slices.Clone(w.tenants), waitingEvents: slices.Clone(w.waitingEvents),
		acknowledged: w.ledger.AckedRefsByID()}
	for _, n := range w.nodes {
		b.files[n] = filepath.Join(w.t.TempDir(), "backup")
		n.mustRun("backup", b.files[n])
	}
	if w.pg != nil {
		b.database = w.pg.Backup()
	}
	return b
}

// restore needs stopped nodes. It installs a release and restores b with it. The cluster must then
// have the format version, the accounts and the waiting deliveries from the time of the backups.
func (w *workload) restore(b backup, release *build) {
	w.t.Helper()
	w.tenants, w.waitingEvents, w.pg = b.tenants, b.waitingEvents, b.database
	if w.pg != nil {
		w.pg.Start()
	}
	for _, n := range w.nodes {
		n.install(release)
		if w.pg != nil {
			n.SetEnv("FOREBAY_DATABASE_URL=" + w.pg.URL())
		}
		n.mustRun("restore", "--yes", b.files[n])
	}
	w.start(w.nodes...)
	w.waitForFormat(b.format)
	w.waitForStore()
	w.change("message", "release", "--yes")
	w.step("continue with "+release.name, func() {
		for _, n := range w.nodes {
			w.checkTenants(n)
		}
	})
	w.deliverWaitingEvents()
	must(w.t, "look up the messages from before the backups",
		w.ledger.CheckMessageLookups(w.target(w.nodes[0], "live"), b.acknowledged, ""))
}

// newEncodings holds a text from each encoding that the simulated release introduces: of a WAL
// block, of a Raft command and of the Raft snapshot.
var newEncodings = []string{"next_release_block", "next_release_command", "next_release_field"}

// findNewEncodings returns those of newEncodings that occur in the node's data directory.
func (n *node) findNewEncodings() (found []string) {
	for _, text := range newEncodings {
		if exec.Command("grep", "-rqF", text, n.DataDir).Run() == nil {
			found = append(found, text)
		}
	}
	return found
}

// waitForNewFormats waits until every node has written all new encodings, and the contract
// migration has been applied.
func (w *workload) waitForNewFormats() {
	w.t.Helper()
	w.step("write the new formats", func() {
		w.useNewFields()
		w.exercise()
		w.useNewFields() // again, because the snapshots have truncated the Raft logs
		w.waitForAll(fmt.Sprint("has written ", newEncodings), func(n *node) bool {
			return slices.Equal(n.findNewEncodings(), newEncodings)
		})
		w.waitForSchema("to_regproc('insert_usage_and_deliveries') IS NULL")
	})
}

// waitForSchema waits until an SQL expression is true. With the embedded store it does nothing.
func (c *cluster) waitForSchema(condition string) {
	c.t.Helper()
	if c.pg == nil {
		return
	}
	ctx := c.t.Context()
	conn, err := pgtest.Connect(ctx, c.t, c.pg.URL())
	must(c.t, "connect to the database", err)
	defer conn.Close(ctx)
	appliancetest.Eventually(c.t, timeout, condition, func() (holds bool) {
		must(c.t, "query the schema", conn.QueryRow(ctx, "SELECT "+condition).Scan(&holds))
		return holds
	})
}
