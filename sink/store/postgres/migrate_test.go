package postgres

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/fstest"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink/store/sinktest"
	"forebay/wal/compat"
)

// The format versions of this release and of two imaginary later releases.
var (
	thisVersion      = compat.Supported().Newest
	nextRelease      = compat.Range{Oldest: thisVersion, Newest: thisVersion + 1}
	releaseAfterNext = compat.Range{Oldest: thisVersion + 1, Newest: thisVersion + 2}
)

func migrationText(requires compat.Version, sql string) string {
	return fmt.Sprintf("-- Requires format version %d.\n%s\n", requires, sql)
}

// Migrations of nextRelease.
var (
	addColumn = migrationText(thisVersion, "ALTER TABLE messages ADD COLUMN added text;")
	addIndex  = migrationText(thisVersion, `CREATE INDEX CONCURRENTLY added_index
		ON messages (lower(subject), id) WHERE subject <> 'added_index';`)
	dropIndex = migrationText(thisVersion+1, "DROP INDEX messages_resend_of;")
)

// newRelease returns an unstarted store that has the given migrations after the real ones. Its
// cluster has finalized the upgrade to this release.
func newRelease(t *testing.T, url string, supported compat.Range, migrations ...string) *fixture {
	t.Helper()
	f := newUnstartedFixture(t, nil, url, func(c *Config) {
		c.Format = compat.NewTracker(supported)
	})
	mustSucceed(t, f.cfg.Format.Raise("the cluster", thisVersion))
	files := fstest.MapFS{}
	for _, m := range f.schema {
		files["migrations/"+m.name] = &fstest.MapFile{Data: []byte(m.sql)}
	}
	for _, text := range migrations {
		name := fmt.Sprintf("migrations/%04d_test.sql", len(files)+1)
		files[name] = &fstest.MapFile{Data: []byte(text)}
	}
	var err error
	f.schema, err = readSchema(files)
	mustSucceed(t, err)
	return f
}

// startThisRelease starts a store and waits until it has applied all real migrations.
func startThisRelease(t *testing.T, url string) *fixture {
	t.Helper()
	f := newRelease(t, url, compat.Supported())
	sinktest.StartStore(t, f.Store)
	eventually(t, "migrations", f.pendingMigrationsProbe(0))
	return f
}

func mustSucceed(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// pendingMigrationsProbe returns a check of how many of f's migrations the database lacks.
func (f *fixture) pendingMigrationsProbe(want int) func() error {
	return func() error {
		pending, err := f.listPendingMigrations(context.Background())
		if err == nil && len(pending) != want {
			err = fmt.Errorf("the pending migrations are %v, want %d", pending, want)
		}
		return err
	}
}

// insertIntoNewPartition inserts a message that is too old for the existing partitions.
func (f *fixture) insertIntoNewPartition(t *testing.T) {
	t.Helper()
	f.gen.baseTime = f.gen.baseTime.Add(-10 * oneDay)
	f.insert(t, f.gen.records(1)...)
}

// testConcurrentMigration checks that each migration is applied exactly once when several nodes
// start on an empty database.
func testConcurrentMigration(t *testing.T, pg *pgtest.Postgres) {
	url := pg.NewDatabase()
	migrations := []string{
		migrationText(thisVersion, "CREATE TABLE one (n int); SELECT pg_sleep(0.05)"),
		migrationText(thisVersion, "INSERT INTO one VALUES (2) -- ends with a comment"),
	}
	var wg sync.WaitGroup
	for range 6 {
		f, conn := newRelease(t, url, nextRelease, migrations...), connect(t, url)
		wg.Go(func() {
			if err := f.migrate(t.Context(), conn, len(f.schema)); err != nil {
				t.Errorf("migrate: %v", err)
			}
		})
	}
	wg.Wait()

	// A migration that fails is rolled back completely, but the migration before it stays.
	broken := migrationText(thisVersion, "INSERT INTO one VALUES (3); SELECT 1/0")
	f := newRelease(t, url, nextRelease, append(migrations, addColumn, broken)...)
	err := f.migrate(t.Context(), connect(t, url), len(f.schema))
	if err == nil || !strings.Contains(describeError(err), "_test.sql: division by zero") {
		t.Errorf("got %v, want an error that names the migration", err)
	}
	mustSucceed(t, f.pendingMigrationsProbe(1)())
	if n := f.queryInt(t, "SELECT count(*) FROM one"); n != 1 {
		t.Errorf("the migrations inserted %d rows, want 1", n)
	}
}

// testUpgradeExpandsAndContracts follows a database through an upgrade. The previous release works
// until the upgrade is finalized, and then rejects the database.
func testUpgradeExpandsAndContracts(t *testing.T, pg *pgtest.Postgres) {
	url := pg.NewDatabase()
	checkSchema := func() ([]string, error) {
		return CheckSchema(t.Context(), Config{URL: url, Network: fakes.Network(t)})
	}
	runErrs := make(chan error, 2)
	startPreviousRelease := func() *fixture {
		f := newRelease(t, url, compat.Supported())
		go func() { runErrs <- errors.Join(f.Run(t.Context()), f.Close()) }()
		eventually(t, "health", f.healthProbe(true))
		return f
	}
	next := newRelease(t, url, nextRelease, addColumn, addIndex, dropIndex)
	if pending, err := checkSchema(); !slices.Contains(pending, "0001_messages.sql") {
		t.Errorf("an empty database lacks %v, error %v", pending, err)
	}
	if n := next.queryInt(t, "SELECT count(*) FROM pg_stat_user_tables"); n != 0 {
		t.Errorf("CheckSchema created %d tables", n)
	}
	previous := startPreviousRelease()
	previous.insert(t, previous.gen.records(1)...)

	sinktest.StartStore(t, next.Store)
	next.exec(t, "SELECT added FROM messages")
	eventually(t, "index", next.pendingMigrationsProbe(1))
	time.Sleep(10 * time.Second)
	mustSucceed(t, next.pendingMigrationsProbe(1)())
	previous.insertIntoNewPartition(t)
	previous.wantAllStoredOnce(t)
	startPreviousRelease()
	if pending, err := checkSchema(); len(pending) > 0 || err != nil {
		t.Errorf("the expanded schema lacks %v, error %v", pending, err)
	}

	mustSucceed(t, next.cfg.Format.Raise("the cluster", nextRelease.Newest))
	eventually(t, "contract migration", next.pendingMigrationsProbe(0))
	time.Sleep(2 * healthCheckInterval)
	if len(runErrs) != 2 {
		t.Fatal("the previous release keeps running on the contracted schema")
	}
	_, checkErr := checkSchema()
	for _, err := range []error{<-runErrs, <-runErrs, checkErr} {
		if !errors.Is(err, compat.ErrIncompatible) {
			t.Errorf("got %v, want ErrIncompatible", err)
		}
	}
	if strings.Contains(previous.log.String(), "database is down") {
		t.Error("the incompatible database was reported as down")
	}
	// A node of the new release can start before it has learned that the upgrade is finalized.
	sinktest.StartStore(t, newRelease(t, url, nextRelease, addColumn, addIndex, dropIndex).Store)
}

func testNextReleaseAppliesContractMigration(t *testing.T, pg *pgtest.Postgres) {
	f := newRelease(t, pg.NewDatabase(), releaseAfterNext, addColumn, addIndex, dropIndex)
	sinktest.StartStore(t, f.Store)
	mustSucceed(t, f.pendingMigrationsProbe(0)())
}

func testOnlyOwnerMigrates(t *testing.T, pg *pgtest.Postgres) {
	owner := startThisRelease(t, pg.NewDatabase())
	owner.exec(t, "INSERT INTO cluster_owner (cluster_id, host) VALUES ('a', 'host')")
	other := newRelease(t, owner.url, nextRelease, addColumn)
	other.cfg.WaitForClusterID = func(context.Context) string { return "b" }
	runInBackground(t, other.Store)
	commandLineTool := newRelease(t, owner.url, nextRelease, addColumn)
	sinktest.StartStore(t, commandLineTool.Store)
	time.Sleep(5 * time.Second)
	if h := other.Health(); !strings.Contains(h.Detail, errOwnedByOtherCluster.Error()) {
		t.Errorf("health %+v", h)
	}
	mustSucceed(t, other.pendingMigrationsProbe(1)())
	mustSucceed(t, other.Adopt(t.Context()))
	mustSucceed(t, other.pendingMigrationsProbe(0)())
}

// testRestoredDatabaseIsMigrated undoes a migration under a running store, as a restore or a
// failover to a lagging standby does.
func testRestoredDatabaseIsMigrated(t *testing.T, pg *pgtest.Postgres) {
	f := newRelease(t, pg.NewDatabase(), nextRelease, addColumn)
	sinktest.StartStore(t, f.Store)
	f.exec(t, `ALTER TABLE messages DROP COLUMN added;
		DELETE FROM schema_version WHERE name LIKE '%_test.sql'`)
	eventually(t, "migration", f.pendingMigrationsProbe(0))
}

// testRunFailsOnIncompatibleDatabase covers databases that Forebay cannot use. Retrying would not
// help with such a database, so Run must return an error that tells the operator what to do.
func testRunFailsOnIncompatibleDatabase(t *testing.T, pg *pgtest.Postgres) {
	pg.ExecSQL("CREATE DATABASE latin OWNER forebay ENCODING 'LATIN1' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0")
	newAlteredDatabase := func(sql string) string {
		f := newRelease(t, pg.NewDatabase(), compat.Supported())
		mustSucceed(t, f.migrate(t.Context(), connect(t, f.url), 1))
		f.exec(t, sql)
		return f.url
	}
	newer := newAlteredDatabase(
		"INSERT INTO schema_version SELECT max(version) + 1, 'future', 'x', 99 FROM schema_version")
	for url, want := range map[string]error{
		newer: compat.ErrIncompatible,
		newAlteredDatabase("UPDATE schema_version SET checksum = 'x'"):       errSchemaChanged,
		newAlteredDatabase("ALTER TABLE schema_version DROP format_version"): errSchemaChanged,
		strings.Replace(pg.URL(), "/forebay?", "/latin?", 1):                 errDatabaseNotUTF8,
	} {
		s := newStore(t, url, &logBuffer{}, nil)
		ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
		err := s.Run(ctx)
		cancel()
		if !errors.Is(err, want) {
			t.Errorf("run: error %v, want %v", err, want)
		}
		if h := s.Health(); h.Up || h.Detail == "" {
			t.Errorf("health %+v", h)
		}
		if err := s.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
	}
}

// TestWrongPasswordIsReportedButNotRevealed checks that the store reports an authentication failure
// without revealing the password, and comes up once the server accepts the password.
func TestWrongPasswordIsReportedButNotRevealed(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t, pgtest.WithTCP())
		const password = "hunter2-hunter2"
		// Connect over TCP, because the server asks for a password only on TCP connections.
		config, err := pgx.ParseConfig(pg.TCPURL(password))
		if err != nil {
			t.Fatal(err)
		}
		address := net.JoinHostPort(config.Host, fmt.Sprint(config.Port))
		sim.NetworkOf(t).AddBridge(pg.Host(), address, func() (net.Conn, error) { return net.Dial("tcp", address) })
		f := newUnstartedFixture(t, pg, pg.TCPURL(password), nil)
		runInBackground(t, f.Store)
		eventually(t, "health", func() error {
			if h := f.Health(); h.Up || !strings.Contains(h.Detail, "28P01") {
				return fmt.Errorf("health %+v", h)
			}
			return nil
		})
		eventually(t, "log", func() error {
			if text := f.log.String(); !strings.Contains(text, "level=ERROR") ||
				!strings.Contains(text, "pg_hba.conf") {
				return fmt.Errorf("log:\n%s", text)
			}
			return nil
		})
		_, err = f.Insert(context.Background(), f.gen.records(1))
		pg.ExecSQL("ALTER ROLE forebay PASSWORD '" + password + "'")
		eventually(t, "health", f.healthProbe(true))
		f.insert(t, f.gen.records(3)...)
		pg.ExecSQL("ALTER ROLE forebay PASSWORD 'another'")
		pg.ExecSQL("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'forebay'")
		eventually(t, "health", f.healthProbe(false))
		_, laterErr := f.Insert(context.Background(), f.gen.records(1))
		for _, text := range []string{fmt.Sprint(err), fmt.Sprint(laterErr), f.Health().Detail, f.log.String()} {
			if strings.Contains(text, password) {
				t.Errorf("the password appears in %q", text)
			}
		}
	})
}
