//go:build system

package upgrade

import (
	"os"
	"path/filepath"
	"testing"

	"forebay/wal/compat"
)

// TestFormat1IsRefusedUntilFinalized follows the advice of the refusal, and then upgrades.
func TestFormat1IsRefusedUntilFinalized(t *testing.T) {
	t.Parallel()
	older, newer := release030(t), currentSource(t)
	older.initialFormat = compat.V1
	forEachDeployment(t, older, func(w *workload) {
		t, n := w.t, w.nodes[0]
		w.step("run at format version 1", w.exercise)
		n.checkDataRejects(newer)
		if w.pg != nil {
			w.checkClusterRejectsEmptyNode(n, w.nodes[1])
		}
		for _, other := range w.nodes[1:] {
			other.stop()
		}

		const advice = "install release 0.3.0 on all nodes and start them, run " + finalizeCommand
		w.checkStartChangesNothing(n, advice)
		formatFile := filepath.Join(n.DataDir, compat.FileName)
		must(t, "corrupt the file FORMAT", os.WriteFile(formatFile, []byte("corrupt"), 0o600))
		w.checkStartChangesNothing(n, advice)
		must(t, "remove the file FORMAT", os.Remove(formatFile))
		w.checkStartChangesNothing(n, advice)

		n.install(older)
		w.start(w.nodes...)
		w.waitForFormat(compat.V1)
		w.change("upgrade", "finalize", "--yes")
		w.waitForFormat(compat.V2)
		w.waitForStore()
		w.rollOut(newer)
		w.stopAndAudit()
	})
}

// checkStartChangesNothing checks that n fails its upgrade check and its start with the text want,
// and changes neither its data directory nor the database. All nodes must be stopped.
func (c *cluster) checkStartChangesNothing(n *node, want string) {
	c.t.Helper()
	state := func() string {
		if c.pg == nil {
			return n.checksumFiles()
		}
		return n.checksumFiles() + c.pg.Dump()
	}
	before := state()
	n.mustFail(want, "upgrade", "check")
	n.mustFail(want, "serve")
	if after := state(); after != before {
		c.t.Fatalf("%s changed the data from\n%s\nto\n%s", n.build.name, before, after)
	}
}
