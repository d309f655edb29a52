package acceptance

import (
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/recovery"
	"forebay/sink/sinktest"
)

// TestRestoredDatabaseHolds: an appliance is restored from a backup, and its database, too, in
// which messages wait that were sent after the backup was made. They are not sent again before an
// operator releases them. If the database went on, nothing waits.
func TestRestoredDatabaseHolds(t *testing.T) {
	t.Parallel()
	for name, restored := range map[string]bool{"with its database": true, "alone": false} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				pg, r := sinktest.StartPostgres(t), appliancetest.NewWebhookReceiver(t)
				database := appliancetest.WithPostgres(pg.URL())
				n := appliancetest.Start(t, database, appliancetest.WithWebhooks)
				hook := map[string]any{"channel": "webhook", "to": r.URL + "/hook", "body": "b"}
				send := func() string { return n.MustSubmit(hook) }
				_, err := n.Admin.ForceBreaker(t.Context(), "webhook", "open")
				must(t, "hold the breaker open", err)
				ids := []string{send(), send(), send()}
				appliancetest.WaitUntilDrained(t, n.Admin)
				file, key := filepath.Join(t.TempDir(), "backup.zip"), n.APIKey
				n.BackUp(file)
				var backup *sinktest.Postgres
				if restored {
					backup = pg.Backup()
				}
				_, err = n.Admin.ForceBreaker(t.Context(), "webhook", "auto")
				must(t, "let the breaker go", err)
				for _, id := range ids {
					n.WaitForStatus(id, "delivered")
				}
				must(t, "stop", n.Stop())

				if restored {
					pg.Stop(sinktest.StopFast)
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
				must(t, "let the breaker go", err)
				ids = append(ids, send())
				if restored {
					for _, id := range ids {
						appliancetest.Eventually(t, time.Minute, id+" waits", func() bool {
							return n.GetMessage(id).HoldReason == "channel_stopped"
						})
					}
					appliancetest.Eventually(t, time.Minute, "an alert says why", func() bool {
						return fires(n.Admin, "delivery_paused")
					})
					if calls := r.Bodies("/hook"); len(calls) != 3 {
						t.Errorf("%d calls before the release, want 3 before the restore", len(calls))
					}
					const canceled = "a message is canceled, once this node has the queue"
					appliancetest.Eventually(t, 3*time.Minute, canceled, func() bool {
						_, err := n.Admin.CancelMessage(t.Context(), ids[0])
						return err == nil
					})
					must(t, "release", n.Admin.ReleaseMessages(t.Context()))
					ids = ids[1:]
				}
				for _, id := range ids {
					n.WaitForStatus(id, "delivered")
				}
				want := 4
				if restored { // two were sent again, as nobody has canceled them
					want = 6
				}
				if calls := r.Bodies("/hook"); len(calls) != want {
					t.Errorf("%d calls in the end, want %d", len(calls), want)
				}
				must(t, "stop", n.Stop())
			})
		})
	}
}
