package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// runMaintenance creates partitions, aggregates usage and applies retention once a minute, until
// ctx is done. A step that fails is retried in the next run.
func (db *database) runMaintenance(ctx context.Context) {
	ctx = ignoreImports(ctx)
	var scans retentionScans
	sweeper := newSweeper(db)
	_ = retry.RunPeriodically(ctx, 0, time.Minute, func() {
		err := db.runTxWithTimeout(ctx, "create_partitions", pgx.ReadCommitted, createTablesTimeout,
			db.createUpcomingPartitions)
		err = errors.Join(err, db.rollUpUsage(ctx))
		now, errClock := db.clampToServerTime(ctx, time.Now())
		if errClock == nil {
			err = errors.Join(err, sweeper.deleteExpiredMessages(ctx, now),
				db.deleteExpiredRows(ctx, now, &scans))
		}
		if err = errors.Join(err, errClock); err != nil && ctx.Err() == nil {
			db.logger.Warn("database maintenance failed", "error", err)
		}
	})
}

// clampToServerTime returns the argument now or the database server's current time,
// whichever is earlier. This prevents a node whose clock is ahead from deleting the data of all
// nodes prematurely.
func (db *database) clampToServerTime(ctx context.Context, now time.Time) (earlierTime time.Time, err error) {
	err = db.queryRowInTx(ctx, "read_clock", "/* read_clock */ SELECT least(now(), $1)", []any{now}, &earlierTime)
	return earlierTime, err
}

// RetentionCutoff implements sink.Store. The cutoff is normally derived from the retention period,
// but it is never earlier than the end of the newest swept partition. This lower bound matters
// after the retention period has been increased: the longer period may reach back into partitions
// that were already swept. Nor is it earlier than the cutoff of an imported store.
func (db *database) RetentionCutoff(ctx context.Context) (time.Time, error) {
	var droppedUpperBound message.ID
	var importCutoff time.Time
	err := db.queryRowInTx(ctx, "read_retention_cutoff",
		`/* read_retention_cutoff */ SELECT (SELECT id_upper_bound FROM dropped_seq_ranges
		UNION ALL SELECT '00000000-0000-0000-0000-000000000000' ORDER BY 1 DESC LIMIT 1),
		(SELECT coalesce(max(retention_cutoff), 'epoch') FROM imports)`, nil, &droppedUpperBound, &importCutoff)
	cutoff := max(dayOf(droppedUpperBound), dayAt(sink.RetentionCutoff(db.Settings().Retention))).start()
	if importCutoff.After(cutoff) {
		cutoff = importCutoff
	}
	return cutoff, err
}

// sameEventSQL is true if the delivery d belongs to the message m or to its event. The IDs of an
// event and its deliveries differ only in the last four hex digits (see
// message.Record.EndpointDeliveries).
const sameEventSQL = `d.id BETWEEN (left(m.id::text, 32) || '0000')::uuid
	AND (left(m.id::text, 32) || 'ffff')::uuid`

// eraseExpiredContentSQL erases the expired content of messages that are no longer pending. It is
// needed because some plans keep a message's content for a shorter time than the message's row.
//
// The content of an event is kept as long as any of the event's deliveries is pending.
var eraseExpiredContentSQL = `/* expire_texts */ WITH batch AS (
	SELECT id, text_expires_at FROM messages m WHERE text_expires_at BETWEEN $1 AND $2
		AND status NOT IN ('accepted', 'scheduled', 'queued', 'sending')
		AND (status <> 'stored' OR NOT EXISTS (SELECT FROM deliveries d WHERE ` + sameEventSQL + `))
	ORDER BY text_expires_at LIMIT 1000),
	erased AS (UPDATE messages SET text_expires_at = NULL,
	` + strings.Join(contentColumns, " = NULL, ") + ` = NULL,
	attempts = (SELECT json_agg(a::jsonb - 'response' ORDER BY n) FROM json_array_elements(attempts) WITH ORDINALITY AS l(a, n)),
	recipient_states = (SELECT json_agg((r::jsonb - 'address') #- '{error,message}' ORDER BY n)
		FROM json_array_elements(recipient_states) WITH ORDINALITY AS l(r, n))
	WHERE id = ANY(ARRAY(SELECT id FROM batch)) RETURNING 1)
	SELECT max(text_expires_at) FROM batch WHERE EXISTS (SELECT FROM erased)`

// eraseMessagesSQL is the SQL equivalent of message.Record.Tombstone. It sets every column to NULL
// except for the event ID and the NOT NULL columns. It also clears the account and sets the status
// to "stored".
var eraseMessagesSQL = func() string {
	const keptColumns = " id seq accepted_at stored_at node test test_event derived event account channel priority " +
		"status maybe_sent "
	setClauses := "account = '', status = 'stored', maybe_sent = false"
	for _, c := range messageColumns {
		if !strings.Contains(keptColumns, " "+c.name+" ") {
			setClauses += ", " + c.name + " = NULL"
		}
	}
	return "/* erase */ UPDATE messages SET " + setClauses + " WHERE id = ANY($1)"
}()

// EraseMessages implements sink.Store.
func (db *database) EraseMessages(ctx context.Context, ids []message.ID) error {
	return db.runTx(ctx, "erase", func(ctx context.Context, conn *pgx.Conn) error {
		batch := &pgx.Batch{}
		batch.Queue(eraseMessagesSQL, ids)
		// A delivery report may have queued a message for a retry since the caller checked its
		// status. Destinations and the errors in reports can contain the recipient's address.
		batch.Queue("/* erase */ DELETE FROM deliveries WHERE id = ANY($1)", ids)
		batch.Queue("/* erase */ DELETE FROM reports WHERE message_id = ANY($1)", ids)
		return conn.SendBatch(ctx, batch).Close()
	})
}

// fullRetentionScanInterval is the time between the scans of deleteExpiredRows that start at the
// head of their indexes. Only those find a row that was drained late, or the expired content of a
// message that was pending during an earlier scan.
const fullRetentionScanInterval = 10 * time.Minute

// retentionScans is the state of deleteExpiredRows. The head of each index has a dead entry for
// every row that has expired. An old transaction can preserve millions of them, so most scans
// resume where the previous one ended.
type retentionScans struct {
	from           map[string]time.Time // where the next scan of each table starts
	lastFullScanAt time.Time
}

// deleteExpiredRows erases expired message content and deletes the expired rows of the
// unpartitioned tables. Each statement handles about 1,000 rows, so that no statement holds many
// locks or runs for long. It takes a range of times, and returns the latest that it has handled.
func (db *database) deleteExpiredRows(
	ctx context.Context, now time.Time, scans *retentionScans,
) (err error) {
	if now.Sub(scans.lastFullScanAt).Abs() >= fullRetentionScanInterval {
		*scans = retentionScans{from: map[string]time.Time{}, lastFullScanAt: now}
	}
	deleteSQL := func(table, column string) string {
		return fmt.Sprintf(`/* expire_%[1]s */ WITH deleted AS (DELETE FROM %[1]s
			WHERE %[2]s BETWEEN $1 AND (SELECT max(%[2]s) FROM (SELECT %[2]s FROM %[1]s
				WHERE %[2]s BETWEEN $1 AND $2 ORDER BY %[2]s LIMIT 1000) oldest) RETURNING %[2]s)
			SELECT max(%[2]s) FROM deleted`, table, column)
	}
	for _, table := range []struct {
		name, sql    string
		expiryCutoff time.Time
	}{
		{"claims", deleteSQL("claims", "expires_at"), now},
		{"reports", deleteSQL("reports", "received_at"), now.Add(-sink.UnmatchedReportRetention)},
		{"usage", deleteSQL("usage", "day"), now.Add(-sink.UsageRetention - db.Settings().Retention)},
		{"texts", eraseExpiredContentSQL, now},
	} {
		for {
			var latest *time.Time
			args := []any{scans.from[table.name], table.expiryCutoff}
			batchErr := db.queryRowInTx(ctx, "expire_"+table.name, table.sql, args, &latest)
			if batchErr != nil {
				err = errors.Join(err, batchErr)
				break
			}
			if latest == nil {
				scans.from[table.name] = table.expiryCutoff
				break
			}
			scans.from[table.name] = *latest
		}
	}
	return err
}
