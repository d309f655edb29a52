//go:build system

package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// The tests in this file need PostgreSQL's lock timeouts, which follow the real clock. They assert
// the order of events, never their duration.

// holdTransaction runs sql in a transaction that stays open until end is called.
func (f *fixture) holdTransaction(t *testing.T, sql string) (end func()) {
	t.Helper()
	conn := connect(t, f.url)
	_, err := conn.Exec(t.Context(), "BEGIN ISOLATION LEVEL REPEATABLE READ; "+sql)
	mustSucceed(t, err)
	return func() { mustSucceed(t, conn.Close(t.Context())) }
}

// waitForSession returns the PID of a session whose row in pg_stat_activity meets the condition.
func (f *fixture) waitForSession(t *testing.T, condition string) (pid int) {
	t.Helper()
	eventually(t, condition, func() error {
		pid = f.queryInt(t, `SELECT coalesce(max(pid), 0) FROM pg_stat_activity
			WHERE datname = current_database() AND pid <> pg_backend_pid() AND `+condition)
		if pid == 0 {
			return errors.New("no such session")
		}
		return nil
	})
	return pid
}

// insertContinuously inserts messages until stop is called. Any error fails the test.
func (f *fixture) insertContinuously(t *testing.T) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() {
		for ctx.Err() == nil {
			if _, err := f.Insert(context.Background(), f.gen.records(1)); err != nil {
				t.Errorf("concurrent insert: %v", err)
				return
			}
		}
	})
	stop = func() { cancel(); wg.Wait() }
	t.Cleanup(stop)
	return stop
}

const (
	longReaderSQL    = "SELECT count(*) FROM messages"
	alterIsWaiting   = "wait_event_type = 'Lock' AND query LIKE '%ALTER TABLE messages ADD%'"
	builderIsWaiting = "wait_event = 'virtualxid' AND query LIKE 'CREATE INDEX CONCURRENTLY%'"
)

func TestMigrationBehindLongReaderDoesNotBlockInserts(t *testing.T) {
	previous := startThisRelease(t, pgtest.StartPostgres(t).URL())
	endReader := previous.holdTransaction(t, longReaderSQL)
	stopInserts := previous.insertContinuously(t)

	// The control: without a lock timeout, inserts queue behind the statement until it is canceled.
	conn, controlErr := connect(t, previous.url), make(chan error, 1)
	go func() {
		_, err := conn.Exec(t.Context(), addColumn)
		controlErr <- err
	}()
	pid := previous.waitForSession(t, alterIsWaiting)
	previous.waitForSession(t, fmt.Sprintf("%d = ANY(pg_blocking_pids(pid))", pid))
	previous.exec(t, "SELECT pg_cancel_backend($1)", pid)
	if err := <-controlErr; sqlState(err) != "57014" {
		t.Fatalf("the control ended with %v, want query_canceled", err)
	}

	next := newRelease(t, previous.url, nextRelease, addColumn)
	runInBackground(t, next.Store)
	previous.waitForSession(t, alterIsWaiting)
	previous.insert(t, previous.gen.records(1)...)
	restarted := startThisRelease(t, previous.url)
	restarted.gen.nodeNumber++
	restarted.insertIntoNewPartition(t)
	restarted.exec(t, "DELETE FROM messages WHERE node = $1", restarted.gen.nodeNumber)
	eventually(t, "health names the migration and the lock timeout", func() error {
		detail := next.Health().Detail
		if !strings.Contains(detail, "_test.sql") || !strings.Contains(detail, "55P03") {
			return errors.New(detail)
		}
		return nil
	})

	endReader()
	eventually(t, "health", next.healthProbe(true))
	mustSucceed(t, next.pendingMigrationsProbe(0)())
	stopInserts()
	previous.wantAllStoredOnce(t)
}

func TestMigrationInterruptsAutovacuum(t *testing.T) {
	pg := pgtest.StartPostgres(t, pgtest.WithSetting("autovacuum", "on"),
		pgtest.WithSetting("autovacuum_naptime", "1"))
	f := startThisRelease(t, pg.URL())
	// With these settings, vacuuming the table takes several minutes.
	f.exec(t, `ALTER TABLE claims SET (fillfactor = 10, autovacuum_vacuum_cost_delay = 100,
			autovacuum_vacuum_cost_limit = 1);
		INSERT INTO claims SELECT 'a', n, gen_random_uuid(), NULL, now(), 'infinity'
		FROM generate_series(1, 20000) n`)
	mustSucceed(t, f.conn.Close(t.Context())) // publishes the session's statistics
	f.waitForSession(t, "query LIKE 'autovacuum:%claims'")
	alter := migrationText(thisVersion, "ALTER TABLE claims ADD COLUMN added text;")
	sinktest.StartStore(t, newRelease(t, f.url, nextRelease, alter).Store)
}

// TestIndexBuildResumesAndDoesNotBlockInserts has three nodes add an index through pgbouncer. A
// long reader keeps the first build from finishing, and that build is then killed.
func TestIndexBuildResumesAndDoesNotBlockInserts(t *testing.T) {
	for table, migration := range map[string]string{
		"messages": addIndex,
		"usage_changes": migrationText(thisVersion,
			"CREATE INDEX CONCURRENTLY added_index ON usage_changes (day);"),
	} {
		t.Run(table, func(t *testing.T) {
			pg := pgtest.StartPostgres(t)
			previous := startThisRelease(t, pg.URL())
			previous.gen.nodeNumber++
			previous.insert(t, previous.gen.records(1)...) // an empty table needs no concurrent build
			endReader := previous.holdTransaction(t, longReaderSQL)
			pooledURL := pg.StartPgbouncer()(previous.url)
			var next *fixture
			for range 3 {
				next = newRelease(t, pooledURL, nextRelease, migration)
				sinktest.StartStore(t, next.Store)
			}
			stopInserts := next.insertContinuously(t)
			pid := previous.waitForSession(t, builderIsWaiting)
			next.insert(t, next.gen.records(1)...)
			startThisRelease(t, previous.url).insertIntoNewPartition(t)
			previous.exec(t, "SELECT pg_terminate_backend($1)", pid)
			mustSucceed(t, next.pendingMigrationsProbe(1)())

			endReader()
			eventually(t, "index", next.pendingMigrationsProbe(0))
			stopInserts()
			previous.wantAddedIndex(t, table)
		})
	}
}

// A node that overlooked another node's build would try to drop the unfinished index, and inserts
// would wait behind each try.
func TestIndexBuildOfSecondRoleIsSeen(t *testing.T) {
	pg := pgtest.StartPostgres(t)
	previous := startThisRelease(t, pg.URL())
	previous.insert(t, previous.gen.records(1)...)
	endReader := previous.holdTransaction(t, longReaderSQL)
	url := createSecondRole(pg)
	next := newRelease(t, url, nextRelease, addIndex)
	sinktest.StartStore(t, next.Store)
	(&fixture{url: pg.AdminURL()}).waitForSession(t, builderIsWaiting)

	index, err := parseConcurrentIndex("CREATE INDEX CONCURRENTLY added_index ON messages (account);")
	mustSucceed(t, err)
	if _, err := index.nextBuild(t.Context(), connect(t, url)); !errors.Is(err, errIndexBuildInProgress) {
		t.Errorf("got %v, want %v", err, errIndexBuildInProgress)
	}

	endReader()
	eventually(t, "index", next.pendingMigrationsProbe(0))
}

// TestSimultaneousIndexBuildsConverge starts the same build on three nodes without any jitter.
func TestSimultaneousIndexBuildsConverge(t *testing.T) {
	previous := startThisRelease(t, pgtest.StartPostgres(t).URL())
	unlock := previous.holdTransaction(t, "LOCK TABLE messages IN SHARE UPDATE EXCLUSIVE MODE")
	var next *fixture
	for range 3 {
		next = newRelease(t, previous.url, nextRelease, addIndex)
		sinktest.StartStore(t, next.Store)
	}
	previous.waitForSession(t, `(SELECT count(*) FROM pg_stat_activity
		WHERE query LIKE 'CREATE INDEX CONCURRENTLY%') = 3`)
	unlock()
	eventually(t, "index", next.pendingMigrationsProbe(0))
	previous.wantAddedIndex(t, "messages")
}

// wantAddedIndex checks that the table and each of its partitions have exactly one copy of
// added_index, and that the copy is valid and comes from a concurrent build, as its name shows.
func (f *fixture) wantAddedIndex(t *testing.T, table string) {
	t.Helper()
	want := f.queryInt(t, "SELECT greatest(count(*), 1) FROM pg_partition_tree($1::text::regclass)",
		table)
	const count = "SELECT count(*) FROM pg_index WHERE "
	all := f.queryInt(t, count+"pg_get_indexdef(indexrelid) LIKE '%added_index%'")
	valid := f.queryInt(t, count+"indisvalid AND indexrelid::regclass::text LIKE 'added_index%'")
	if all != want || valid != want {
		t.Errorf("%d indexes, of which %d are valid and built concurrently, want %d",
			all, valid, want)
	}
}

// expandEveryTableSQL adds a column and an index to each table.
const expandEveryTableSQL = `DO $$ DECLARE t regclass; BEGIN
	FOR t IN SELECT oid FROM pg_class WHERE relnamespace = 'public'::regnamespace
			AND relkind IN ('r', 'p') AND NOT relispartition LOOP
		EXECUTE format('ALTER TABLE %1$s ADD added int NOT NULL DEFAULT 1;
			CREATE INDEX ON %1$s (added)', t);
	END LOOP; END $$`

// TestStoreWorksOnExpandedSchema checks that this release can run on the schema of the next one.
func TestStoreWorksOnExpandedSchema(t *testing.T) {
	pg := pgtest.StartPostgres(t, pgtest.WithSetting("autovacuum", "off"))
	open := func(t *testing.T, hooks sink.StoreHooks) sinktest.QueueStore {
		url := pg.ShareWithSimulation(t).NewDatabase()
		next := newRelease(t, url, nextRelease, migrationText(thisVersion, expandEveryTableSQL))
		mustSucceed(t, next.migrate(t.Context(), connect(t, url), len(next.schema)))
		s := newStore(t, url, &logBuffer{}, func(c *Config) {
			c.Node, c.Hooks = 7, hooks
		})
		s.searchTimeout = -1 // as in testStoreSuite
		return s
	}
	t.Run("suite", func(t *testing.T) {
		sinktest.RunStoreSuite(t, open)
	})
	t.Run("queue", func(t *testing.T) {
		sinktest.RunQueueSuite(t, open, func(s *message.State) { s.Error.Message = "nul \x00" })
	})
	// The connection has cached the descriptions of statements and the plans of the procedure.
	t.Run("open connection", func(t *testing.T) {
		sim.Run(t, func(t *testing.T) {
			f := newFixtureOnServer(t, pg.ShareWithSimulation(t), func(c *Config) {
				c.Node, c.MaxPoolSize = 7, 1
			})
			runOperations := func() {
				for _, op := range f.frequentOperations(t) {
					if err := op.run(); err != nil {
						t.Errorf("%s: %v", op.name, err)
					}
				}
				mustSucceed(t, f.rollUpUsage(t.Context()))
				mustSucceed(t, f.deleteExpiredRows(t.Context(), time.Now(), new(retentionScans)))
			}
			for range 6 { // PostgreSQL switches to a generic plan after five executions
				runOperations()
			}
			f.exec(t, expandEveryTableSQL)
			runOperations()
			f.insertIntoNewPartition(t)
			f.mustDropExpiredPartitions(t, time.Now().Add(200*oneDay))
		})
	})
}
