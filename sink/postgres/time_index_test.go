package postgres

import (
	"testing"
	"time"

	"forebay/sink/sinktest"
)

// After an upgrade, the indexes by account are built in the background. Until then, a search by
// account would read the whole table for each account.
func testBatchesAreSharedOnceIndexesAreBuilt(t *testing.T, pg *sinktest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	mustSucceed(t, f.pendingMigrationsProbe(0)()) // a new database needs no background work
	f.insert(t, f.gen.webhookRecords(6)...)
	f.exec(t, "UPDATE deliveries SET account = 'a', due_at = now() - interval '2 s', expires_at = now() - interval '2 s'")
	f.exec(t, "UPDATE deliveries SET account = 'b', due_at = now(), expires_at = now() WHERE id = (SELECT id FROM deliveries LIMIT 1)")
	f.exec(t, "DROP INDEX deliveries_due_by_account, deliveries_expiry_by_account")
	f.exec(t, "DELETE FROM schema_version WHERE name LIKE '%_by_account.sql'")
	wantShared := func(want bool, pendingMigrations int) {
		t.Helper()
		eventually(t, "migrations", f.pendingMigrationsProbe(pendingMigrations))
		for x, args := range map[*timeIndex][]any{&f.deferred: nil, &f.expiry.timeIndex: {time.Hour}} {
			batch, _, err := f.listDue(t.Context(), x, 2, args...)
			if err != nil || len(batch) != 2 || (batch[0].Group != batch[1].Group) != want {
				t.Errorf("%s: got %v and the error %v; want a full batch, shared: %v", x.op, batch, err, want)
			}
		}
	}
	wantShared(false, 2)
	wantShared(true, 0)
}

// A row that expired long before the previous search can appear with a restore or a late commit.
func testMostSearchesForExpiredDeliveriesSkipThePast(t *testing.T, pg *sinktest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	records := f.gen.webhookRecords(2)
	f.insert(t, records...)
	wantExpired := func(want int) {
		t.Helper()
		if expired, err := f.ListExpired(t.Context(), 10); err != nil || len(expired) != want {
			t.Errorf("got %d expired deliveries and the error %v, want %d", len(expired), err, want)
		}
	}
	wantExpired(0)
	f.exec(t, "UPDATE deliveries SET expires_at = now() - interval '20 s' WHERE id = $1", records[0].ID)
	f.exec(t, "UPDATE deliveries SET expires_at = now() - interval '1 h' WHERE id = $1", records[1].ID)
	wantExpired(1)
	time.Sleep(fullExpiryScanInterval)
	wantExpired(2)
	time.Sleep(time.Second)
	wantExpired(2) // the search does not move past what is left
}
