package acceptance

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

	"forebay/appliance"
	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/config"
	"forebay/appliance/recovery"
	"forebay/appliance/testenv"
	"forebay/appliance/testenv/sim"
	"forebay/raftstate/account"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// TestBackupUnderLoad takes a backup while messages come in and wait, restores
// it elsewhere and starts there: keys work, what was accepted before the backup
// is there, what waited drains, and what is in the database already is not there
// twice. Of a database that went on after the backup no number is given out again.
func TestBackupUnderLoad(t *testing.T) {
	t.Parallel()
	simulateWorlds(t, func(t *testing.T, w world, options ...appliancetest.Option) {
		messages := testenv.Rounds(60, 300)
		first := appliancetest.Start(t, options...)
		before, during := appliancetest.NewLedger(), appliancetest.NewLedger()
		sendAll(before, first.Target(), makeSubmissions("stored-", 1, slices.Repeat([]int{700}, messages), message.NumPriorities), 8)
		appliancetest.WaitUntilDrained(t, first.Admin)
		if w.pg != nil {
			synctest.Wait()
			w.pg.Pause() // so that these wait in the log
		}
		sendAll(before, first.Target(), makeSubmissions("waiting-", 2, slices.Repeat([]int{700}, messages), message.NumPriorities), 8)
		file := filepath.Join(t.TempDir(), "backup.zip")
		loadWhile(during, first.Target(), 4, "during-", 3, func() {
			appliancetest.Eventually(t, time.Minute, "messages are taken", func() bool { return during.Count("202") > 50 })
			first.BackUp(file)
		})
		if w.pg != nil {
			w.pg.Resume()
		}
		key := first.APIKey
		must(t, "stop", first.Stop()) // it goes on for a while, as a real one would have

		c := appliancetest.DefaultConfig(filepath.Join(t.TempDir(), "data"))
		for _, o := range options {
			o(&c)
		}
		sim.RunOnRealTime(t, func() { // Restore connects to the database through the real network
			_, err := recovery.Restore(context.Background(), c, recovery.RestoreOptions{BackupFile: file})
			must(t, "restore", err)
		})
		second := appliancetest.StartWithConfig(t, c)
		old := second.Target()
		old.APIKey = key
		must(t, "look up with the old key", before.CheckLookups(old, before.Acked(), ""))
		appliancetest.WaitUntilDrained(t, second.Admin)
		must(t, "look up all, drained", before.CheckLookups(old, before.Acked(), "stored"))
		after := appliancetest.NewLedger()
		sendAll(after, old, makeSubmissions("after-", 4, slices.Repeat([]int{700}, messages/3), message.NumPriorities), 8)
		appliancetest.WaitUntilDrained(t, second.Admin)
		appliancetest.CheckNoneMissing(t, second.Admin)
		must(t, "stop", second.Stop())
		rows := w.rows(t, c.DataDir)
		must(t, "what was accepted before the backup", before.Compare(of(rows, "stored-", "waiting-")))
		must(t, "what was accepted after the restore", after.Compare(of(rows, "after-")))
		numbers := map[uint64]string{}
		for _, row := range rows {
			if other := numbers[row.Seq]; other != "" {
				t.Fatalf("number %d stands for %s and for %s", row.Seq, other, row.ClientRef)
			}
			numbers[row.Seq] = row.ClientRef
		}
		refs := map[string]bool{}
		for _, row := range of(rows, "during-") {
			if refs[row.ClientRef] {
				t.Errorf("%s is there twice", row.ClientRef)
			}
			refs[row.ClientRef] = true
		}
		t.Logf("%d of %d that came in during the backup are there", len(refs), during.Count("202"))
	})
}

// of are the rows whose client_ref begins with one of these.
func of(rows []appliancetest.Row, prefixes ...string) (some []appliancetest.Row) {
	for _, row := range rows {
		if slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(row.ClientRef, p) }) {
			some = append(some, row)
		}
	}
	return some
}

// TestRestoreOverData: what was there is kept. Moved back into its place it goes on.
func TestRestoreOverData(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		early := n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
		n.WaitForStatus(early, "stored")
		file, key := filepath.Join(t.TempDir(), "backup.zip"), n.APIKey
		n.BackUp(file)
		late := n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
		n.WaitForStatus(late, "stored")
		if _, err := recovery.Restore(t.Context(), appliancetest.DefaultConfig(n.DataDir()), recovery.RestoreOptions{BackupFile: file}); !errors.Is(err, badgerfile.ErrInUse) {
			t.Errorf("while it runs: %v", err)
		}
		must(t, "stop", n.Stop())
		c := appliancetest.DefaultConfig(n.DataDir())
		done, err := recovery.Restore(t.Context(), c, recovery.RestoreOptions{BackupFile: file})
		must(t, "restore", err)
		has := func(ids ...string) {
			n := appliancetest.StartWithConfig(t, c)
			n.APIKey = key
			for _, id := range []string{early, late} {
				status, _ := n.Request("GET", "/v1/messages/"+id, "")
				if want := slices.Contains(ids, id); (status == http.StatusOK) != want {
					t.Errorf("message %s: %d, and that it is there is %v", id, status, want)
				}
			}
			must(t, "stop", n.Stop())
		}
		has(early)
		kept, err := os.ReadDir(done.MovedTo)
		must(t, "list what was there", err)
		for _, part := range kept {
			must(t, "delete what was restored", os.RemoveAll(filepath.Join(n.DataDir(), part.Name())))
			must(t, "move back what was there", os.Rename(filepath.Join(done.MovedTo, part.Name()), filepath.Join(n.DataDir(), part.Name())))
		}
		has(early, late)
	})
}

// TestRestoreInACluster walks the manual's restore on one machine of three, and then on all of them at
// once. What was changed since the backup holds as long as one node knows of it, and there is one cluster.
func TestRestoreInACluster(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes := appliancetest.StartCluster(t, 3)
		backups := t.TempDir()
		backUp := func(n uint16) string { return filepath.Join(backups, fmt.Sprint(n)) }
		restore := func(n uint16, loseDisk bool) {
			dir := nodes.Nodes[n].DataDir()
			nodes.Stop(n)
			if loseDisk {
				must(t, "lose the disk", os.RemoveAll(dir))
			}
			var c config.Config
			nodes.Configure(n, func(next *config.Config) { c = *next })
			_, err := recovery.Restore(t.Context(), c, recovery.RestoreOptions{BackupFile: backUp(n)})
			must(t, "restore", err)
		}
		create := func(n uint16, id string) {
			_, err := nodes.Nodes[n].Admin.CreateAccount(t.Context(), cluster.CreateAccountRequest{ID: id, Plan: "development"})
			must(t, "create an account", err)
		}
		nodes.Nodes[2].BackUp(backUp(2))
		create(1, "later")
		for _, loseDisk := range []bool{false, true} {
			restore(2, loseDisk)
			nodes.Start(2)
		}
		nodes.WaitForKey(nodes.APIKey)

		nodes.Nodes[1].BackUp(backUp(1))
		create(2, "latest")
		appliancetest.Eventually(t, time.Minute, "node 3 knows the account", func() bool {
			_, err := nodes.Nodes[3].Admin.Account(t.Context(), "latest")
			return err == nil
		})
		nodes.Nodes[3].BackUp(backUp(3)) // so this one is the newest
		for _, n := range []uint16{1, 2, 3} {
			restore(n, true)
		}
		nodes.Start(1, 2, 3)
		nodes.WaitForKey(nodes.APIKey)
		for n, node := range nodes.Nodes {
			accounts, err := node.Admin.Accounts(t.Context())
			must(t, "list the accounts", err)
			for _, id := range []string{"later", "latest"} {
				if !slices.ContainsFunc(accounts, func(a account.Account) bool { return a.ID == id }) {
					t.Errorf("node %d lacks the account %s: %+v", n, id, accounts)
				}
			}
		}
		if leader := nodes.Leader(); leader == 0 {
			t.Error("the nodes do not agree on a leader")
		}
	})
}

// TestRestoreRefuses: from what is no whole backup.
func TestRestoreRefuses(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=10")
		file := filepath.Join(t.TempDir(), "backup.zip")
		n.BackUp(file)
		must(t, "stop", n.Stop())
		other := appliancetest.DefaultConfig(filepath.Join(t.TempDir(), "data"))
		other.NodeID++
		if _, err := recovery.Restore(context.Background(), other, recovery.RestoreOptions{BackupFile: file}); err == nil || !strings.Contains(err.Error(), "it is of node 1, and the configuration says node 2") {
			t.Errorf("as another node: %v", err)
		}
		if _, err := os.Stat(other.DataDir); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("as another node it made a data directory: %v", err)
		}
		whole, err := os.ReadFile(file)
		must(t, "read the backup", err)
		flipped := slices.Clone(whole)
		flipped[len(flipped)/2] ^= 4
		for name, content := range map[string][]byte{"nothing": nil, "half": whole[:len(whole)/2], "a flipped bit": flipped} {
			must(t, "write", os.WriteFile(file, content, 0o600))
			c := appliancetest.DefaultConfig(filepath.Join(t.TempDir(), "data"))
			if _, err := recovery.Restore(context.Background(), c, recovery.RestoreOptions{BackupFile: file}); err == nil {
				t.Errorf("%s: no error", name)
			}
			if entries, _ := os.ReadDir(c.DataDir); len(entries) > 0 {
				t.Errorf("%s left %d entries", name, len(entries))
			}
		}
	})
}

// TestRestoredStoreHolds: a restored embedded store doesn't know what was sent after its
// backup. So nothing is sent until an operator releases the messages, neither what the
// backup has nor what is new, not even after another restart; and then everything.
func TestRestoredStoreHolds(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := appliancetest.NewWebhookReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		_, err := n.Admin.ForceBreaker(t.Context(), "webhook", "open")
		must(t, "hold the breaker open", err)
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
		must(t, "let the breaker go", err)
		ids = append(ids, send())
		n = n.Restart()
		ids = append(ids, send())
		appliancetest.Eventually(t, time.Minute, "the alert delivery_paused fires", func() bool { return fires(n.Admin, "delivery_paused") })
		for _, id := range ids {
			appliancetest.Eventually(t, time.Minute, id+" waits", func() bool { return n.GetMessage(id).HoldReason == "channel_stopped" })
		}
		if calls := r.Bodies("/held"); len(calls) > 0 {
			t.Errorf("sent before the release: %v", calls)
		}
		must(t, "release", n.Admin.ReleaseMessages(t.Context()))
		for _, id := range ids {
			n.WaitForStatus(id, "delivered")
		}
		appliancetest.Eventually(t, time.Minute, "the alert is over", func() bool { return !fires(n.Admin, "delivery_paused") })
		must(t, "stop", n.Stop())
	})
}

// TestDatabaseWaitsForTheEmbeddedStore: an appliance that is given a database does not start
// while its embedded store still has something to send.
func TestDatabaseWaitsForTheEmbeddedStore(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		id := n.MustSubmit(map[string]any{"channel": "webhook", "to": "http://127.0.0.1:1/", "body": "b", "send_at": time.Now().Add(time.Hour)})
		n.WaitForStatus(id, "scheduled")
		must(t, "stop", n.Stop())

		c := appliancetest.DefaultConfig(n.DataDir())
		c.Database.URL = message.Secret("postgres://nobody@127.0.0.1:1/none")
		a, err := appliance.New(appliance.Options{Config: c, Network: sim.NetworkOf(t).Host(appliancetest.HostName(1))})
		if err == nil {
			a.Close()
		}
		if err == nil || !strings.Contains(err.Error(), "1 messages in the embedded store have to be sent") {
			t.Fatalf("start with a database: %v, want a refusal", err)
		}
		must(t, "move the store away", os.Rename(filepath.Join(n.DataDir(), "store"), filepath.Join(t.TempDir(), "store")))
		a, err = appliance.New(appliance.Options{Config: c, Network: sim.NetworkOf(t).Host(appliancetest.HostName(1))})
		must(t, "start without the store", err)
		must(t, "close", a.Close())
	})
}
