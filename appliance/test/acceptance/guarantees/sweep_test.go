package guarantees

import (
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

// A crash leaves a message with the status sending, and only its next attempt changes that. Until the
// sweep has passed a stop, no account's later stops can be dropped from the journal.
func TestSweepPassesAnInterruptedMessageOfASuspendedAccount(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, f := pgtest.StartPostgres(t), acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), f.Configure)
		eve := f.AddTenant(n, "eve", "plain")
		id := eve.MustSubmit(smsTo(1, time.Now().Add(5*time.Second)))
		eve.WaitForStatus(id, "scheduled")
		eve.Change(account.FieldChanges{Suspended: new(true)})
		time.Sleep(10 * time.Second)
		pg.ExecSQL("UPDATE messages SET status = 'sending' WHERE id = '" + id + "'")

		_, err := n.Admin.CancelMessage(t.Context(), id)
		must(t, "cancel the message", err)
		_, err = admin.Call[any](t.Context(), n.Admin.Client, "POST /accounts/eve/cancel", nil)
		must(t, "cancel the account's messages", err)
		time.Sleep(time.Minute)

		conn, err := pgtest.Connect(t.Context(), t, pg.URL())
		must(t, "connect", err)
		defer conn.Close(t.Context())
		var isPassed bool
		must(t, "read the positions",
			conn.QueryRow(t.Context(), "SELECT messages = lists FROM stop_positions").Scan(&isPassed))
		if !isPassed {
			t.Error("the sweep has not passed the stops")
		}

		eve.Change(account.FieldChanges{Suspended: new(false)})
		eve.WaitForStatus(id, "canceled")
		if got := f.Vendor.RequestsWith(acceptance.ReplySecret); len(got) > 0 {
			t.Errorf("the vendor got %+v, want nothing", got)
		}
	})
}
