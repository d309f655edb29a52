package guarantees

import (
	"path/filepath"
	"slices"
	"testing"
	"time"

	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/problem"
)

// TestRestoredDatabasePausesDelivery restores both a node and its database from backups. Some
// messages were sent after the backup was made, so the restored database wrongly shows them as
// pending. To avoid sending those messages again, Forebay must pause delivery until an operator
// resumes it. If only the node is restored, delivery is not paused.
func TestRestoredDatabasePausesDelivery(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for name, restoreDatabase := range map[string]bool{"node and database": true, "node only": false} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				pg, r := pgtest.StartPostgres(t), appliancetest.NewWebhookReceiver(t)
				database := appliancetest.WithPostgres(pg.URL())
				n := appliancetest.Start(t, database, appliancetest.WithWebhooks)
				webhookFields := map[string]any{"channel": "webhook", "to": r.URL + "/hook", "body": "b"}
				send := func() string { return n.MustSubmit(webhookFields) }
				_, err := n.Admin.ForceBreaker(t.Context(), "webhook", "open")
				must(t, "force the breaker open", err)
				ids := []string{send(), send(), send()}
				appliancetest.WaitUntilDrained(t, n.Admin)
				file, key := filepath.Join(t.TempDir(), "backup.zip"), n.APIKey
				n.BackUp(file)
				var backup *pgtest.Postgres
				if restoreDatabase {
					backup = pg.Backup()
				}
				_, err = n.Admin.ForceBreaker(t.Context(), "webhook", "auto")
				must(t, "return the breaker to automatic control", err)
				for _, id := range ids {
					n.WaitForStatus(id, "delivered")
				}
				must(t, "stop", n.Stop())

				if restoreDatabase {
					pg.Stop(pgtest.StopFast)
					backup.Start()
					pg = backup
				}
				c := appliancetest.DefaultConfig(filepath.Join(t.TempDir(), "data"))
				appliancetest.WithWebhooks(&c)
				appliancetest.WithPostgres(pg.URL())(&c)
				_, err = recovery.Restore(t.Context(), c, recovery.RestoreOptions{BackupFile: file})
				must(t, "restore", err)
				n = appliancetest.StartWithConfig(t, c)
				n.APIKey = key
				_, err = n.Admin.ForceBreaker(t.Context(), "webhook", "auto")
				must(t, "return the breaker to automatic control", err)
				time.Sleep(time.Second) // the node connects to the database
				n.WaitForStatus(send(), "delivered")
				if restoreDatabase {
					for _, id := range ids {
						appliancetest.Eventually(t, time.Minute, id+" is paused", func() bool {
							return n.GetMessage(id).HoldReason == "channel_stopped"
						})
					}
					appliancetest.Eventually(t, time.Minute, "the alert delivery_paused fires", func() bool {
						return acceptance.IsAlertFiring(n.Admin, "delivery_paused")
					})
					if deliveredBodies := r.AcceptedBodies("/hook"); len(deliveredBodies) != 4 {
						t.Errorf("got %d deliveries before the release, "+
							"want the 3 from before the restore and the new one", len(deliveredBodies))
					}
					const waitDescription = "a message can be canceled, which requires this node to own the queue"
					appliancetest.Eventually(t, 3*time.Minute, waitDescription, func() bool {
						_, err := n.Admin.CancelMessage(t.Context(), ids[0])
						return err == nil
					})
					must(t, "release", n.Admin.ReleasePausedMessages(t.Context()))
					ids = ids[1:]
				}
				for _, id := range ids {
					n.WaitForStatus(id, "delivered")
				}
				want := 4
				// Three messages were delivered after the backup was taken, so the restored
				// database shows them as pending again. One of the three was canceled above. The
				// other two are delivered a second time, which adds two deliveries.
				if restoreDatabase {
					want = 6
				}
				if deliveredBodies := r.AcceptedBodies("/hook"); len(deliveredBodies) != want {
					t.Errorf("got %d deliveries in total, want %d", len(deliveredBodies), want)
				}
				must(t, "stop", n.Stop())
			})
		})
	}
}

func TestRestoredDatabaseHoldsOnlyMessagesThatMayHaveBeenSent(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, r := pgtest.StartPostgres(t), appliancetest.NewWebhookReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), appliancetest.WithWebhooks)
		n.AddEndpoint(r.URL + "/events")
		send := func(body string, delay time.Duration) string {
			return n.MustSubmit(map[string]any{"channel": "webhook", "to": r.URL + "/hook",
				"body": body, "send_at": time.Now().Add(delay)})
		}
		checkArrivals := func(wantEvents int, want ...string) {
			t.Helper()
			got, events := r.AcceptedBodies("/hook"), r.AcceptedBodies("/events")
			if !slices.Equal(slices.Sorted(slices.Values(got)), want) || len(events) != wantEvents {
				t.Fatalf("got %q and %d events, want %q and %d", got, len(events), want, wantEvents)
			}
		}
		inBackup := send("backup", 10*time.Second)
		appliancetest.WaitUntilDrained(t, n.Admin)
		backup := pg.Backup()
		time.Sleep(time.Minute)
		send("wal", 0)
		n.MustSubmit(map[string]any{"channel": "webhook", "type": "t", "payload": "p"})
		time.Sleep(time.Second)
		pg.Stop(pgtest.StopFast)
		time.Sleep(time.Minute)
		send("outage", 0)

		// After a restart, the node no longer knows which messages it has tried to store.
		c, key := n.StartupConfig(), n.APIKey
		n.Kill()
		backup.Start()
		appliancetest.WithPostgres(backup.URL())(&c)
		n = appliancetest.StartWithConfig(t, c)
		n.APIKey = key
		// A node is ready before it has connected to its database.
		acceptance.AwaitProblem(t, n, "POST /database/adopt", problem.ConfirmationRequired,
			"lacks 3 accepted messages")
		must(t, "adopt the backup", n.Admin.TakeDatabaseOwnership(t.Context()))
		send("new", 0)
		time.Sleep(40 * time.Second)
		checkArrivals(1, "backup", "new", "outage", "wal")
		if got := acceptance.ListPossibleRepeats(t, n); len(got) != 3 || !slices.Contains(got, inBackup) {
			t.Errorf("got the possible repeats %v, want the two old messages and the event", got)
		}
		must(t, "release", n.Admin.ReleasePausedMessages(t.Context()))
		time.Sleep(5 * time.Second)
		checkArrivals(2, "backup", "backup", "new", "outage", "wal", "wal")
	})
}
