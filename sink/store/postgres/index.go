package postgres

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/jackc/pgx/v5"
)

// concurrentIndex is an index that a migration adds to an existing table without blocking writes.
type concurrentIndex struct {
	name, table string
	definition  string // the part of the statement after the table's name
}

var (
	sqlCommentLinePattern = regexp.MustCompile(`(?m)^\s*--.*$`)
	// The limit on the index's name leaves room for a partition's name within 63 bytes.
	concurrentIndexPattern = regexp.MustCompile(
		`^\s*CREATE INDEX CONCURRENTLY ([a-z0-9_]{1,40})\s+ON (\w+)\s+([^;]+);\s*$`)

	errIndexBuildInProgress = errors.New("another session is building an index on the table")
)

// parseConcurrentIndex returns the index that a migration builds concurrently, or nil if the
// migration is an ordinary transaction.
func parseConcurrentIndex(sql string) (*concurrentIndex, error) {
	sql = sqlCommentLinePattern.ReplaceAllString(sql, "")
	if match := concurrentIndexPattern.FindStringSubmatch(sql); match != nil {
		return &concurrentIndex{name: match[1], table: match[2], definition: match[3]}, nil
	}
	if strings.Contains(strings.ToUpper(sql), " CONCURRENTLY ") {
		return nil, errors.New("CONCURRENTLY is allowed only in a single statement of the form " +
			"`CREATE INDEX CONCURRENTLY name ON table ...;`, with a name of at most 40 characters")
	}
	return nil, nil
}

// indexBuild is the remaining work for one partition, or for a table without partitions.
type indexBuild struct {
	Table, Index string // quoted identifiers
	InvalidIndex string // the index of an unfinished build, or empty
	InProgress   bool   // a session is building an index on the table
}

// nextIndexBuildSQL finds a partition of the table $1, or the table itself if it has no partitions,
// that lacks a valid index for $2. A build that is in progress comes first. An empty table without
// partitions is left to the final CREATE INDEX, which then takes no time and waits for no reader.
//
// PostgreSQL hides a build's table from a role without rights over the building session, as after
// SET role. That session's lock then shows the table.
const nextIndexBuildSQL = `/* next_index_build */ SELECT t.oid::regclass::text,
		quote_ident(index_name), coalesce(i.indexrelid::regclass::text, ''),
		EXISTS (SELECT FROM pg_stat_progress_create_index
			WHERE datname = current_database() AND coalesce(relid = t.oid,
				pid IN (SELECT pid FROM pg_locks WHERE relation = t.oid))) AS in_progress
	FROM pg_class t
	CROSS JOIN concat_ws('_', $2::text, CASE WHEN t.relispartition THEN t.relname END) index_name
	LEFT JOIN pg_index i ON i.indrelid = t.oid
		AND i.indexrelid = to_regclass(format('%s.%I', t.relnamespace::regnamespace, index_name))
	WHERE t.oid IN (SELECT $1::text::regclass
			UNION SELECT relid FROM pg_partition_tree($1::regclass))
		AND t.relkind = 'r' AND i.indisvalid IS NOT TRUE
		AND (t.relispartition OR pg_relation_size(t.oid) > 0 OR i.indexrelid IS NOT NULL)
	ORDER BY in_progress DESC, t.relname LIMIT 1`

// nextBuild returns the next build that the index needs, or nil if all builds are complete.
func (x *concurrentIndex) nextBuild(ctx context.Context, conn *pgx.Conn) (*indexBuild, error) {
	rows, _ := conn.Query(ctx, nextIndexBuildSQL, x.table, x.name) // rows carries the error
	build, err := pgx.CollectOneRow(rows, pgx.RowToAddrOfStructByPos[indexBuild])
	switch {
	case errors.Is(err, pgx.ErrNoRows):
		return nil, nil
	case err == nil && build.InProgress:
		return nil, errIndexBuildInProgress
	}
	return build, err
}

// advanceIndexMigration takes one step toward the index of m. The step depends only on PostgreSQL's
// catalog, so any node can continue after a crash:
//
//   - A partition that lacks the index gets it with CREATE INDEX CONCURRENTLY, which PostgreSQL
//     does not support for a partitioned table as a whole.
//   - The invalid index that an interrupted build has left is dropped.
//   - Once all partitions have the index, CREATE INDEX on the parent table attaches their indexes
//     without reading any rows. Creating the parent's index first (ON ONLY) would leave that index
//     invalid forever if retention dropped the last partition that was still to be attached.
//
// A concurrent build cannot run in a transaction, and session-level locks do not work behind a
// connection pooler. Two nodes can therefore start the same build at the same moment. PostgreSQL
// then fails one or both of the statements, and the nodes back off.
func (db *database) advanceIndexMigration(ctx context.Context, conn *pgx.Conn, m migration) error {
	x := m.index
	build, err := x.nextBuild(ctx, conn)
	if err != nil {
		return err
	}

	if build != nil && build.InvalidIndex == "" {
		// If another node has just completed the migration, a new partition already has the index
		// under a name that PostgreSQL chose.
		if applied, err := db.countAppliedMigrations(ctx, conn); err != nil || applied >= m.number {
			return err
		}
		db.logger.Info("building index", "migration", m.name, "table", build.Table)
		_, err := conn.Exec(ctx, fmt.Sprintf("CREATE INDEX CONCURRENTLY %s ON %s %s",
			build.Index, build.Table, x.definition))
		return err
	}

	return db.inMigrationTx(ctx, conn, m, func() error {
		// Check again under the locks: a partition may have been created, or a build completed.
		build, err := x.nextBuild(ctx, conn)
		switch {
		case err != nil:
		case build == nil: // on a table without partitions, the index may already exist
			err = db.commitMigration(ctx, conn, m, fmt.Sprintf(
				"CREATE INDEX IF NOT EXISTS %s ON %s %s", x.name, x.table, x.definition))
		case build.InvalidIndex != "":
			_, err = conn.Exec(ctx, "DROP INDEX "+build.InvalidIndex+"; COMMIT")
		}
		return err
	})
}
