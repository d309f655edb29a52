package postgres

import (
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv/pgtest"
)

func testBatchesAreSharedAmongAccounts(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	mustSucceed(t, f.pendingMigrationsProbe(0)()) // a new database needs no background work
	f.insert(t, f.gen.webhookRecords(6)...)
	f.exec(t,
		"UPDATE deliveries SET account = 'a', due_at = now() - interval '2 s', expires_at = now() - interval '2 s'")
	f.exec(t,
		"UPDATE deliveries SET account = 'b', due_at = now(), "+
			"expires_at = now() WHERE id = (SELECT id FROM deliveries LIMIT 1)")
	for _, x := range []*timeIndex{&f.deferred, &f.expiry.timeIndex} {
		batch, _, err := f.listDue(t.Context(), x, 2, nil)
		if err != nil || len(batch) != 2 || batch[0].Group == batch[1].Group {
			t.Errorf("%s: got %v and the error %v; want a full batch, shared", x.op, batch, err)
		}
	}
}

// wantPastEntries checks how many deliveries are found to be due, and to be expired.
func (f *fixture) wantPastEntries(t *testing.T, want int) {
	t.Helper()
	for _, x := range []*timeIndex{&f.deferred, &f.expiry.timeIndex} {
		if batch, _, err := f.listDue(t.Context(), x, 10, nil); err != nil || len(batch) != want {
			t.Errorf("%s: got %d deliveries and the error %v, want %d", x.op, len(batch), err, want)
		}
	}
}

const backdateSQL = `UPDATE deliveries
	SET due_at = now() - $2::interval, expires_at = now() - $2::interval WHERE id = $1`

// The first row stands for a late commit, and the second for an edit by hand.
func testMostSearchesByTimeSkipThePast(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	records := f.gen.webhookRecords(2)
	f.insert(t, records...)
	f.wantPastEntries(t, 0)
	f.exec(t, backdateSQL, records[0].ID, txTimeout)
	f.exec(t, backdateSQL, records[1].ID, time.Hour)
	f.wantPastEntries(t, 1)
	time.Sleep(minFullSearchInterval)
	f.wantPastEntries(t, 2)
	time.Sleep(time.Second)
	f.wantPastEntries(t, 2) // the search does not move past what is left
}

func testSearchByTimeFindsThePastAfterTakeover(t *testing.T, pg *pgtest.Postgres) {
	url := pg.NewDatabase()
	a, b := startNode(t, pg, url, 1), startNode(t, pg, url, 2)
	records, lostQueue := a.gen.webhookRecords(1), a.Ownership().Queues[0]
	a.insert(t, records...)
	a.exec(t, backdateSQL, records[0].ID, time.Hour)
	b.wantPastEntries(t, 0)
	b.deferred.nextFullSearchAt = time.Now().Add(time.Hour)
	b.expiry.nextFullSearchAt = time.Now().Add(time.Hour)
	a.setHeartbeatsStopped(true)
	b.waitForTakeover(t, lostQueue)
	b.wantPastEntries(t, 1)
}

// A search that waits for a lock stands in for one that steps over many dead entries.
func testSlowSearchFromTheHeadIsRare(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	f.deferred.earliestSQL = "SELECT * FROM (" + f.deferred.earliestSQL +
		") q WHERE (SELECT pg_advisory_xact_lock(1)::text = '')"
	records, conn := f.gen.webhookRecords(1), connect(t, f.url)
	f.insert(t, records...)
	_, err := conn.Exec(t.Context(), "SELECT pg_advisory_lock(1)")
	mustSucceed(t, err)
	wantDue := func(want int) {
		if batch, _, err := f.listDue(t.Context(), &f.deferred, 10, nil); err != nil || len(batch) != want {
			t.Errorf("got %d deliveries and the error %v, want %d", len(batch), err, want)
		}
	}
	var search sync.WaitGroup
	search.Go(func() { wantDue(0) })
	time.Sleep(time.Second)
	_, err = conn.Exec(t.Context(), "SELECT pg_advisory_unlock(1)")
	mustSucceed(t, err)
	search.Wait()
	f.exec(t, backdateSQL, records[0].ID, time.Hour)
	time.Sleep(pauseToFullSearchTime * time.Second / 2)
	wantDue(0)
}

// A search by group that waits for a lock stands in for one that steps over many dead entries.
func testSlowSearchByGroupTakesHalfOfTheTime(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	f.insert(t, f.gen.webhookRecords(6)...)
	f.exec(t, "UPDATE deliveries SET due_at = now()")
	f.deferred.byGroupSQL = "SELECT * FROM (" + f.deferred.byGroupSQL +
		") q WHERE (SELECT pg_advisory_xact_lock(1)::text = '')"
	conn := connect(t, f.url)
	timeSearch := func() time.Duration {
		_, err := conn.Exec(t.Context(), "SELECT pg_advisory_lock(1)")
		mustSucceed(t, err)
		start, took := time.Now(), make(chan time.Duration, 1)
		go func() {
			if batch, _, err := f.listDue(t.Context(), &f.deferred, 2, nil); err != nil || len(batch) != 2 {
				t.Errorf("got %v and the error %v, want a full batch", batch, err)
			}
			took <- time.Since(start)
		}()
		time.Sleep(time.Second)
		_, err = conn.Exec(t.Context(), "SELECT pg_advisory_unlock(1)")
		mustSucceed(t, err)
		return <-took
	}
	first, second := timeSearch(), timeSearch()
	time.Sleep(first - time.Second)
	if third := timeSearch(); first < time.Second || second != 0 || third < time.Second {
		t.Errorf("the searches took %v, %v and %v, want only the second to do without the groups", first, second, third)
	}
}

// After an outage, the same deliveries are due and expired. The transaction that expires them locks
// a few messages and their deliveries at a time, in order of ID.
func testPromotionDoesNotDeadlockWithExpiry(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	records := f.gen.webhookRecords(2)
	f.insert(t, records...)
	retried, scheduled := records[0].ID, records[1].ID
	f.exec(t, "UPDATE deliveries SET due_at = now()")
	f.exec(t, "UPDATE messages SET status = 'scheduled' WHERE id = $1", scheduled)
	tx, err := connect(t, f.url).Begin(t.Context())
	mustSucceed(t, err)
	_, err = tx.Exec(t.Context(), "SELECT FROM messages JOIN deliveries USING (id) WHERE id = $1 FOR UPDATE", retried)
	mustSucceed(t, err)
	promotionErr := make(chan error)
	go func() {
		_, _, err := f.MarkDueDeliveriesReady(t.Context(), 10)
		promotionErr <- err
	}()
	time.Sleep(100 * time.Millisecond)
	if _, err := tx.Exec(t.Context(), "SELECT FROM messages WHERE id = $1 FOR UPDATE NOWAIT", scheduled); err != nil {
		t.Errorf("the promotion holds the later message while it waits for the earlier one: %v", err)
	}
	mustSucceed(t, tx.Rollback(t.Context()))
	mustSucceed(t, <-promotionErr)
}
