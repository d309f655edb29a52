package postgres

import (
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
	"forebay/sink/store/sinktest"
)

func testRetentionSuite(t *testing.T, pg *pgtest.Postgres) {
	sinktest.RunRetentionSuite(t, func(t *testing.T, hooks sink.StoreHooks) sinktest.ExpiringStore {
		s := newStore(t, pg.ShareWithSimulation(t).NewDatabase(), &logBuffer{}, func(c *Config) {
			c.Node, c.Hooks, c.Retention = 7, hooks, sinktest.Retention
		})
		return sinktest.ExpiringStore{
			QueueStore: s, DeleteExpired: newSweeper(s.database).deleteExpiredMessages,
		}
	})
}

// testSweepOfPinnedPartitionIsBounded also checks that deleted messages never come back.
func testSweepOfPinnedPartitionIsBounded(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node, c.Retention = 7, 7*oneDay })
	now := time.Now()
	f.gen.baseTime = now.Add(-20 * oneDay)
	first, pending, last := f.gen.records(1200), f.gen.webhookRecords(2), f.gen.records(1300)
	f.insert(t, first...)
	f.insert(t, pending...)
	f.insert(t, last...)
	f.exec(t, "UPDATE messages SET stored_at = accepted_at")
	table := f.partitionOf(t, pending[0].ID)
	w := newSweeper(f.database)
	w.timeLimit = 0
	run := func(times, wantRows int) {
		t.Helper()
		for range times {
			mustSucceed(t, w.deleteExpiredMessages(t.Context(), now))
		}
		if n := f.queryInt(t, "SELECT count(*) FROM messages"); n != wantRows {
			t.Fatalf("%d rows are left, want %d", n, wantRows)
		}
	}
	run(2, 2502)
	run(1, 1502)
	run(1, 504)
	run(2, 2)

	deliveries := f.readyDeliveries(t)
	f.markDelivered(t, deliveries[:1])
	run(5, 2) // the partition is not read again until the next sweep
	now = now.Add(sweepInterval)
	run(5, 1)

	// This message arrives after the sweep has saved the sequence numbers.
	late := f.gen.record("late")
	f.insert(t, late)
	f.exec(t, "UPDATE messages SET stored_at = $1 WHERE body = 'late'", now)
	f.markDelivered(t, deliveries[1:])
	run(1, 2)
	now = now.Add(7 * oneDay)
	run(3, 0)
	if f.queryInt(t, "SELECT count(*) FROM pg_class WHERE relname = $1", table) != 0 {
		t.Error("the partition was not dropped")
	}
	for _, r := range f.insert(t, first[0], pending[0], pending[1], last[1], late) {
		if r.Outcome != sink.InsertAlreadyStored {
			t.Errorf("a deleted message has the outcome %v", r.Outcome)
		}
	}
}

// testSweepKeepsRowsThatItHasNotSeen lets a sweep last for longer than the retention period.
func testSweepKeepsRowsThatItHasNotSeen(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node, c.Retention = 7, time.Hour })
	f.gen.baseTime = time.Now().Add(-20 * oneDay)
	f.insert(t, f.gen.webhookRecords(1)...)
	w := newSweeper(f.database)
	mustSucceed(t, w.deleteExpiredMessages(t.Context(), time.Now()))
	late := f.gen.record("late")
	f.insert(t, late)
	f.markDelivered(t, f.readyDeliveries(t))
	for _, elapsed := range []time.Duration{2 * time.Hour, sweepInterval} {
		mustSucceed(t, w.deleteExpiredMessages(t.Context(), time.Now().Add(elapsed)))
	}
	if n := f.queryInt(t, "SELECT count(*) FROM messages"); n != 0 {
		t.Errorf("%d rows are left, want none", n)
	}
	if r := f.insert(t, late)[0]; r.Outcome != sink.InsertAlreadyStored {
		t.Errorf("the deleted message has the outcome %v", r.Outcome)
	}
}

// testMaintenanceDoesNotBlockWritesDuringDump holds the locks that pg_dump takes. Time passes only
// while something waits, so an insert that waits for a lock takes time.
func testMaintenanceDoesNotBlockWritesDuringDump(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Retention = 7 * oneDay })
	now := time.Now()
	f.gen.baseTime = now.Add(-20 * oneDay)
	f.insert(t, f.gen.record("old"))
	f.exec(t, "UPDATE messages SET stored_at = accepted_at")
	f.exec(t, "BEGIN; LOCK messages, deliveries IN ACCESS SHARE MODE")
	f.gen.baseTime = now
	var maintenance sync.WaitGroup
	maintenance.Go(func() {
		err := newSweeper(f.database).deleteExpiredMessages(t.Context(), now)
		if !errors.As(err, new(*sink.UnavailableError)) || !strings.Contains(err.Error(), "until") {
			t.Errorf("got the error %v, want one about a long transaction", err)
		}
	})
	for range 10 {
		time.Sleep(dropLockTimeout / 7)
		start := time.Now()
		f.insert(t, f.gen.record("new"))
		if waited := time.Since(start); waited != 0 {
			t.Errorf("an insert waited for %v", waited)
		}
	}
	maintenance.Wait()
	f.gen.baseTime = now.Add(10 * oneDay) // needs a new partition
	f.insert(t, f.gen.record("new"))
}

// testSteadyLoadDoesNotPostponeDrop overlaps transactions, so that the table is never free. It
// leaves out the drop itself, whose lock timeout runs on the server's real clock.
func testSteadyLoadDoesNotPostponeDrop(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	p := f.partitions(t)[0]
	var writers sync.WaitGroup
	for range 2 {
		conn := connect(t, f.url)
		writers.Go(func() {
			for range 5 {
				_, err := conn.Exec(t.Context(), "BEGIN; LOCK ONLY messages IN ROW EXCLUSIVE MODE")
				time.Sleep(310 * time.Millisecond)
				if _, commitErr := conn.Exec(t.Context(), "COMMIT"); err != nil || commitErr != nil {
					t.Error(err, commitErr)
				}
			}
		})
		time.Sleep(155 * time.Millisecond)
	}
	err := newSweeper(f.database).waitForLockHolders(t.Context(), p)
	writers.Wait()
	mustSucceed(t, err)
}
