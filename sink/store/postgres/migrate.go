package postgres

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/sink"
	"forebay/sink/retry"
)

// The keys of the advisory locks. Different releases share a database, so the keys never change.
const (
	partitionLockKey = 0x666f7265626179     // "forebay" in ASCII; serializes partition creation
	migrationLockKey = partitionLockKey + 1 // serializes the transactions of migrations
)

// migrationError is the failure of one migration.
type migrationError struct {
	name string
	err  error
}

func (e *migrationError) Error() string { return describeError(e) }
func (e *migrationError) Unwrap() error { return e.err }

// migrate applies those of the first count migrations that the database lacks. After an error, such
// as a lock timeout, the caller backs off and calls migrate again. If no migration is missing,
// migrate takes no locks, so a node can start while another node is migrating.
func (db *database) migrate(ctx context.Context, conn *pgx.Conn, count int) error {
	for {
		applied, err := db.countAppliedMigrations(ctx, conn)
		if err != nil || applied >= count {
			return err
		}
		if applied > 0 { // the first migration creates the table cluster_owner
			var hasOtherOwner bool
			err := conn.QueryRow(ctx, `/* check_owner */ SELECT EXISTS (
				SELECT FROM cluster_owner WHERE cluster_id <> $1)`,
				db.clusterID).Scan(&hasOtherOwner)
			// Only the owner knows which releases use the database. A command-line tool, which has
			// no cluster ID, therefore uses the schema as it is.
			if err != nil || hasOtherOwner {
				return err
			}
		}
		m := db.schema[applied]
		if m.index != nil {
			err = db.advanceIndexMigration(ctx, conn, m)
		} else {
			err = db.inMigrationTx(ctx, conn, m, func() error {
				return db.commitMigration(ctx, conn, m, m.sql)
			})
		}
		if err != nil {
			return &migrationError{m.name, err}
		}
	}
}

// beginMigrationSQL waits for the migration transactions of other nodes, which delays nothing else.
// Every release must be able to read the table schema_version of every other release.
const beginMigrationSQL = `SET LOCAL lock_timeout = 0; SELECT pg_advisory_xact_lock(%d);
	CREATE TABLE IF NOT EXISTS schema_version (
		version integer PRIMARY KEY, name text NOT NULL, checksum text NOT NULL,
		format_version integer NOT NULL, applied_at timestamptz NOT NULL DEFAULT now())`

// limitLockWaitsSQL sets a short lock timeout for a migration's statements, because inserts queue
// behind a statement that waits for a lock.
//
// With that timeout alone, a migration would fail for as long as autovacuum works on a large table:
// autovacuum yields only to a statement that has waited for deadlock_timeout, by default 1 s. The
// LOCK waits long enough, in a mode that blocks neither reads nor writes. That mode also keeps the
// set of partitions unchanged.
const limitLockWaitsSQL = `SET LOCAL lock_timeout = '1500ms';
	LOCK TABLE claims, messages, deliveries IN SHARE UPDATE EXCLUSIVE MODE;
	SET LOCAL lock_timeout = '500ms'`

// inMigrationTx calls work in a transaction on conn, unless another node has applied m by then.
func (db *database) inMigrationTx(
	ctx context.Context, conn *pgx.Conn, m migration, work func() error,
) error {
	lockAndWork := func(ctx context.Context, conn *pgx.Conn) error {
		lockSQL := fmt.Sprintf(beginMigrationSQL, migrationLockKey) + limitWaitsSQL
		if _, err := conn.Exec(ctx, lockSQL); err != nil {
			return err
		}
		applied, err := db.countAppliedMigrations(ctx, conn)
		if err != nil || applied >= m.number {
			return err
		}
		if applied > 0 {
			if _, err := conn.Exec(ctx, limitLockWaitsSQL); err != nil {
				return err
			}
		}
		return work()
	}
	timeout := txTimeout
	if m.number == 1 {
		timeout = createTablesTimeout
	}
	return db.runInTransaction(ctx, conn, pgx.ReadCommitted, timeout, lockAndWork)
}

// commitMigration records m as applied, runs sql and commits. The COMMIT is sent together with sql,
// so the server never blocks inserts while it waits for this process.
func (db *database) commitMigration(
	ctx context.Context, conn *pgx.Conn, m migration, sql string,
) error {
	_, err := conn.Exec(ctx, `INSERT INTO schema_version (version, name, checksum, format_version)
		VALUES ($1, $2, $3, $4)`, m.number, m.name, m.checksum, m.requires)
	if err == nil {
		_, err = conn.Exec(ctx, sql+"\n; COMMIT")
	}
	if err == nil {
		db.logger.Info("database migrated", "migration", m.name, "format_version", m.requires)
	}
	return err
}

// migrationBackoff is the delay before each attempt to apply migrations in the background. The
// jitter keeps nodes from starting the same index build at the same moment.
var migrationBackoff = retry.Backoff{Base: time.Second, Max: time.Minute}

// runBackgroundMigrations applies the migrations that the store can run without, until ctx is done:
// index builds, and contract migrations once the upgrade has been finalized.
func (m *healthMonitor) runBackgroundMigrations(ctx context.Context) {
	if m.schema.countNeededBy(m.cfg.Format.Supported()) == len(m.schema) {
		return
	}
	for n := 1; retry.Sleep(ctx, migrationBackoff.Delay(n, m.jitter.Uint64())) == nil; n++ {
		var err error
		count := m.schema.countAllowedAt(m.cfg.Format.Current())
		if m.Health().Up && int(m.appliedMigrationCount.Load()) < count {
			err = m.migrateOnNewConn(ctx, count)
		}
		switch {
		case err == nil:
			n = 0
		case ctx.Err() == nil && !errors.Is(err, errIndexBuildInProgress):
			m.logger.Warn("A database migration did not complete and will be retried.",
				"error", describeError(err), "remediation", remedyFor(err))
		}
	}
}

// migrateOnNewConn calls migrate on a connection outside the main pool, because an index build can
// occupy its connection for hours.
func (db *database) migrateOnNewConn(ctx context.Context, count int) error {
	settings := sink.Settings{MaxPoolSize: 1, ConnectionTimeout: db.Settings().ConnectionTimeout}
	pool, err := db.newPool(settings, func(p *pgxpool.Config) {
		addConnectCheck(&p.ConnConfig.Config, db.checkDatabaseNotStale)
		// With its own name, an index build is not reported as a slow statement (healthCheckSQL).
		p.ConnConfig.RuntimeParams["application_name"] += " migration"
	})
	if err != nil {
		return err
	}
	defer pool.Close()
	return pool.AcquireFunc(ctx, func(conn *pgxpool.Conn) error {
		return db.migrate(ctx, conn.Conn(), count)
	})
}
