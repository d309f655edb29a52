package operations

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// TestBackupUnderLoadKeepsAcceptedMessages takes a backup while some messages are arriving and
// others wait in the WAL. It restores the backup to a new directory and starts a node there. It
// then checks the following:
//
//   - API keys still work.
//   - All messages accepted before the backup exist, and the backlog drains.
//   - Messages that were already in the database are not duplicated.
//   - The node does not reuse the sequence numbers of messages that reached the database after the
//     backup.
func TestBackupUnderLoadKeepsAcceptedMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStoreFixture(t,
		func(t *testing.T, w acceptance.StoreFixture, options ...appliancetest.Option) {
			messages := testenv.IterationCount(60, 300)
			originalNode := appliancetest.Start(t, options...)
			ledgerBeforeBackup, ledgerDuringBackup := appliancetest.NewSubmissionLedger(),
				appliancetest.NewSubmissionLedger()
			acceptance.SendAll(ledgerBeforeBackup, originalNode.Target(),
				acceptance.MakeSubmissions("stored-", 1, slices.Repeat([]int{700}, messages), message.NumPriorities), 8)
			appliancetest.WaitUntilDrained(t, originalNode.Admin)
			if w.PG != nil {
				synctest.Wait()
				w.PG.Pause() // pause the database, so that the next messages stay in the WAL
			}
			acceptance.SendAll(ledgerBeforeBackup, originalNode.Target(),
				acceptance.MakeSubmissions("waiting-", 2, slices.Repeat([]int{700}, messages), message.NumPriorities),
				8)
			file := filepath.Join(t.TempDir(), "backup.zip")
			acceptance.RunLoadDuring(ledgerDuringBackup, originalNode.Target(), 4, "during-", 3, func() {
				appliancetest.Eventually(t, time.Minute, "messages are accepted", func() bool {
					return ledgerDuringBackup.Count("202") > 50
				})
				originalNode.BackUp(file)
			})
			if w.PG != nil {
				w.PG.Resume()
			}
			key := originalNode.APIKey
			// The node was left running for a while after the backup, as a production node would be.
			// Stop it now.
			must(t, "stop", originalNode.Stop())

			c := appliancetest.DefaultConfig(filepath.Join(t.TempDir(), "data"))
			for _, o := range options {
				o(&c)
			}
			// Restore connects to the database over the real network, so it must run on real time.
			sim.RunOnRealTime(t, func() {
				_, err := recovery.Restore(context.Background(), c, recovery.RestoreOptions{BackupFile: file})
				must(t, "restore", err)
			})
			restoredNode := appliancetest.StartWithConfig(t, c)
			oldKeyTarget := restoredNode.Target()
			oldKeyTarget.APIKey = key
			must(t, "look up with the old key",
				ledgerBeforeBackup.CheckMessageLookups(oldKeyTarget, ledgerBeforeBackup.AckedRefsByID(), ""))
			appliancetest.WaitUntilDrained(t, restoredNode.Admin)
			must(t, "look up all messages after the drain",
				ledgerBeforeBackup.CheckMessageLookups(oldKeyTarget, ledgerBeforeBackup.AckedRefsByID(), "stored"))
			laterLedger := appliancetest.NewSubmissionLedger()
			acceptance.SendAll(laterLedger, oldKeyTarget,
				acceptance.MakeSubmissions("after-", 4, slices.Repeat([]int{700}, messages/3), message.NumPriorities),
				8)
			appliancetest.WaitUntilDrained(t, restoredNode.Admin)
			appliancetest.CheckNoMessagesMissing(t, restoredNode.Admin)
			must(t, "stop", restoredNode.Stop())
			rows := w.ReadRows(t, c.DataDir)
			must(t, "compare messages accepted before the backup",
				ledgerBeforeBackup.CheckRows(rowsWithPrefix(rows, "stored-", "waiting-")))
			must(t, "compare messages accepted after the restore",
				laterLedger.CheckRows(rowsWithPrefix(rows, "after-")))
			refsBySeq := map[uint64]string{}
			for _, row := range rows {
				if otherRef := refsBySeq[row.Seq]; otherRef != "" {
					t.Fatalf("sequence number %d is used by both %s and %s", row.Seq, otherRef, row.ClientRef)
				}
				refsBySeq[row.Seq] = row.ClientRef
			}
			refs := map[string]bool{}
			for _, row := range rowsWithPrefix(rows, "during-") {
				if refs[row.ClientRef] {
					t.Errorf("%s is stored twice", row.ClientRef)
				}
				refs[row.ClientRef] = true
			}
			t.Logf("%d of the %d messages accepted during the backup are stored",
				len(refs), ledgerDuringBackup.Count("202"))
		})
}

// rowsWithPrefix returns the rows whose client_ref starts with one of the prefixes.
func rowsWithPrefix(rows []appliancetest.Row, prefixes ...string) (matching []appliancetest.Row) {
	for _, row := range rows {
		if slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(row.ClientRef, p) }) {
			matching = append(matching, row)
		}
	}
	return matching
}

// TestRestoreMovesExistingDataAside checks that a restore moves the existing data aside instead of
// deleting it. After the old data is moved back, the node must be able to run with that data again.
func TestRestoreMovesExistingDataAside(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithEmbeddedStore)
		messageID := n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
		n.WaitForStatus(messageID, "stored")
		file, key := filepath.Join(t.TempDir(), "backup.zip"), n.APIKey
		n.BackUp(file)
		postBackupID := n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
		n.WaitForStatus(postBackupID, "stored")
		if _, err := recovery.Restore(t.Context(), appliancetest.DefaultConfig(n.DataDir()),
			recovery.RestoreOptions{BackupFile: file}); !errors.Is(err, badgerfile.ErrInUse) {
			t.Errorf("restore while the node is running: got %v, want ErrInUse", err)
		}
		must(t, "stop", n.Stop())
		c := appliancetest.DefaultConfig(n.DataDir())
		result, err := recovery.Restore(t.Context(), c, recovery.RestoreOptions{BackupFile: file})
		must(t, "restore", err)
		wantMessages := func(ids ...string) {
			n := appliancetest.StartWithConfig(t, c)
			n.APIKey = key
			for _, id := range []string{messageID, postBackupID} {
				status, _ := n.Request("GET", "/v1/messages/"+id, "")
				if want := slices.Contains(ids, id); (status == http.StatusOK) != want {
					t.Errorf("message %s: got status %d, want found = %v", id, status, want)
				}
			}
			must(t, "stop", n.Stop())
		}
		wantMessages(messageID)
		oldEntries, err := os.ReadDir(result.OldDataMovedTo)
		must(t, "list the old data", err)
		for _, entry := range oldEntries {
			must(t, "delete the restored data", os.RemoveAll(filepath.Join(n.DataDir(), entry.Name())))
			must(t, "move the old data back",
				os.Rename(filepath.Join(result.OldDataMovedTo, entry.Name()), filepath.Join(n.DataDir(), entry.Name())))
		}
		wantMessages(messageID, postBackupID)
	})
}

// TestClusterRestoreKeepsChangesStillPresentOnAnyNode follows the manual's restore procedure on one
// of three nodes, and then on all three at once. A change made after the backup must survive if at
// least one node still has that change. The restored nodes must form a single cluster.
func TestClusterRestoreKeepsChangesStillPresentOnAnyNode(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		nodes := appliancetest.StartCluster(t, 3)
		backupDir := t.TempDir()
		backupPath := func(n uint16) string { return filepath.Join(backupDir, fmt.Sprint(n)) }
		restore := func(n uint16, loseDisk bool) {
			dir := nodes.Nodes[n].DataDir()
			nodes.Stop(n)
			if loseDisk {
				must(t, "erase the disk", os.RemoveAll(dir))
			}
			var c config.Config
			nodes.Configure(n, func(nodeConfig *config.Config) { c = *nodeConfig })
			_, err := recovery.Restore(t.Context(), c, recovery.RestoreOptions{BackupFile: backupPath(n)})
			must(t, "restore", err)
		}
		createAccount := func(n uint16, id string) {
			_, err := nodes.Nodes[n].Admin.CreateAccount(t.Context(),
				cluster.CreateAccountRequest{ID: id, Plan: "development"})
			must(t, "create an account", err)
		}
		nodes.Nodes[2].BackUp(backupPath(2))
		createAccount(1, "later")
		for _, loseDisk := range []bool{false, true} {
			restore(2, loseDisk)
			nodes.Start(2)
		}
		nodes.WaitForAPIKey(nodes.APIKey)

		nodes.Nodes[1].BackUp(backupPath(1))
		createAccount(2, "latest")
		appliancetest.Eventually(t, time.Minute, "node 3 has the account", func() bool {
			_, err := nodes.Nodes[3].Admin.Account(t.Context(), "latest")
			return err == nil
		})
		nodes.Nodes[3].BackUp(backupPath(3)) // node 3 now has the newest backup
		for _, n := range []uint16{1, 2, 3} {
			restore(n, true)
		}
		nodes.Start(1, 2, 3)
		nodes.WaitForAPIKey(nodes.APIKey)
		for n, node := range nodes.Nodes {
			accounts, err := node.Admin.Accounts(t.Context())
			must(t, "list the accounts", err)
			for _, id := range []string{"later", "latest"} {
				if !slices.ContainsFunc(accounts, func(a account.Account) bool { return a.ID == id }) {
					t.Errorf("node %d lacks the account %s: %+v", n, id, accounts)
				}
			}
		}
		if leader := nodes.WaitForLeader(); leader == 0 {
			t.Error("the nodes do not agree on a leader")
		}
	})
}

// TestRestoreRejectsInvalidBackups checks that a restore rejects another node's backup, and backups
// that are empty, truncated or corrupt.
func TestRestoreRejectsInvalidBackups(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=10")
		file := filepath.Join(t.TempDir(), "backup.zip")
		n.BackUp(file)
		must(t, "stop", n.Stop())
		otherNodeConfig := appliancetest.DefaultConfig(filepath.Join(t.TempDir(), "data"))
		otherNodeConfig.NodeID++
		if _, err := recovery.Restore(context.Background(), otherNodeConfig, recovery.RestoreOptions{
			BackupFile: file,
		}); err == nil ||
			!strings.Contains(err.Error(), "the backup is from node 1, but the configuration says node 2") {
			t.Errorf("restore as another node: got %v, want an error that names both nodes", err)
		}
		if _, err := os.Stat(otherNodeConfig.DataDir); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("the rejected restore created a data directory: %v", err)
		}
		intactBackup, err := os.ReadFile(file)
		must(t, "read the backup", err)
		corruptBackup := slices.Clone(intactBackup)
		corruptBackup[len(corruptBackup)/2] ^= 4
		for name, content := range map[string][]byte{
			"empty": nil, "truncated": intactBackup[:len(intactBackup)/2], "a flipped bit": corruptBackup,
		} {
			must(t, "write", os.WriteFile(file, content, 0o600))
			c := appliancetest.DefaultConfig(filepath.Join(t.TempDir(), "data"))
			if _, err := recovery.Restore(context.Background(), c,
				recovery.RestoreOptions{BackupFile: file}); err == nil {
				t.Errorf("%s: no error", name)
			}
			if entries, _ := os.ReadDir(c.DataDir); len(entries) > 0 {
				t.Errorf("%s left %d entries", name, len(entries))
			}
		}
	})
}

// TestRestoredStorePausesDelivery restores an embedded store from a backup. The restored store does
// not know which messages were sent after the backup, and could send them again. Delivery must
// therefore be paused, for both old and new messages. The pause must survive another restart. Once
// an operator ends the pause, all messages must be delivered.
func TestRestoredStorePausesDelivery(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		r := appliancetest.NewWebhookReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithEmbeddedStore, appliancetest.WithWebhooks)
		_, err := n.Admin.ForceBreaker(t.Context(), "webhook", "open")
		must(t, "force the breaker open", err)
		send := func() string {
			return n.MustSubmit(map[string]any{"channel": "webhook", "to": r.URL + "/held", "body": "b"})
		}
		ids := []string{send(), send(), send()}
		appliancetest.WaitUntilDrained(t, n.Admin)
		file, key := filepath.Join(t.TempDir(), "backup.zip"), n.APIKey
		n.BackUp(file)
		must(t, "stop", n.Stop())

		c := appliancetest.DefaultConfig(filepath.Join(t.TempDir(), "data"))
		appliancetest.WithWebhooks(&c)
		_, err = recovery.Restore(t.Context(), c, recovery.RestoreOptions{BackupFile: file})
		must(t, "restore", err)
		n = appliancetest.StartWithConfig(t, c)
		n.APIKey = key
		_, err = n.Admin.ForceBreaker(t.Context(), "webhook", "auto")
		must(t, "return the breaker to automatic control", err)
		ids = append(ids, send())
		n = n.Restart()
		ids = append(ids, send())
		appliancetest.Eventually(t, time.Minute, "the alert delivery_paused fires", func() bool {
			return acceptance.IsAlertFiring(n.Admin, "delivery_paused")
		})
		for _, id := range ids {
			appliancetest.Eventually(t, time.Minute, id+" is paused", func() bool {
				return n.GetMessage(id).HoldReason == "channel_stopped"
			})
		}
		if deliveries := r.AcceptedBodies("/held"); len(deliveries) > 0 {
			t.Errorf("sent before the release: %v", deliveries)
		}
		must(t, "release", n.Admin.ReleasePausedMessages(t.Context()))
		for _, id := range ids {
			n.WaitForStatus(id, "delivered")
		}
		appliancetest.Eventually(t, time.Minute, "the alert is resolved", func() bool {
			return !acceptance.IsAlertFiring(n.Admin, "delivery_paused")
		})
		must(t, "stop", n.Stop())
	})
}
