package operations

import (
	"slices"
	"testing"
	"time"

	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/raftstate/failover"
	"forebay/wal/message"
)

// TestVerificationDetectsLostMessages removes the oldest messages, or all messages, from a store.
// Verification runs automatically after each start of the node and each restart of the database. It
// must detect the loss by comparing the store with the sequence numbers that the WAL has issued. If
// the WAL still has a removed message, that message must be inserted into the database again.
func TestVerificationDetectsLostMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStoreFixture(t,
		func(t *testing.T, w acceptance.StoreFixture, options ...appliancetest.Option) {
			n := appliancetest.Start(t, options...)
			const messages = 30
			acceptance.SendAll(appliancetest.NewSubmissionLedger(), n.Target(),
				acceptance.MakeSubmissions("lost-", 1, slices.Repeat([]int{10}, messages), message.NumPriorities), 4)
			appliancetest.WaitUntilDrained(t, n.Admin)
			appliancetest.CheckNoMessagesMissing(t, n.Admin)
			if w.PG != nil {
				time.Sleep(2 * failover.HeartbeatInterval) // until the verifier knows the first server
				w.PG.ExecSQL("DELETE FROM messages WHERE seq <= 20")
				w.PG.Stop(pgtest.StopFast)
				w.PG.Start()
				allStored := func() bool { return len(appliancetest.PostgresRows(t, w.PG.URL())) == messages }
				appliancetest.EventuallyWithSlowPolling(t, failover.Target,
					"the messages are stored again at once", allStored)

				must(t, "stop", n.Stop())
				w.PG.ExecSQL("DELETE FROM messages WHERE seq <= 20")
				n = appliancetest.StartWithConfig(t, n.StartupConfig())
				appliancetest.EventuallyWithSlowPolling(t, failover.Target,
					"a starting node stores the messages again", allStored)

				// Only a verification notices a loss on a server that keeps running.
				time.Sleep(2 * failover.HeartbeatInterval) // until the automatic one has ended
				w.PG.ExecSQL("DELETE FROM messages WHERE seq <= 20")
				result, err := n.Admin.Verify(t.Context(), time.Time{})
				if err != nil || result.RecoverableFromWAL != 20 || result.MissingCount != 0 {
					t.Errorf("verify: got %+v, %v; want 20 messages in the WAL", result, err)
				}
				appliancetest.EventuallyWithSlowPolling(t, failover.Target,
					"the verification has the messages stored again", allStored)
				appliancetest.CheckNoMessagesMissing(t, n.Admin)
				if s, err := n.Admin.Status(t.Context()); err != nil || time.Since(s.WAL.VerifiedAt) > time.Minute {
					t.Errorf("last successful verification: got %v, %v; want just now", s.WAL.VerifiedAt, err)
				}
				return
			}
			must(t, "stop", n.Stop())
			c := appliancetest.DefaultConfig(n.DataDir())
			_, err := recovery.Restore(t.Context(), c, recovery.RestoreOptions{Component: "store", Reinitialize: true})
			must(t, "reset the store", err)
			n = appliancetest.StartWithConfig(t, c)
			appliancetest.Eventually(t, time.Minute, "verification reports the messages as missing", func() bool {
				return n.Metric("forebay_verification_missing_messages") == messages
			})
			if at := n.Metric("forebay_verification_last_success_timestamp_seconds"); at != 0 {
				t.Errorf("a verification succeeded at %v, want none since the start", at)
			}
		})
}

// TestVerificationSkipsHistoryUntilDatabaseRestarts deletes a message that has been verified, in
// order to see which verifications read it.
func TestVerificationSkipsHistoryUntilDatabaseRestarts(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
		submit := func() {
			n.MustSubmit(map[string]any{"channel": "archive", "body": "hello"})
			appliancetest.WaitUntilDrained(t, n.Admin)
		}
		restart := func(whileStopped func()) (absent uint64) {
			must(t, "stop", n.Stop())
			whileStopped()
			n = appliancetest.StartWithConfig(t, n.StartupConfig())
			appliancetest.Eventually(t, time.Minute, "a verification has finished", func() bool {
				s, err := n.Admin.Status(t.Context())
				if err != nil {
					return false
				}
				absent = s.WAL.MissingMessages + s.WAL.RecoverableMessages
				return absent > 0 || !s.WAL.VerifiedAt.IsZero()
			})
			return absent
		}
		submit()
		time.Sleep(2 * time.Minute) // until the WAL no longer retains the message
		restart(func() { time.Sleep(time.Hour) })
		submit()
		restart(func() {})
		if restart(func() { pg.ExecSQL("DELETE FROM messages WHERE seq = 1") }) != 0 {
			t.Error("a restart of the node verified the history again")
		}
		if got := restart(func() { pg.Stop(pgtest.StopFast); pg.Start() }); got != 1 {
			t.Errorf("after a restart of the database: got %d lost messages, want 1", got)
		}
	})
}
