package postgres

import (
	"context"
	"crypto/sha256"
	"embed"
	"fmt"
	"io/fs"
	"path"

	"github.com/jackc/pgx/v5"
)

type incompatibleError string // why a database can never be used. It ends Run

func (e incompatibleError) Error() string { return string(e) }

const (
	errSchemaNewer incompatibleError = "the database has a newer schema than this version knows: " +
		"upgrade forebay to the version that made it, or restore a backup from before"
	errSchemaChanged incompatibleError = "the database was migrated by another build: use the build that made it, or an empty database"
	errServerTooOld  incompatibleError = "the server is older than PostgreSQL 13: upgrade it"
	errEncoding      incompatibleError = "the encoding of the database is not UTF8: create a database with ENCODING 'UTF8'"
)

//go:embed migrations/*.sql
var migrationFiles embed.FS

// migration is a step of the schema, from a file such as 0001_messages.sql. The database keeps its
// checksum, so it must never change once it is released.
type migration struct{ name, sql, checksum string }

func readMigrations(files fs.FS) (migrations []migration) {
	names, _ := fs.Glob(files, "migrations/*.sql") // sorted
	for _, name := range names {
		text, _ := fs.ReadFile(files, name) // the files are a part of the program
		migrations = append(migrations, migration{path.Base(name), string(text), fmt.Sprintf("%x", sha256.Sum256(text))})
	}
	return migrations
}

const migrationLock = 0x666f7265626179 // "forebay": the advisory lock for migrations and new partitions

// migrate brings the schema up to date in one transaction. It waits while another appliance does
// so.
func migrate(ctx context.Context, conn *pgx.Conn, steps []migration) (applied int, err error) {
	if err := checkServer(ctx, conn); err != nil {
		return 0, err
	}
	err = pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		_, err := tx.Exec(ctx, fmt.Sprintf(`SET LOCAL lock_timeout = 0; SET LOCAL statement_timeout = '10min';
			SET LOCAL idle_in_transaction_session_timeout = '30s'; SELECT pg_advisory_xact_lock(%d);
			CREATE TABLE IF NOT EXISTS schema_version (version integer PRIMARY KEY, name text NOT NULL, checksum text NOT NULL,
				applied_at timestamptz NOT NULL DEFAULT now())`, migrationLock))
		if err != nil {
			return err
		}
		rows, _ := tx.Query(ctx, "SELECT checksum FROM schema_version ORDER BY version") // CollectRows returns the error
		appliedChecksums, err := pgx.CollectRows(rows, pgx.RowTo[string])
		if err != nil {
			return err
		}
		if len(appliedChecksums) > len(steps) {
			return fmt.Errorf("%w (schema %d, this version knows %d)", errSchemaNewer, len(appliedChecksums), len(steps))
		}
		for i, step := range steps {
			if i < len(appliedChecksums) {
				if appliedChecksums[i] != step.checksum {
					return fmt.Errorf("%w (migration %s)", errSchemaChanged, step.name)
				}
				continue
			}
			if _, err := tx.Exec(ctx, step.sql); err != nil {
				return fmt.Errorf("apply migration %s: %w", step.name, err)
			}
			_, err := tx.Exec(ctx, "INSERT INTO schema_version (version, name, checksum) VALUES ($1, $2, $3)",
				i+1, step.name, step.checksum)
			if err != nil {
				return err
			}
		}
		applied = len(steps) - len(appliedChecksums)
		return nil
	})
	if err != nil {
		return 0, fmt.Errorf("migrate: %w", err)
	}
	return applied, nil
}

func checkServer(ctx context.Context, conn *pgx.Conn) error {
	var version int
	var encoding string
	err := conn.QueryRow(ctx, `/* server_version */ SELECT current_setting('server_version_num')::int / 10000,
		current_setting('server_encoding')`).Scan(&version, &encoding)
	switch {
	case err != nil:
		return fmt.Errorf("ask for the server's version: %w", err)
	case version < 13:
		return fmt.Errorf("%w (it is %d)", errServerTooOld, version)
	case encoding != "UTF8":
		return fmt.Errorf("%w (it is %s)", errEncoding, encoding)
	}
	return nil
}
