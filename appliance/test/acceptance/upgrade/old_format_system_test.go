//go:build system

package upgrade

import (
	"fmt"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/wal/compat"
)

// Release 0.6.0 also supports version 4, but must not be raised to it while it runs.
func TestFormat3OpensOnceAllNodesAreStopped(t *testing.T) {
	t.Parallel()
	older, newer := release(t, "0.6.0"), currentSource(t)
	older.initialFormat = compat.V3
	forEachDeployment(t, older, func(w *workload) {
		n := w.nodes[0]
		if w.pg != nil {
			n.install(newer)
			n.mustFail("stop all nodes", "upgrade", "check")
			n.stop()
			n.mustFail("stop all nodes", "serve")
			n.install(older)
			w.start(n)
			w.waitForStore()
		} else {
			n.install(newer)
			n.waitForUpgradeCheck()
			n.install(older)
		}
		w.step("run at format version 3", w.exercise)
		w.waitForFormat(compat.V3)

		w.replaceAll(newer)
		w.waitForFormat(newer.Formats.Oldest)
		w.step("continue with "+newer.name, w.exercise)
		w.stopAndAudit()
	})
}

// This test follows "A cluster without PostgreSQL" in upgrading.md.
func TestClusterWithoutPostgresGivesUpItsData(t *testing.T) {
	t.Parallel()
	c, newer := startNodes(t, release(t, "0.3.0"), 3, nil), currentSource(t)
	receiver := appliancetest.NewWebhookReceiver(t)
	key := appliancetest.EnsureAccount(t, c.nodes[0].admin, "acme", "test")

	// Each node stores one message, which waits because its receiver fails.
	receiver.FailNext("/", math.MaxInt)
	clients, ids, backups := map[*node]*appliancetest.Node{}, map[*node]string{}, map[*node]string{}
	for _, n := range c.nodes {
		clients[n] = n.AsNode()
		clients[n].APIKey = key
		appliancetest.Eventually(t, timeout, "the node knows the key", func() bool {
			status, _ := clients[n].Request(http.MethodGet, "/v1/limits", "")
			return status == http.StatusOK
		})
		ids[n] = clients[n].MustSubmit(fields{"channel": "webhook", "payload": n.id, "to": receiver.URL + "/"})
		appliancetest.WaitUntilDrained(t, n.admin)
		backups[n] = filepath.Join(t.TempDir(), "backup")
		n.mustRun("backup", backups[n])
	}
	c.kill(c.nodes...)

	for _, n := range c.nodes {
		n.install(newer)
		c.checkStartChangesNothing(n, "a cluster needs PostgreSQL")
		for _, source := range []string{"--offline", "--backup=" + backups[n]} {
			wantText(t, n.mustRun("account", "export", source), `"acme"`)
		}
		n.SetEnv("FOREBAY_CLUSTER_LISTEN=", "FOREBAY_CLUSTER_PEERS={}")
		c.checkStartChangesNothing(n, "`forebay cluster recover`")
	}

	// Node 1 continues on its data directory, node 2 on its backup, and node 3 on a new disk.
	c.nodes[0].mustRun("cluster", "recover", "--yes")
	must(t, "lose the disk", os.RemoveAll(c.nodes[2].DataDir))
	for _, n := range c.nodes[1:] {
		n.mustRun("restore", "--yes", backups[n])
	}
	receiver.FailNext("/", 0)
	for _, n := range c.nodes {
		n.Spawn()
		n.WaitUntilReady(timeout)
		n.mustRun("message", "release", "--yes")
		clients[n].WaitForStatus(ids[n], "delivered")
		n.mustRun("verify")
	}
	if got := fmt.Sprint(receiver.AcceptedBodies("/")); got != "[1 2 3]" {
		t.Errorf("got the webhooks %s, want one from each node", got)
	}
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
		"format 2": {compat.V2, []*build{release(t, "0.3.0"), newer}},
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
