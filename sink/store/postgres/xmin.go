package postgres

import (
	"context"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
)

// transactionCheckInterval is the time between two searches for the oldest transaction.
const transactionCheckInterval = 10 * time.Second

// oldestTransactionSQL finds what holds back this database's xmin horizon, the oldest transaction
// ID whose dead rows vacuum must keep. The candidates are those that the PostgreSQL manual lists
// under "Preventing Transaction ID Wraparound Failures", plus standbys that have no slot:
//
//   - A session's snapshot (backend_xmin) counts only in this database. A WAL sender has no
//     database; its backend_xmin comes from the standby's hot_standby_feedback.
//   - A session's or a prepared transaction's own ID counts in every database, because the ID
//     becomes the xmin of all later snapshots. Among candidates with the same ID, the transaction
//     that owns the ID is therefore the cause.
//   - A slot's catalog_xmin, a running VACUUM and autovacuum's workers (which have no user) are
//     ignored.
//
// Every role may read all of these columns, except that xact_start is NULL for the sessions of
// other roles. The statement always returns one row, whose first column is the ID after the newest
// finished transaction. It names pg_catalog.now() because tests replace now() with a virtual clock,
// which PostgreSQL's own timestamps do not follow.
const oldestTransactionSQL = `/* oldest_transaction */
	SELECT pg_snapshot_xmax(pg_current_snapshot())::text::int8, coalesce(xid::text::int8, 0),
		coalesce(kind, ''), extract(epoch FROM pg_catalog.now() - started_at)::float8,
		coalesce(pid, 0), coalesce(name, ''), coalesce(role, ''), coalesce(application, ''),
		coalesce(database, '')
	FROM (SELECT) always LEFT JOIN (SELECT * FROM (
			SELECT xid, owns_xid, xact_start AS started_at, pid, '' AS name, usename::text AS role,
				application_name AS application, datname::text AS database,
				CASE WHEN datname IS NULL THEN 'standby' ELSE 'session' END AS kind
			FROM pg_stat_activity,
				LATERAL (VALUES (backend_xid, true), (backend_xmin, false)) ids (xid, owns_xid)
			WHERE (owns_xid OR datname IS NULL OR datname = current_database())
				AND usename IS NOT NULL AND pid <> pg_backend_pid()
				AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
			UNION ALL SELECT transaction, true, prepared, NULL, gid, owner, NULL, database, 'prepared'
			FROM pg_prepared_xacts
			UNION ALL SELECT xmin, false, NULL, active_pid, slot_name, NULL, NULL, database,
				'replication_slot'
			FROM pg_replication_slots) candidates
		WHERE xid IS NOT NULL ORDER BY age(xid) DESC, owns_xid DESC, started_at NULLS FIRST LIMIT 1
	) oldest ON true`

// checkOldestTransaction updates Health.OldestTransaction if transactionCheckInterval has passed.
// An error does not mean that the database is down, because an administrator may have revoked
// access to the views that the query reads.
func (m *healthMonitor) checkOldestTransaction(ctx context.Context, conn *pgx.Conn) {
	now := time.Now()
	if now.Sub(m.lastTransactionCheckAt) < transactionCheckInterval {
		return
	}
	m.lastTransactionCheckAt = now

	queryCtx, cancel := context.WithTimeout(ctx, healthCheckTimeout)
	defer cancel()
	var oldest sink.OldestTransaction
	var nextID, oldestID int64
	var reportedAge *float64
	err := conn.QueryRow(queryCtx, oldestTransactionSQL).Scan(&nextID, &oldestID, &oldest.Kind,
		&reportedAge, &oldest.PID, &oldest.Name, &oldest.User, &oldest.Application, &oldest.Database)

	switch {
	case err != nil:
		if sqlState(err) != "" && ctx.Err() == nil { // the health check reports connection errors
			m.logger.Warn("Cannot check the database for old transactions.",
				"error", describeError(err))
		}
		oldest = sink.OldestTransaction{}
	case oldest.Kind == "":
		m.transactionIDHistory = nil
	default:
		age := m.transactionIDHistory.observe(now, uint32(nextID), uint32(oldestID))
		oldest.AgeSeconds = age.Seconds()
		if reportedAge != nil {
			oldest.AgeSeconds = max(*reportedAge, 0)
		}
	}

	h := m.Health()
	h.OldestTransaction = oldest
	m.health.Store(&h)
}

// transactionIDHistory records how far the server's transaction IDs had advanced at each check,
// oldest check first. It covers only the time since the oldest transaction began.
type transactionIDHistory []transactionIDSample

type transactionIDSample struct {
	at     time.Time
	nextID uint32
}

// observe adds a sample, and returns a lower bound on the age of the transaction ID oldestID: the
// time since the first check at which the server had reached that ID. The heartbeats of the
// delivery queues keep the IDs advancing, even if the database is otherwise idle.
func (h *transactionIDHistory) observe(now time.Time, nextID, oldestID uint32) time.Duration {
	// Transaction IDs wrap around, so compare them modulo 2³².
	predatesOldestID := func(s transactionIDSample) bool { return int32(s.nextID-oldestID) < 0 }
	samples := slices.DeleteFunc(*h, predatesOldestID)
	// An abandoned replication slot can stay for months. Keep samples at least 1% of the age apart,
	// so that their number grows only logarithmically.
	if n := len(samples); n == 0 || now.Sub(samples[n-1].at) >= now.Sub(samples[0].at)/100 {
		samples = append(samples, transactionIDSample{now, nextID})
	}
	*h = samples
	return now.Sub(samples[0].at)
}
