package guarantees

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/failover"
)

// stoppedCampaign has five scheduled SMS. Four of them are to be stopped, each in another way.
type stoppedCampaign struct {
	t       *testing.T
	fixture *acceptance.TenantFixture
	ann     acceptance.TenantClient
	dueAt   time.Time

	canceled, optedOut, ofDeletedAccount, wanted string // message IDs
}

const optedOutPerson, erasedPerson = 1, 2

func scheduleCampaign(t *testing.T, f *acceptance.TenantFixture, n *appliancetest.Node) *stoppedCampaign {
	c := &stoppedCampaign{t: t, fixture: f, ann: f.AddTenant(n, "ann", "plain"), dueAt: time.Now().Add(5 * time.Minute)}
	schedule := func(sender acceptance.TenantClient, person int) string {
		return sender.MustSubmit(map[string]any{"channel": "sms", "to": acceptance.PhoneNumber(person),
			"body": "Sale", "send_at": c.dueAt})
	}

	c.optedOut = schedule(c.ann, optedOutPerson)
	schedule(c.ann, erasedPerson)
	c.canceled = schedule(c.ann, 3)
	c.ofDeletedAccount = schedule(f.AddTenant(n, "gone", "plain"), 4)
	c.wanted = schedule(c.ann, 5)
	appliancetest.WaitUntilDrained(t, n.Admin)
	return c
}

// stopMessages stops all but the deleted account's message.
func (c *stoppedCampaign) stopMessages() {
	for _, r := range []struct{ method, path, body string }{
		{"POST", "/v1/messages/" + c.canceled + "/cancel", ""},
		{"PUT", "/v1/suppressions/" + acceptance.PhoneNumber(optedOutPerson), `{"scope": "sms"}`},
	} {
		if status, text := c.ann.Request(r.method, r.path, r.body); status/100 != 2 {
			c.t.Fatalf("%s %s: got %d %s", r.method, r.path, status, text)
		}
	}

	person := map[string]any{"to": acceptance.PhoneNumber(erasedPerson)}
	_, err := admin.Call[any](c.t.Context(), c.ann.Admin.Client, "POST /erasures", person)
	must(c.t, "erase a person", err)
}

// repeatStopsLate waits until the messages are overdue, and then repeats what the restore has undone.
func (c *stoppedCampaign) repeatStopsLate() {
	time.Sleep(time.Until(c.dueAt) + 10*time.Second)
	c.ann.Want("queued", c.canceled, c.optedOut, c.wanted)

	c.stopMessages()

	queued, err := c.ann.Admin.ListMessages(c.t.Context(), appliancetest.MessageQuery{Status: "queued"})
	if err != nil || !strings.Contains(fmt.Sprint(queued.Data), c.ofDeletedAccount) {
		c.t.Fatalf("list the queued messages: got %v, %v; want the deleted account's among them", queued.Data, err)
	}
	_, err = c.ann.Admin.CancelMessage(c.t.Context(), c.ofDeletedAccount)
	must(c.t, "cancel the deleted account's message", err)
}

func (c *stoppedCampaign) checkOnlyWantedMessageIsSent() {
	c.ann.WaitForStatus(c.wanted, "sent")
	time.Sleep(10 * time.Second)
	if got := c.fixture.Vendor.Requests[acceptance.ReplySecret]; len(got) != 1 {
		c.t.Errorf("the vendor got %+v, want one SMS", got)
	}
}

// TestRestoreProcedureKeepsStoppedMessagesStopped follows the manual after a restore to a time
// before a cancellation, an opt-out, an erasure and the deletion of an account.
func TestRestoreProcedureKeepsStoppedMessagesStopped(t *testing.T) {
	testenv.SkipIfShort(t)

	t.Run("store=postgres", func(t *testing.T) {
		acceptance.RunOnVirtualTime(t, func(t *testing.T) {
			pg, f := pgtest.StartPostgres(t, pgtest.WithFsync()), acceptance.NewTenantFixture(t)
			n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), f.Configure, withNoSilencedAlerts)
			c := scheduleCampaign(t, f, n)
			backup := pg.Backup()
			c.stopMessages()
			must(t, "delete an account", n.Admin.DeleteAccount(t.Context(), "gone", "cancel"))
			time.Sleep(time.Minute)
			inWAL := n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
			appliancetest.WaitUntilDrained(t, n.Admin)
			pg.Stop(pgtest.StopFast)
			time.Sleep(failover.Target) // until the node has noticed

			pg.RestoreFrom(backup)
			acceptance.AwaitProblem(t, n, "POST /database/adopt", problem.ConfirmationRequired,
				"applies its recent cancellations, opt-outs and erasures to the database again")
			must(t, "adopt the backup", n.Admin.TakeDatabaseOwnership(t.Context()))

			time.Sleep(time.Until(c.dueAt) + 10*time.Second)
			must(t, "release", n.Admin.ReleasePausedMessages(t.Context()))
			c.checkOnlyWantedMessageIsSent()

			// Storing a message again after an adoption is no sign of an asynchronous standby.
			n.MustGet("/v1/messages/" + inWAL)
			if alerts := alertsNamed(t, n, "database_unsafe"); len(alerts) > 0 {
				t.Errorf("got the alerts %+v, want none", alerts)
			}
		})
	})

	t.Run("store=embedded", func(t *testing.T) {
		acceptance.RunOnVirtualTime(t, func(t *testing.T) {
			f, backup := acceptance.NewTenantFixture(t), filepath.Join(t.TempDir(), "backup.zip")
			n := appliancetest.Start(t, appliancetest.WithEmbeddedStore, f.Configure)
			c := scheduleCampaign(t, f, n)
			n.BackUp(backup)
			c.stopMessages()
			must(t, "delete an account", n.Admin.DeleteAccount(t.Context(), "gone", "cancel"))
			must(t, "stop", n.Stop())

			_, err := recovery.Restore(t.Context(), n.StartupConfig(), recovery.RestoreOptions{BackupFile: backup})
			must(t, "restore", err)
			n = appliancetest.StartWithConfig(t, n.StartupConfig())
			c.ann = c.ann.Through(n)

			c.repeatStopsLate()
			must(t, "release", n.Admin.ReleasePausedMessages(t.Context()))
			c.checkOnlyWantedMessageIsSent()
		})
	})
}

// TestMissingMessagesProcedureReplacesLostMessages follows the manual after a restore has lost a
// message of each of two nodes.
func TestMissingMessagesProcedureReplacesLostMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pg.URL()))
		nodes := []*appliancetest.Node{c.Nodes[1], c.Nodes[2]}
		submit := func(n *appliancetest.Node, key string) string {
			status, r := n.Submit(`{"channel": "archive", "body": "b"}`, "Idempotency-Key", key)
			if status != 202 {
				t.Fatalf("submit with the key %s: got %d, want 202", key, status)
			}
			appliancetest.WaitUntilDrained(t, n.Admin)
			return r.ID
		}
		checkLookup := func(id string, want int) {
			t.Helper()
			if status, text := c.Nodes[3].Request("GET", "/v1/messages/"+id, ""); status != want {
				t.Errorf("look up %s: got %d %s, want %d", id, status, text, want)
			}
		}

		backup := pg.Backup()
		lost := []string{submit(nodes[0], "key-0"), submit(nodes[1], "key-1")}
		time.Sleep(150 * time.Second) // the WALs delete the stored messages
		pg.Stop(pgtest.StopFast)
		time.Sleep(failover.Target) // until the nodes have noticed
		pg.RestoreFrom(backup)
		acceptance.AwaitProblem(t, nodes[0], "POST /database/adopt", problem.ConfirmationRequired, "2 are lost")
		must(t, "adopt the backup", nodes[0].Admin.TakeDatabaseOwnership(t.Context()))
		time.Sleep(15 * time.Second)

		for i, n := range nodes {
			alerts := alertsNamed(t, n, "messages_missing")
			if len(alerts) != 1 || !strings.Contains(alerts[0].Remediation, "new idempotency keys") {
				t.Errorf("got the alerts %+v, want one that advises new idempotency keys", alerts)
			}

			checkLookup(submit(n, fmt.Sprint("key-", i)), 404)
			checkLookup(lost[i], 404)
			checkLookup(submit(n, fmt.Sprint("new-key-", i)), 200)

			_, err := admin.Call[any](t.Context(), n.Admin.Client, "POST /verify/write-off?confirm=true", nil)
			must(t, "write the message off", err)
			appliancetest.EventuallyWithSlowPolling(t, time.Minute, "the alert is resolved", func() bool {
				return len(alertsNamed(t, n, "messages_missing")) == 0
			})
		}
	})
}

// An account can push its own stops out of the journal, but not those of another account.
func TestAdoptionHoldsTheAccountWhoseStopsAreLost(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, f := pgtest.StartPostgres(t, pgtest.WithFsync()), acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), f.Configure)
		ann, eve := f.AddTenant(n, "ann", "plain"), f.AddTenant(n, "eve", "plain")
		restart := func(c config.Config) {
			must(t, "stop", n.Stop())
			n = appliancetest.StartWithoutAwaitingReady(t, c) // the test's own memory exceeds a small limit
			time.Sleep(failover.Target)
			ann, eve = ann.Through(n), eve.Through(n)
		}
		request := func(c acceptance.TenantClient, method, path, body string, header ...string) {
			if status, text := c.Request(method, path, body, header...); status/100 != 2 {
				t.Fatalf("%s %s: got %d %s", method, path, status, text)
			}
		}

		dueAt := time.Now().Add(13 * time.Minute)
		sale := map[string]any{"channel": "sms", "to": acceptance.PhoneNumber(1), "body": "Sale", "send_at": dueAt}
		ofAnn, ofEve := ann.MustSubmit(sale), eve.MustSubmit(sale)
		appliancetest.WaitUntilDrained(t, n.Admin)
		backup := pg.Backup()
		request(ann, "POST", "/v1/messages/"+ofAnn+"/cancel", "")
		request(eve, "POST", "/v1/messages/"+ofEve+"/cancel", "")

		// With this limit, the journal has room for about ten such imports.
		usual, small := n.StartupConfig(), n.StartupConfig()
		small.Memory.Limit, small.HTTP.MaxBodyBytes = 192*config.MiB, 64*config.KiB
		restart(small)
		var list strings.Builder
		for person := range 1000 {
			fmt.Fprintln(&list, acceptance.PhoneNumber(1000+person))
		}
		for range 15 {
			request(eve, "PUT", "/v1/suppressions", list.String(), "Content-Type", "text/csv")
			time.Sleep(42 * time.Second)
		}
		restart(usual)

		pg.Stop(pgtest.StopFast)
		time.Sleep(failover.Target)
		pg.RestoreFrom(backup)
		acceptance.AwaitProblem(t, n, "POST /database/adopt", problem.ConfirmationRequired, "this copy, for eve until")
		must(t, "adopt the backup", n.Admin.TakeDatabaseOwnership(t.Context()))

		// Only eve's messages wait, although they were not due when the database was lost.
		code := map[string]any{"channel": "sms", "to": acceptance.PhoneNumber(2), "body": "Code"}
		newOfAnn, newOfEve := ann.MustSubmit(code), eve.MustSubmit(code)
		time.Sleep(time.Until(dueAt) + 10*time.Second)
		ann.Want("canceled", ofAnn)
		ann.Want("sent", newOfAnn)
		eve.Want("queued", ofEve, newOfEve)

		_, err := n.Admin.CancelMessage(t.Context(), ofEve)
		must(t, "repeat the cancellation", err)
		acceptance.AwaitProblem(t, n, "POST /messages/release", problem.ConfirmationRequired, "erasures of eve.")
		must(t, "release", n.Admin.ReleasePausedMessages(t.Context()))

		time.Sleep(time.Minute)
		eve.Want("sent", newOfEve)
		if got := f.Vendor.RequestsWith(acceptance.ReplySecret); len(got) != 2 {
			t.Errorf("the vendor got %+v, want only the two new messages", got)
		}
	})
}
