package guarantees

import (
	"fmt"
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

// TestStaleDatabaseIsAdoptedOnlyKnowingly changes database.url, node by node, to a stale copy of
// the database. Adopting the copy must be impossible while the right database is running, even once
// no node is connected to it. After the right database is gone, the commands must report exactly
// which messages are lost and which may be sent twice.
func TestStaleDatabaseIsAdoptedOnlyKnowingly(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, receiver := pgtest.StartPostgres(t), appliancetest.NewWebhookReceiver(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pg.URL()), appliancetest.WithWebhooks)
		submit := func(count int) (ids []string) {
			for i := range count {
				fields := map[string]any{"channel": "webhook", "to": receiver.URL, "body": "b"}
				ids = append(ids, c.Nodes[uint16(i%3+1)].MustSubmit(fields))
			}
			return ids
		}
		awaitArrival := func(ids []string) {
			appliancetest.EventuallyWithSlowPolling(t, 3*time.Minute, "the messages arrive", func() bool {
				return !slices.ContainsFunc(ids, func(id string) bool { return receiver.DeliveryCount(id) == 0 })
			})
		}

		_, err := c.Nodes[1].Admin.ForceBreaker(t.Context(), "webhook", "open")
		must(t, "force the breaker open", err)
		time.Sleep(time.Second)
		pendingInCopy := submit(7)
		c.Nodes[1].MustSubmit(map[string]any{"channel": "webhook", "to": receiver.URL, "body": "b",
			"send_at": time.Now().Add(24 * time.Hour)})
		for _, n := range c.Nodes {
			appliancetest.WaitUntilDrained(t, n.Admin)
		}
		staleCopy := pg.Backup()
		staleCopy.Start()
		_, err = c.Nodes[1].Admin.ForceBreaker(t.Context(), "webhook", "auto")
		must(t, "return the breaker to automatic control", err)
		awaitArrival(append(submit(4), pendingInCopy...)) // the four new messages will be lost
		time.Sleep(150 * time.Second)                     // the WALs delete the stored messages

		const adopt, confirmedAdopt = "POST /database/adopt", "POST /database/adopt?confirm=true"
		var retainedInWAL []string
		for node := uint16(1); node <= 3; node++ {
			if node == 3 {
				retainedInWAL = submit(3)
				awaitArrival(retainedInWAL)
			}
			c.Stop(node)
			c.Configure(node, appliancetest.WithPostgres(staleCopy.URL()))
			c.Start(node)
			evidence := "can still reach the cluster's database"
			if node == 3 {
				evidence = "the cluster's database is still running on " + pg.Dir()
			}
			acceptance.AwaitProblem(t, c.Nodes[node], confirmedAdopt, problem.InUse, evidence)
		}

		pg.Stop(pgtest.StopFast)
		neverStored, n := submit(2), c.Nodes[1]
		acceptance.AwaitProblem(t, n, adopt, problem.ConfirmationRequired, "lacks 9 accepted messages: the "+
			"nodes can store 5 of them from their WALs, and 4 are lost. It lists 8 messages as pending")
		if rows := appliancetest.PostgresRows(t, staleCopy.URL()); len(rows) != 8 {
			t.Fatalf("the copy has %d messages before the confirmation, want 8", len(rows))
		}
		must(t, "adopt the copy", n.Admin.TakeDatabaseOwnership(t.Context()))
		appliancetest.EventuallyWithSlowPolling(t, time.Minute, "the WALs have supplied their messages", func() bool {
			return len(appliancetest.PostgresRows(t, staleCopy.URL())) == 13
		})

		want := slices.Sorted(slices.Values(slices.Concat(pendingInCopy, retainedInWAL)))
		if got := acceptance.ListPossibleRepeats(t, n); !slices.Equal(got, want) {
			t.Errorf("messages that may repeat: got %v, want %v", got, want)
		}
		acceptance.AwaitProblem(t, n, "POST /messages/release", problem.ConfirmationRequired,
			fmt.Sprint(len(want), " pending messages may already have been sent"))
		awaitArrival(neverStored)
		time.Sleep(5 * time.Second)
		if got := len(receiver.AcceptedBodies("/")); got != 16 {
			t.Errorf("got %d deliveries before the release was confirmed, want 16", got)
		}
		must(t, "release", n.Admin.ReleasePausedMessages(t.Context()))
		time.Sleep(5 * time.Second)
		for id, count := range receiver.DeliveryCountsByID() {
			if count > 1 && !slices.Contains(want, id) {
				t.Errorf("message %s arrived %d times, but was not listed", id, count)
			}
		}
	})
}

// TestClusterDoesNotLeaveItsDatabaseByItself changes database.url by mistake, so that no node uses
// the cluster's database. The cluster must not switch to a recent copy while its database is
// running, and must never switch to an empty database without an operator's confirmation.
func TestClusterDoesNotLeaveItsDatabaseByItself(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, other := pgtest.StartPostgres(t), pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pg.URL()))
		submit := func() { c.Nodes[1].MustSubmit(map[string]any{"channel": "archive", "body": "b"}) }
		switchTo := func(url string) {
			for node := uint16(1); node <= 3; node++ {
				c.Stop(node)
				c.Configure(node, appliancetest.WithPostgres(url))
				c.Start(node)
			}
			submit()
			time.Sleep(30 * time.Second)
		}
		submit()
		time.Sleep(time.Minute)
		recentCopy := pg.Backup()
		recentCopy.Start()
		time.Sleep(15 * time.Second) // a physical copy differs from its original only by its epoch

		switchTo(recentCopy.URL())
		if rows := appliancetest.PostgresRows(t, recentCopy.URL()); len(rows) != 1 {
			t.Errorf("the cluster has switched to the copy, which has %d messages", len(rows))
		}

		switchTo(other.URL())
		pg.Stop(pgtest.StopFast)
		time.Sleep(30 * time.Second)
		acceptance.AwaitProblem(t, c.Nodes[1], "POST /database/adopt", problem.ConfirmationRequired,
			"lacks 3 accepted messages")
		must(t, "adopt the empty database", c.Nodes[1].Admin.TakeDatabaseOwnership(t.Context()))
		appliancetest.WaitUntilDrained(t, c.Nodes[1].Admin)
	})
}

// A rebuilt cluster has a new ID, but its database still has its messages. The database of an
// unrelated cluster has other messages with the same node and sequence numbers.
func TestAdoptionAfterRebuildCountsStoredMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		unrelatedURL, ownURL := pg.NewDatabase(), pg.NewDatabase()
		var n *appliancetest.Node
		for _, url := range []string{unrelatedURL, ownURL} {
			n = appliancetest.Start(t, appliancetest.WithPostgres(url))
			for range 3 {
				n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
			}
			time.Sleep(time.Second)
			if url == ownURL {
				time.Sleep(150 * time.Second) // the WAL deletes the stored messages
			}
			n.Kill()
		}
		c := n.StartupConfig()
		_, err := recovery.Restore(t.Context(), c,
			recovery.RestoreOptions{Component: "raft", Reinitialize: true, AllowAccountLoss: true})
		must(t, "reset the accounts", err)
		for url, want := range map[string]string{
			unrelatedURL: "The 3 messages in this cluster's previous database are lost",
			ownURL:       "lacks 0 accepted messages",
		} {
			appliancetest.WithPostgres(url)(&c)
			n = appliancetest.StartWithConfig(t, c)
			acceptance.AwaitProblem(t, n, "POST /database/adopt", problem.ConfirmationRequired, want)
			must(t, "stop", n.Stop())
		}
	})
}
