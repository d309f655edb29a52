package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/jackc/pgx/v5"

	"forebay/raftstate/account"
	"forebay/raftstate/fence"
	"forebay/sink/retry"
)

const (
	journalPageSize      = 1000        // entries that VisitAccessJournal reads at a time
	journalSearchTimeout = time.Minute // for one call of FindAccessChanges
	// removalRetention is how long the access journal keeps the entry of a removed object. A
	// restore of an older backup can bring the object back unnoticed.
	removalRetention = 400 * 24 * time.Hour
)

// recordAccessChangesSQL keeps only the latest change to each object. Every node writes every
// change, possibly late, so a change replaces a row only if the change is newer. The rows are
// locked in a fixed order, so that the nodes do not deadlock. A removal is final, unless an import
// later gives the object to the successor of a deleted account.
const recordAccessChangesSQL = `/* record_access_changes */ INSERT INTO access_changes AS old
		(cluster_id, kind, object, account, version, removed, changed_at)
	SELECT $1, * FROM unnest($2::text[], $3::text[], $4::text[], $5::int8[], $6::bool[], $7::timestamptz[])
		ORDER BY 2, 3
	ON CONFLICT (cluster_id, kind, object) DO UPDATE
		SET account = excluded.account,
			version = excluded.version, removed = excluded.removed, changed_at = excluded.changed_at
		WHERE CASE WHEN excluded.account <> old.account THEN excluded.changed_at > old.changed_at
			ELSE (excluded.removed, excluded.version, excluded.changed_at) >
				(old.removed, old.version, old.changed_at) END`

// dropOldRemovalsSQL enforces a limit ($5) on the removals of each account and kind that occurs in
// a batch of changes. The statement skips locked rows, so that the nodes do not deadlock.
const dropOldRemovalsSQL = `/* drop_old_removals */ DELETE FROM access_changes WHERE ctid = ANY (ARRAY(
	SELECT ctid FROM access_changes WHERE ctid = ANY (ARRAY(
		SELECT excess.ctid FROM (SELECT DISTINCT kind, account
				FROM unnest($2::text[], $3::text[], $4::bool[]) AS c (kind, account, removed) WHERE removed) batch,
			LATERAL (SELECT ctid FROM access_changes a
				WHERE cluster_id = $1 AND a.account = batch.account AND a.kind = batch.kind AND removed
				ORDER BY changed_at DESC OFFSET $5) excess))
	FOR UPDATE SKIP LOCKED))`

// RecordAccessChanges writes changes to the access journal (see package fence). It is idempotent.
// No two of the changes may have the same ID. The oldest removals beyond
// fence.MaxRemovalsPerAccount are deleted.
func (s *Store) RecordAccessChanges(ctx context.Context, changes []fence.AccessChange) error {
	n := len(changes)
	kinds, objects, accounts := make([]string, n), make([]string, n), make([]string, n)
	versions, removed, times := make([]int64, n), make([]bool, n), make([]time.Time, n)
	for i, c := range changes {
		kinds[i], objects[i], accounts[i] = c.Kind, c.Object, c.Account
		versions[i], removed[i], times[i] = int64(c.Version), c.Removed, c.At
	}
	return s.runTx(ctx, "record_access_changes", func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, recordAccessChangesSQL,
			s.clusterID, kinds, objects, accounts, versions, removed, times)
		if err == nil && slices.Contains(removed, true) {
			_, err = conn.Exec(ctx, dropOldRemovalsSQL,
				s.clusterID, kinds, accounts, removed, fence.MaxRemovalsPerAccount)
		}
		return err
	})
}

// readAccessChangesSQL returns one page of the journal, and deletes the page's expired entries.
// The deletion addresses rows by ctid, because a join could read the whole journal for each page.
const readAccessChangesSQL = `/* read_access_changes */ WITH page AS (
		SELECT ctid, kind, object, account, version, removed, changed_at FROM access_changes
		WHERE cluster_id = $1 AND (kind, object) > ($2, $3) ORDER BY kind, object LIMIT $4),
	expired AS (DELETE FROM access_changes
		WHERE ctid = ANY(ARRAY(SELECT ctid FROM page WHERE removed AND changed_at < $5)))
	SELECT kind, object, account, version, removed, changed_at FROM page ORDER BY kind, object`

// VisitAccessJournal passes all of this cluster's journal entries to visit, a page at a time, with
// accounts before endpoints. visit may modify the page. Entries of objects that were removed more
// than 400 days ago are visited one last time and deleted.
func (s *Store) VisitAccessJournal(ctx context.Context, visit func([]fence.AccessChange)) error {
	for last := (fence.AccessChange{}); ; {
		page, err := queryInTx(ctx, s.database, "read_access_changes",
			pgx.RowToStructByPos[fence.AccessChange], readAccessChangesSQL,
			s.clusterID, last.Kind, last.Object, journalPageSize, time.Now().Add(-removalRetention))
		if err != nil || len(page) == 0 {
			return err
		}
		last = page[len(page)-1]
		visit(page)
	}
}

const findAccessChangesSQL = `/* find_access_changes */
	SELECT kind, object, account, version, removed, changed_at FROM access_changes
	WHERE cluster_id = ANY($1) AND kind = ANY($2) AND object = ANY($3)`

// FindAccessChanges returns the entries for the given accounts, keys and endpoints in the journals
// of the given clusters. It only reads, and uses a connection of its own, so it also works on a
// database that this cluster has yet to adopt.
func (s *Store) FindAccessChanges(
	ctx context.Context, clusterIDs, objects []string,
) (changes []fence.AccessChange, err error) {
	ctx, cancel := context.WithTimeout(ctx, journalSearchTimeout)
	defer cancel()

	// A new cluster accepts an import a moment before its store has the connection settings.
	for s.connConfig.Load() == nil {
		if retry.Sleep(ctx, epochPollInterval) != nil {
			return nil, s.unavailableError()
		}
	}

	defer func() {
		if err != nil {
			err = fmt.Errorf("read the access journal: %s", describeWithRemedy(err))
		}
	}()

	conn, err := connectOnce(ctx, s.newConnConfig())
	if err != nil {
		return nil, err
	}
	defer conn.close(ctx)

	kinds := []string{fence.KindAccount, fence.KindEndpoint, fence.KindKey}
	for batch := range slices.Chunk(objects, journalPageSize) {
		rows, _ := conn.Query(ctx, findAccessChangesSQL, clusterIDs, kinds, batch)
		changes, err = pgx.AppendRows(changes, rows, pgx.RowToStructByPos[fence.AccessChange])
		if sqlState(err) == "42P01" { // undefined_table: the schema has not been created yet
			return nil, nil
		}
		if err != nil {
			return nil, err
		}
	}
	return changes, nil
}

// PermissionChange holds a subject's permissions, which are no older than At.
type PermissionChange struct {
	Subject     account.Subject
	Permissions account.Permissions
	At          time.Time
}

// recordPermissionsSQL orders changes by the wall clock, because a restore sets all counters back.
const recordPermissionsSQL = `/* record_permissions */ INSERT INTO permissions AS old
		(cluster_id, subject, value, changed_at)
	SELECT $1, * FROM unnest($2::text[], $3::text[]::json[], $4::timestamptz[]) ORDER BY 2
	ON CONFLICT (cluster_id, subject) DO UPDATE
		SET value = excluded.value, changed_at = excluded.changed_at
		WHERE excluded.changed_at >= old.changed_at`

// RecordPermissions writes changes of distinct subjects to the access journal. It is idempotent.
func (s *Store) RecordPermissions(ctx context.Context, changes []PermissionChange) error {
	n := len(changes)
	subjects, values, times := make([]string, n), make([]string, n), make([]time.Time, n)
	for i, c := range changes {
		value, err := json.Marshal(c.Permissions)
		if err != nil {
			return fmt.Errorf("encode permissions of %s: %w", c.Subject, err)
		}
		subjects[i], values[i], times[i] = string(c.Subject), string(value), c.At
	}
	return s.runTx(ctx, "record_permissions", func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, recordPermissionsSQL, s.clusterID, subjects, values, times)
		return err
	})
}

// ReadPermissions returns the permissions that a cluster has changed since the given time. It needs
// no running Store, and writes nothing.
func ReadPermissions(
	ctx context.Context, cfg Config, clusterID string, since time.Time,
) (map[account.Subject]account.Permissions, error) {
	poolConfig, err := cfg.poolConfig()
	if err != nil {
		return nil, err
	}
	conn, err := connectOnce(ctx, poolConfig.ConnConfig)
	if err != nil {
		return nil, errors.New(describeError(err))
	}
	defer conn.close(ctx)
	latest := map[account.Subject]account.Permissions{}
	var subject, value string
	rows, _ := conn.Query(ctx, `/* read_permissions */ SELECT subject, value::text FROM permissions
		WHERE cluster_id = $1 AND changed_at >= $2`, clusterID, since)
	_, err = pgx.ForEachRow(rows, []any{&subject, &value}, func() error {
		var p account.Permissions
		err := json.Unmarshal([]byte(value), &p)
		latest[account.Subject(subject)] = p
		return err
	})
	if err != nil && sqlState(err) != "42P01" { // undefined_table: nothing was ever recorded
		return nil, err
	}
	return latest, nil
}
