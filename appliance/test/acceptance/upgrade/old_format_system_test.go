//go:build system

package upgrade

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/wal/compat"
)

// TestFormat3IsRefusedUntilFinalized follows the advice of the refusal, and then upgrades.
func TestFormat3IsRefusedUntilFinalized(t *testing.T) {
	t.Parallel()
	older, newer := release(t, "0.6.0"), currentSource(t)
	older.initialFormat = compat.V3
	forEachDeployment(t, older, func(w *workload) {
		t, n := w.t, w.nodes[0]
		w.step("run at format version 3", w.exercise)
		n.checkDataRejects(newer)
		if w.pg != nil {
			w.checkClusterRejectsEmptyNode(n, w.nodes[1])
		}
		for _, other := range w.nodes[1:] {
			other.stop()
		}

		const advice = "install release 0.6.0 on all nodes and start them, run " + finalizeCommand
		w.checkStartChangesNothing(n, advice)
		formatFile := filepath.Join(n.DataDir, compat.FileName)
		must(t, "corrupt the file FORMAT", os.WriteFile(formatFile, []byte("corrupt"), 0o600))
		w.checkStartChangesNothing(n, advice)
		must(t, "remove the file FORMAT", os.Remove(formatFile))
		w.checkStartChangesNothing(n, advice)

		n.install(older)
		w.start(w.nodes...)
		w.waitForFormat(compat.V3)
		w.change("upgrade", "finalize", "--yes")
		w.waitForFormat(compat.V4)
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

// Format version 3 changes how the embedded store indexes due times and expiry times. Whoever runs
// when the time comes must find the message.
func TestWaitingMessagesBecomeDueAndExpireAcrossFormats(t *testing.T) {
	t.Parallel()
	older, newer := release(t, "0.6.0"), currentSource(t)
	for name, test := range map[string]struct {
		format compat.Version
		builds []*build // the first accepts the messages, and the last sends them
	}{
		"upgrade":  {compat.V4, []*build{older, newer}},
		"rollback": {compat.V4, []*build{newer, older}},
		"format 2": {compat.V2, []*build{release(t, "0.4.0"), older, newer}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			// Start again if the machine was too slow to make the change in time.
			for delay := 5 * time.Second; ; delay *= 2 {
				first := *test.builds[0]
				first.initialFormat = test.format
				c := startCluster(t, &first, 1)
				n, dueAt := c.nodes[0], time.Now().Add(delay)
				webhook := fields{"channel": "webhook", "payload": 1, "send_at": dueAt,
					"to": appliancetest.NewWebhookReceiver(t).URL}
				n.clientFor("due", "test").MustSubmit(webhook)
				webhook["ttl_seconds"] = 1
				n.clientFor("suspended", "test").MustSubmit(webhook)
				appliancetest.WaitUntilDrained(t, n.admin)
				c.change("account", "suspend", "suspended")
				for _, b := range test.builds[1:] {
					c.change("upgrade", "finalize", "--yes")
					c.replaceAll(b)
				}
				if time.Now().Before(dueAt) {
					n.waitForMessage("due", "delivered")
					n.waitForMessage("suspended", "expired")
					return
				}
				c.stopAll()
			}
		})
	}
}

func (n *node) waitForMessage(account, status string) {
	n.t.Helper()
	description := fmt.Sprintf("the message of the account %s is %s", account, status)
	appliancetest.EventuallyWithSlowPolling(n.t, timeout, description, func() bool {
		page, err := n.admin.ListMessages(n.t.Context(),
			appliancetest.MessageQuery{Account: account, Status: status, Limit: 1})
		return err == nil && len(page.Data) > 0
	})
}
