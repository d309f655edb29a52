package postgres

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	// sweepInterval is the time between the sweeps of a pinned partition. A message that has pinned
	// it is thus deleted up to a day late, like the first messages of any partition.
	sweepInterval = 24 * time.Hour
	// maxStoreDelay is how long before its commit a row may have received its stored_at, including
	// the difference between the clocks. It is less than the shortest retention period.
	maxStoreDelay = 30 * time.Minute
	// dropLockTimeout limits how long a drop waits for a lock, and other statements behind it.
	dropLockTimeout = time.Second
)

// sweeper deletes the messages in expired partitions; see "Expiry" in the package comment. Each
// node has its own, and starts over after a restart. It is not safe for concurrent use.
type sweeper struct {
	db *database
	// timeLimit ends a run, except that each phase of each sweep gets one batch.
	timeLimit time.Duration
	sweeps    map[partition]*sweep
}

func newSweeper(db *database) *sweeper { return &sweeper{db: db, timeLimit: 20 * time.Second} }

// sweep is one pass over an expired partition, which may take many runs.
type sweep struct {
	partition
	startedAt time.Time
	serverID  string // a failover or a restore may undo the progress
	phase     sweepPhase

	afterNode  int32 // with afterSeq, the position of savingSeqs
	afterSeq   int64
	afterID    message.ID // the position of the other phases
	lastSendAt time.Time  // the result of findingLastSendAt
}

type sweepPhase int

const (
	savingSeqs sweepPhase = iota
	findingLastSendAt
	deletingRows // only while the partition is pinned
	swept
)

// retentionCutoffs says which finished messages have expired: those stored no later than storedAt,
// unless they were scheduled for a time after sendAt.
type retentionCutoffs struct{ storedAt, sendAt time.Time }

// deleteExpiredMessages advances the sweep of each expired partition. A failure in one partition
// does not affect the others.
func (w *sweeper) deleteExpiredMessages(ctx context.Context, now time.Time) error {
	// An import would write the rows again, and queue those that were pending.
	if w.db.HasImportSource() {
		return nil
	}
	partitions, err := queryInTx(ctx, w.db, "list_partitions", scanPartition, listPartitionsSQL)
	if err != nil {
		return err
	}

	retention, serverID := w.db.Settings().Retention, w.db.Health().ServerID
	deadline := time.Now().Add(w.timeLimit)
	previous := w.sweeps
	w.sweeps = map[partition]*sweep{}
	for _, p := range partitions {
		if !p.isCreatedByForebay() || p.to.start().After(now.Add(-retention)) {
			continue
		}

		s := previous[p]
		if s == nil || s.serverID != serverID ||
			(s.phase == swept && now.Sub(s.startedAt) >= sweepInterval) {
			s = &sweep{partition: p, startedAt: now, serverID: serverID}
		}
		w.sweeps[p] = s

		cutoffs := retentionCutoffs{now.Add(-retention), sink.SendAtCutoff(now, retention)}
		// The sweep may have missed the sequence number and the send_at of a later row.
		if seenUpTo := s.startedAt.Add(-maxStoreDelay); seenUpTo.Before(cutoffs.storedAt) {
			cutoffs.storedAt = seenUpTo
		}
		if e := w.advance(ctx, s, cutoffs, deadline); e != nil && !errors.Is(e, errPartitionGone) {
			err = errors.Join(err, fmt.Errorf("%s: %w", p.table, e))
		}
	}
	return err
}

// advance continues s until the deadline, and drops the partition as soon as nothing pins it.
func (w *sweeper) advance(
	ctx context.Context, s *sweep, cutoffs retentionCutoffs, deadline time.Time,
) error {
	runPhase := func(phase sweepPhase, runBatch func() error) (err error) {
		for more := true; more && s.phase == phase; more = time.Now().Before(deadline) {
			if err = runBatch(); errors.Is(err, sink.ErrNotFound) { // no rows are left
				s.phase, s.afterID = phase+1, message.ID{}
			} else if err != nil {
				return err
			}
		}
		return nil
	}

	err := runPhase(savingSeqs, func() error { return w.saveSeqs(ctx, s) })
	if err == nil {
		err = runPhase(findingLastSendAt, func() error { return w.findLastSendAt(ctx, s, cutoffs) })
	}
	if err != nil || s.phase < deletingRows {
		return err
	}

	isPinned := s.lastSendAt.After(cutoffs.sendAt)
	if !isPinned {
		err = w.runTx(ctx, "check_late_rows", func(ctx context.Context, conn *pgx.Conn) (err error) {
			isPinned, err = s.hasPendingOrLateRows(ctx, conn, cutoffs)
			return err
		})
	}

	switch {
	case err != nil:
		return err
	case isPinned:
		return runPhase(deletingRows, func() error { return w.deleteRows(ctx, s, cutoffs) })
	}
	return w.dropPartition(ctx, s.partition, cutoffs)
}

var errPartitionGone = errors.New("another node has dropped the partition")

// runTx is like database.runTx, but returns errPartitionGone if fn finds a table missing.
func (w *sweeper) runTx(
	ctx context.Context, op string, fn func(context.Context, *pgx.Conn) error,
) error {
	return w.db.runTx(ctx, op, func(ctx context.Context, conn *pgx.Conn) error {
		err := fn(ctx, conn)
		if sqlState(err) == "42P01" { // undefined_table
			return &nonOutageError{errPartitionGone}
		}
		return err
	})
}

// queryRow is like database.queryRowInTx, but uses w.runTx.
func (w *sweeper) queryRow(ctx context.Context, op, sql string, args []any, dest ...any) error {
	return w.runTx(ctx, op, func(ctx context.Context, conn *pgx.Conn) error {
		return conn.QueryRow(ctx, sql, args...).Scan(dest...)
	})
}

// saveSeqsSQL writes the sequence numbers of up to 250,000 rows to the table dropped_seq_ranges, as
// contiguous ranges. It starts after the (node, seq) in $1 and $2, and returns the last one read.
//
// It skips the numbers that an earlier sweep has saved. A range within another range would hide the
// rest of that range from findPurgedMessagesSQL.
const saveSeqsSQL = `/* record_dropped_ranges */ WITH chunk AS (SELECT node, seq FROM %[1]s
		WHERE seq > 0 AND (node, seq) > ($1, $2) ORDER BY node, seq LIMIT 250000),
	unsaved AS (SELECT node, seq, seq - dense_rank() OVER (PARTITION BY node ORDER BY seq) AS run
		FROM chunk WHERE seq > coalesce((SELECT last_seq FROM dropped_seq_ranges d
			WHERE d.node = chunk.node AND id_upper_bound = '%[2]s' AND first_seq <= seq
			ORDER BY first_seq DESC LIMIT 1), 0)),
	ranges AS (INSERT INTO dropped_seq_ranges AS d (node, id_upper_bound, first_seq, last_seq)
		SELECT node, '%[2]s', min(seq), max(seq) FROM unsaved GROUP BY node, run
		ON CONFLICT (node, id_upper_bound, first_seq)
			DO UPDATE SET last_seq = greatest(d.last_seq, excluded.last_seq))
	SELECT node, seq FROM chunk ORDER BY node DESC, seq DESC LIMIT 1`

func (w *sweeper) saveSeqs(ctx context.Context, s *sweep) error {
	node, seq := s.afterNode, s.afterSeq
	sql := fmt.Sprintf(saveSeqsSQL, s.table, s.to.firstID())
	err := w.queryRow(ctx, "record_dropped_ranges", sql, []any{node, seq}, &node, &seq)
	if err == nil {
		s.afterNode, s.afterSeq = node, seq
	}
	return err
}

// findLastSendAtSQL returns the last ID and the latest send_at of the next rows after the ID $1.
const findLastSendAtSQL = `/* expire_schedules */ WITH chunk AS (
		SELECT id, least(send_at, scheduled_at) AS send_at, status
		FROM %s WHERE id > $1 ORDER BY id LIMIT 20000)
	SELECT id, (SELECT greatest(max(send_at), $2) FROM chunk WHERE status <> 'canceled')
	FROM chunk ORDER BY id DESC LIMIT 1`

// findLastSendAt has to read the rows, because send_at has no index. With a long retention period,
// such as the default, no send_at can matter, and it reads nothing.
func (w *sweeper) findLastSendAt(ctx context.Context, s *sweep, cutoffs retentionCutoffs) error {
	if s.to.start().Add(message.MaxScheduleAhead).Before(cutoffs.sendAt) {
		return sink.ErrNotFound
	}
	return w.queryRow(ctx, "expire_schedules", fmt.Sprintf(findLastSendAtSQL, s.table),
		[]any{s.afterID, s.lastSendAt}, &s.afterID, &s.lastSendAt)
}

// deleteRowsSQL deletes the expired rows among the next 1,000 after the ID $1, and returns the last
// of those IDs. Only the condition on the status is checked again after waiting for a row's lock,
// and so protects a message that a delivery report has just queued again.
const deleteRowsSQL = `/* expire_messages */ WITH chunk AS (
		SELECT id FROM %[1]s WHERE id > $1 ORDER BY id LIMIT 1000),
	deleted AS (DELETE FROM %[1]s m WHERE id = ANY(ARRAY(SELECT id FROM chunk))
		AND status NOT IN ('accepted', 'scheduled', 'queued', 'sending') AND stored_at <= $2
		AND (send_at IS NULL OR least(send_at, scheduled_at) <= $3 OR status = 'canceled')
		AND NOT EXISTS (SELECT FROM deliveries d WHERE ` + sameEventSQL + ` OFFSET 0))
	SELECT id FROM chunk ORDER BY id DESC LIMIT 1`

func (w *sweeper) deleteRows(ctx context.Context, s *sweep, cutoffs retentionCutoffs) error {
	var lastID message.ID
	err := w.queryRow(ctx, "expire_messages", fmt.Sprintf(deleteRowsSQL, s.table),
		[]any{s.afterID, cutoffs.storedAt, cutoffs.sendAt}, &lastID)
	if err == nil {
		s.afterID = lastID
	}
	return err
}

// hasPendingOrLateRows reports whether p holds a message that still has to be sent, or one that was
// stored too late to have had its retention period.
func (p partition) hasPendingOrLateRows(
	ctx context.Context, conn *pgx.Conn, cutoffs retentionCutoffs,
) (found bool, err error) {
	if _, err = conn.Exec(ctx, "SET LOCAL enable_bitmapscan = on"); err != nil { // for BRIN
		return false, err
	}
	err = conn.QueryRow(ctx, `/* check_late_rows */ SELECT
		EXISTS (SELECT FROM deliveries WHERE id >= $1 AND id < $2 AND queue > 0)
		OR EXISTS (SELECT FROM `+p.table+" WHERE stored_at > $3)",
		p.from.firstID(), p.to.firstID(), cutoffs.storedAt).Scan(&found)
	return found, err
}

// dropPartition drops p, unless a message has pinned it in the meantime.
//
// It locks the partition, which blocks writes to the partition until the transaction ends. Only the
// final statements lock the parent table. They are sent together with the COMMIT, so the server
// never holds the parent table's lock while waiting for this process.
func (w *sweeper) dropPartition(ctx context.Context, p partition, cutoffs retentionCutoffs) error {
	if err := w.waitForLockHolders(ctx, p); err != nil {
		return err
	}
	return w.runTx(ctx, "drop_partition", func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, fmt.Sprintf("SET LOCAL lock_timeout = %d; LOCK %s IN SHARE MODE",
			dropLockTimeout.Milliseconds(), p.table))
		if err != nil {
			return err
		}
		if isPinned, err := p.hasPendingOrLateRows(ctx, conn, cutoffs); err != nil || isPinned {
			return err
		}
		_, err = conn.Exec(ctx, fmt.Sprintf(
			"DELETE FROM deliveries WHERE id >= '%s' AND id < '%s'; DROP TABLE %s; COMMIT",
			p.from.firstID(), p.to.firstID(), p.table))
		if err == nil {
			w.db.logger.Info("partition dropped",
				"table", p.table, "retention", w.db.Settings().Retention)
		}
		return err
	})
}

// listLockHoldersSQL lists the transactions that have a lock on the table messages or on its
// partition $1. Unless $2 is NULL, it lists only those that are in $2.
const listLockHoldersSQL = `/* drop_lock_holders */ SELECT DISTINCT virtualtransaction FROM pg_locks
	WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database())
		AND relation IN (to_regclass('messages'), to_regclass($1)) AND mode <> 'SIReadLock'
		AND ($2::text[] IS NULL OR virtualtransaction = ANY($2))`

// waitForLockHolders waits until the transactions that would now block the drop of p have ended. It
// fails if that takes longer than dropLockTimeout, as during pg_dump.
//
// It requests no lock, because all reads and writes of messages would queue behind the request. A
// much shorter lock timeout would also spare them, but a busy database would never grant the lock.
func (w *sweeper) waitForLockHolders(ctx context.Context, p partition) (err error) {
	var holders []string
	for deadline := time.Now().Add(dropLockTimeout); err == nil; {
		isLastCheck := !time.Now().Before(deadline)
		holders, err = queryInTx(ctx, w.db, "drop_lock_holders", pgx.RowTo[string],
			listLockHoldersSQL, p.table, holders)
		if err != nil || len(holders) == 0 {
			break
		}
		if isLastCheck {
			return &sink.UnavailableError{Err: errors.New("the partition cannot be dropped until " +
				"a long transaction ends, such as a backup; pg_stat_activity lists it")}
		}
		err = retry.Sleep(ctx, dropLockTimeout/10)
	}
	return err
}
