package acceptance

import (
	"slices"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/recovery"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// TestAStoreThatLostAll: what there must be is written down in the log, so a store that has lost its oldest messages,
// or all, is found out. Nobody asks: an audit follows each start, and each restart of the database. That gets again what the log
// still has.
func TestAStoreThatLostAll(t *testing.T) {
	t.Parallel()
	simulateWorlds(t, func(t *testing.T, w world, options ...appliancetest.Option) {
		n := appliancetest.Start(t, options...)
		const messages = 30
		sendAll(appliancetest.NewLedger(), n.Target(), makeSubmissions("lost-", 1, slices.Repeat([]int{10}, messages), message.NumPriorities), 4)
		appliancetest.WaitUntilDrained(t, n.Admin)
		appliancetest.CheckNoneMissing(t, n.Admin)
		if w.pg != nil {
			w.pg.ExecSQL("DELETE FROM messages WHERE seq <= 20")
			w.pg.Stop(sinktest.StopFast)
			w.pg.Start()
			appliancetest.Eventually(t, time.Minute, "the audit finds them in the log", func() bool {
				s, err := n.Admin.Status(t.Context())
				return err == nil && s.WAL.RecoverableMessages == 20 && s.WAL.MissingMessages == 0
			})
			appliancetest.EventuallySlow(t, 3*time.Minute, "they are there again", func() bool { return len(appliancetest.PostgresRows(t, w.pg.URL())) == messages })
			appliancetest.CheckNoneMissing(t, n.Admin)
			if s, err := n.Admin.Status(t.Context()); err != nil || time.Since(s.WAL.VerifiedAt) > time.Minute {
				t.Errorf("the last good audit was at %v, %v, want just now", s.WAL.VerifiedAt, err)
			}
			return
		}
		must(t, "stop", n.Stop())
		c := appliancetest.DefaultConfig(n.DataDir())
		_, err := recovery.Restore(t.Context(), c, recovery.RestoreOptions{Part: "store", Empty: true})
		must(t, "begin the store anew", err)
		n = appliancetest.StartWithConfig(t, c)
		appliancetest.Eventually(t, time.Minute, "the audit misses them", func() bool { return n.Metric("forebay_verification_missing_messages") == messages })
		if at := n.Metric("forebay_verification_last_success_timestamp_seconds"); at != 0 {
			t.Errorf("an audit since the start was good, at %v", at)
		}
	})
}

// simulateWorlds is like stores, for tests that also need the database server.
func simulateWorlds(t *testing.T, test func(t *testing.T, w world, options ...appliancetest.Option)) {
	t.Run("store=embedded", func(t *testing.T) {
		simulate(t, func(t *testing.T) { test(t, world{}) })
	})
	t.Run("store=postgres", func(t *testing.T) {
		simulate(t, func(t *testing.T) {
			pg := sinktest.StartPostgres(t)
			test(t, world{pg}, appliancetest.WithPostgres(pg.URL()))
		})
	})
}
