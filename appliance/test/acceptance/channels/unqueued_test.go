package channels

import (
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// deleteStoreKeys deletes the keys that start with one of the given bytes from a stopped node's
// embedded store, as the loss of a table does. Package embedded lists the keys.
func deleteStoreKeys(t *testing.T, dataDir, kinds string) {
	t.Helper()
	db, err := badger.Open(badger.DefaultOptions(filepath.Join(dataDir, "store")).
		WithLogger(nil).WithCompression(0).WithBlockCacheSize(0).WithMemTableSize(8 << 20))
	must(t, "open the store", err)
	must(t, "delete the keys", db.Update(func(txn *badger.Txn) error {
		it := txn.NewIterator(badger.IteratorOptions{})
		defer it.Close()
		for it.Rewind(); it.Valid(); it.Next() {
			if key := it.Item().KeyCopy(nil); strings.IndexByte(kinds, key[0]) >= 0 {
				must(t, "delete a key", txn.Delete(key))
			}
		}
		return nil
	}))
	must(t, "close the store", db.Close())
}

// The queue loses a scheduled message, a ready one, and the delivery of an event, which has no
// sequence number.
func TestUnqueuedMessagesAreReportedAndRecovered(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		r := appliancetest.NewWebhookReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithEmbeddedStore, appliancetest.WithWebhooks)
		check := func(wantUnqueued uint64, wantSent int) {
			t.Helper()
			result, err := n.Admin.Verify(t.Context(), time.Time{})
			must(t, "verify", err)
			time.Sleep(time.Minute)
			sent, isFiring := len(r.AcceptedBodies("/")), acceptance.IsAlertFiring(n.Admin, "messages_missing")
			if result.UnqueuedCount != wantUnqueued || sent != wantSent {
				t.Fatalf("got %d unqueued and %d sent, want %d and %d",
					result.UnqueuedCount, sent, wantUnqueued, wantSent)
			}
			if isFiring != (wantUnqueued > 0) {
				t.Errorf("with %d unqueued messages, the alert fires: %t", wantUnqueued, isFiring)
			}
		}
		forceBreaker := func(action string) {
			_, err := n.Admin.ForceBreaker(t.Context(), "webhook", action)
			must(t, "force the breaker", err)
		}
		n.AddEndpoint(r.URL + "/")
		n.WaitForStatus(acceptance.SubmitWebhook(n, r.URL+"/", nil), "delivered")
		forceBreaker("open")
		acceptance.SubmitWebhook(n, r.URL+"/", map[string]any{"send_at": time.Now().Add(90 * time.Second)})
		acceptance.SubmitWebhook(n, r.URL+"/", nil)
		n.MustSubmit(acceptance.OrderEvent)
		appliancetest.WaitUntilDrained(t, n.Admin)
		check(0, 1)

		must(t, "stop", n.Stop())
		deleteStoreKeys(t, n.DataDir(), "qT")
		n = appliancetest.StartWithConfig(t, n.StartupConfig())
		forceBreaker("auto")
		check(3, 1)

		n = n.Restart()
		appliancetest.Eventually(t, time.Minute, "the automatic verification alerts", func() bool {
			return acceptance.IsAlertFiring(n.Admin, "messages_missing")
		})
		must(t, "stop", n.Stop())
		_, err := recovery.Restore(t.Context(), n.StartupConfig(),
			recovery.RestoreOptions{Component: "store", AcceptExistingData: true})
		must(t, "rebuild the queue", err)
		n = appliancetest.StartWithConfig(t, n.StartupConfig())
		check(0, 1)
		must(t, "release", n.Admin.ReleasePausedMessages(t.Context()))
		check(0, 4)
	})
}

func TestSentMessageWithLostStateIsListedBeforeItRepeats(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		r := appliancetest.NewWebhookReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithEmbeddedStore, appliancetest.WithWebhooks)
		id := acceptance.SubmitWebhook(n, r.URL+"/", nil)
		n.WaitForStatus(id, "delivered")
		must(t, "stop", n.Stop())
		deleteStoreKeys(t, n.DataDir(), "n")

		_, err := recovery.Restore(t.Context(), n.StartupConfig(),
			recovery.RestoreOptions{Component: "store", AcceptExistingData: true})
		must(t, "rebuild the queue", err)
		n = appliancetest.StartWithConfig(t, n.StartupConfig())
		time.Sleep(time.Minute)
		if got := acceptance.ListPossibleRepeats(t, n); len(got) != 1 || got[0] != id {
			t.Errorf("possible repeats are %v, want %s", got, id)
		}
		if sent := len(r.AcceptedBodies("/")); sent != 1 {
			t.Errorf("the message was sent %d times before its release, want once", sent)
		}
	})
}
