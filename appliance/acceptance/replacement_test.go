package acceptance

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/monitor"
	"forebay/appliance/testenv"
	"forebay/httpapi/admin"
	"forebay/sink/sinktest"
)

// TestPlannedReplacement: one machine after the other is stopped in good order under load, and replaced
// by one with the same number and an empty data directory. The database has every message that was
// accepted.
func TestPlannedReplacement(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg, ledger := sinktest.StartPostgres(t), appliancetest.NewLedger()
		for machine := range 3 {
			n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
			before := ledger.Count("202")
			loadWhile(ledger, n.Target(), 20, fmt.Sprintf("m%d-", machine), uint64(machine), func() {
				appliancetest.Eventually(t, time.Minute, "messages are taken", func() bool { return ledger.Count("202") > before+testenv.Rounds(100, 300) })
				must(t, "stop", n.Stop())
			})
			must(t, "compare the database with what was accepted", ledger.Compare(appliancetest.PostgresRows(t, pg.URL())))
		}
	})
}

// TestStrangerOnTheDatabase: an appliance that was given another one's database by mistake accepts
// messages and keeps them, says why, and changes nothing there. It has the database once it is told to
// take it, and the other one is then the stranger.
func TestStrangerOnTheDatabase(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg := sinktest.StartPostgres(t)
		holder := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), appliancetest.WithWebhooks)
		waiting := holder.MustSubmit(map[string]any{"channel": "webhook", "to": "http://127.0.0.1:1/", "body": "b", "send_at": time.Now().Add(time.Hour)})
		holder.WaitForStatus(waiting, "scheduled")
		stranger := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
		refused := func(n *appliancetest.Node) {
			t.Helper()
			appliancetest.EventuallySlow(t, time.Minute, "an alert says whose the database is, and what to do", func() bool {
				s, err := n.Admin.Status(t.Context())
				return err == nil && s.Health == admin.StatusDegraded && slices.ContainsFunc(s.Alerts, func(a monitor.Alert) bool {
					return a.Name == "database_down" && strings.Contains(a.Summary, "belongs to another appliance") && strings.Contains(a.Summary, "forebay database adopt")
				})
			})
		}
		refused(stranger)
		id := stranger.MustSubmit(map[string]any{"channel": "archive", "body": "kept"})
		if rows := appliancetest.PostgresRows(t, pg.URL()); len(rows) != 1 || rows[0].ID != waiting {
			t.Errorf("the database has %+v, want only the holder's message", rows)
		}
		must(t, "take the database", stranger.Admin.AdoptDatabase(t.Context()))
		stranger.WaitForStatus(id, "stored")
		// Stop before its next audit, which takes seconds to check the other appliance's sequence numbers.
		must(t, "stop", stranger.Stop())
		refused(holder)
	})
}
