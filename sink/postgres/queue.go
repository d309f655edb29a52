package postgres

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"forebay/sink"
	"forebay/wal/message"
)

// deliveryColumns lists the columns that collectDeliveries expects.
const deliveryColumns = "id, queue, destination, expires_at - now(), eligible_at"

// scanSubqueuesSQL lists the subqueues that sort after a given subqueue. A subqueue is the set of
// ready deliveries that share a queue, priority, account, destination and retry flag. The query is
// a loose index scan, which jumps from one subqueue to the next without reading the deliveries in
// between.
const scanSubqueuesSQL = `/* scan_queue */ WITH RECURSIVE subqueue AS (
		(SELECT account, destination, attempted, 1 AS n FROM deliveries
			WHERE queue = $1 AND priority = $2 AND due_at = '-infinity' AND (account, destination, attempted) > ($3, $4, $5)
			ORDER BY account, destination, attempted LIMIT 1)
		UNION ALL
		SELECT next.account, next.destination, next.attempted, subqueue.n + 1 FROM subqueue CROSS JOIN LATERAL (
			SELECT account, destination, attempted FROM deliveries
			WHERE queue = $1 AND priority = $2 AND due_at = '-infinity'
				AND (account, destination, attempted) > (subqueue.account, subqueue.destination, subqueue.attempted)
			ORDER BY account, destination, attempted LIMIT 1) next WHERE subqueue.n < $6)
	SELECT account, destination, attempted FROM subqueue ORDER BY n`

// ScanSubqueues implements sink.Queue.
func (s *Store) ScanSubqueues(ctx context.Context, after sink.Subqueue, limit int) ([]sink.Subqueue, error) {
	return queryInTx(ctx, s.database, "scan_queue", func(row pgx.CollectableRow) (sink.Subqueue, error) {
		subqueue := after
		err := row.Scan(&subqueue.Account, &subqueue.Destination, &subqueue.IsRetry)
		return subqueue, err
	}, scanSubqueuesSQL, after.Queue, int16(after.Priority), after.Account, after.Destination, after.IsRetry, limit)
}

// readSubqueuesSQL reads the next ready deliveries for many cursors (see sink.SubqueueCursor). Each
// scan ends with its own subqueue, so it never steps over the dead rows of the next account.
//
// The conditions on "attempted" and "id" amount to "attempted = … AND id > …". In that simpler
// form, the planner might scan the primary key instead, which is also ordered by ID.
const readSubqueuesSQL = `/* read_queue */ SELECT ` + deliveryColumns + ` FROM (SELECT unnest($1::int4[]) AS q, unnest($2::int4[]) AS p,
			unnest($3::text[]) AS a, unnest($4::text[]) AS d, unnest($5::bool[]) AS is_retry,
			unnest($6::uuid[]) AS after, unnest($7::int4[]) AS n, generate_subscripts($1::int4[], 1) AS ordinal) subqueue
	CROSS JOIN LATERAL (SELECT * FROM deliveries
		WHERE queue = q AND priority = p AND due_at = '-infinity' AND account = a AND destination = d
			AND (attempted, id) > (is_retry, after) AND attempted <= is_retry
		ORDER BY attempted, id LIMIT n) first_rows
	ORDER BY ordinal, id`

// ReadSubqueues implements sink.Queue.
func (s *Store) ReadSubqueues(
	ctx context.Context, from []sink.SubqueueCursor, maxBytes int,
) (deliveries []*sink.Delivery, isCut bool, err error) {
	if len(from) == 0 {
		return nil, false, nil
	}
	n := len(from)
	queues, priorities, limits, afterIDs := make([]sink.QueueID, n), make([]int32, n), make([]int32, n), make([]message.ID, n)
	accounts, destinations, attempted := make([]string, n), make([]string, n), make([]bool, n)
	for i, c := range from {
		queues[i], priorities[i], limits[i], afterIDs[i] = c.Queue, int32(c.Priority), int32(c.Limit), c.After
		accounts[i], destinations[i], attempted[i] = c.Account, c.Destination, c.IsRetry
	}
	read := func(ctx context.Context, conn *pgx.Conn) error {
		rows, err := s.queryDeliveryRows(ctx, conn, readSubqueuesSQL,
			queues, priorities, accounts, destinations, attempted, afterIDs, limits)
		if err != nil {
			return err
		}
		prefix, err := s.loadPrefix(ctx, conn, rows, maxBytes)
		if err != nil {
			return err
		}
		isCut = len(prefix) < len(rows)
		deliveries, err = s.completeDeliveries(ctx, conn, prefix)
		if err != nil {
			return err
		}
		return s.markPredecessorsElsewhere(ctx, conn, from, deliveries)
	}
	if err := s.runTxWithIsolation(ctx, "read_queue", pgx.RepeatableRead, read); err != nil {
		return nil, false, err
	}
	return deliveries, isCut, nil
}

// ListExpired implements sink.Queue.
func (s *Store) ListExpired(ctx context.Context, limit int) (expired []*sink.Delivery, err error) {
	err = s.runTxWithIsolation(ctx, "list_expired", pgx.RepeatableRead, func(ctx context.Context, conn *pgx.Conn) error {
		rows, err := s.queryDeliveryRows(ctx, conn, "/* list_expired */ SELECT "+deliveryColumns+` FROM unnest($1::int4[]) q
		CROSS JOIN LATERAL (SELECT * FROM deliveries WHERE queue = q AND expires_at <= now() ORDER BY expires_at LIMIT $2) d
		ORDER BY expires_at LIMIT $2`, s.Ownership().Queues, limit)
		if err == nil {
			rows, err = s.loadPrefix(ctx, conn, rows, sink.MaxBatchBytes)
		}
		if err == nil {
			expired, err = s.completeDeliveries(ctx, conn, rows)
		}
		return err
	})
	return expired, err
}

// FindDelivery implements sink.Queue.
func (s *Store) FindDelivery(ctx context.Context, id message.ID) (*sink.Delivery, uint16, error) {
	var node int32
	err := s.queryRowInTx(ctx, "find_delivery", "SELECT node FROM deliveries JOIN queues USING (queue) WHERE id = $1", []any{id}, &node)
	if err != nil {
		return nil, 0, err
	}
	found, err := s.readDeliveries(ctx, "find_delivery", "/* find_delivery */ SELECT "+deliveryColumns+" FROM deliveries WHERE id = $1", id)
	if err != nil || len(found) == 0 {
		return nil, 0, cmp.Or(err, sink.ErrNotFound)
	}
	return found[0], uint16(node), nil
}

// readDeliveries runs collectDeliveries in a REPEATABLE READ transaction, so that the deliveries
// and their messages come from the same snapshot.
func (s *Store) readDeliveries(
	ctx context.Context, op, sql string, args ...any,
) (deliveries []*sink.Delivery, err error) {
	err = s.runTxWithIsolation(ctx, op, pgx.RepeatableRead, func(ctx context.Context, conn *pgx.Conn) (err error) {
		deliveries, err = s.collectDeliveries(ctx, conn, sql, args...)
		return err
	})
	return deliveries, err
}

// collectDeliveries runs sql, which must return deliveryColumns, and loads the message of each
// delivery. If a message cannot be read, its delivery is omitted and taken out of the queue; see
// quarantineDeliveries.
func (s *Store) collectDeliveries(
	ctx context.Context, conn *pgx.Conn, sql string, args ...any,
) ([]*sink.Delivery, error) {
	rows, err := s.queryDeliveryRows(ctx, conn, sql, args...)
	if err != nil || len(rows) == 0 {
		return nil, err
	}
	if err := s.loadMessages(ctx, conn, rows, ""); err != nil {
		return nil, err
	}
	return s.completeDeliveries(ctx, conn, rows)
}

// queryDeliveryRows runs sql, which must return deliveryColumns. It loads no messages.
func (s *Store) queryDeliveryRows(
	ctx context.Context, conn *pgx.Conn, sql string, args ...any,
) ([]*deliveryRow, error) {
	queriedAt := time.Now()
	return queryRows(ctx, s.logger, conn, func(row pgx.CollectableRow) (*deliveryRow, error) {
		d := &deliveryRow{Delivery: &sink.Delivery{}}
		var ttl *time.Duration
		err := row.Scan(d.idField(), &d.Queue, &d.Record.Destination, &ttl, &d.eligibleAt)
		if ttl != nil {
			d.ExpiresAt = queriedAt.Add(*ttl)
		}
		return d, err
	}, sql, args...)
}

// completeDeliveries returns the deliveries of the rows whose messages are loaded, and quarantines
// the others.
func (s *Store) completeDeliveries(
	ctx context.Context, conn *pgx.Conn, rows []*deliveryRow,
) ([]*sink.Delivery, error) {
	if len(rows) == 0 {
		return nil, nil
	}
	interruptions, err := s.readInterruptions(ctx, conn)
	if err != nil {
		return nil, err
	}
	deliveries := make([]*sink.Delivery, 0, len(rows))
	var unreadableIDs []message.ID
	for _, d := range rows {
		if !d.isLoaded {
			unreadableIDs = append(unreadableIDs, d.Record.ID)
			continue
		}
		if interruptions.mayHaveLostOutcome(d.Queue, d.eligibleAt) {
			d.Record.MaybeSent = true
		}
		deliveries = append(deliveries, d.Delivery)
	}
	if len(unreadableIDs) > 0 {
		err = s.quarantineDeliveries(ctx, conn, unreadableIDs, "their rows in the messages table "+
			"are missing or unreadable")
	}
	return deliveries, err
}

// deliveryRow is a row of the deliveries table.
type deliveryRow struct {
	*sink.Delivery
	eligibleAt pgtype.Timestamptz
	isLoaded   bool // whether Record has the whole message, including its content
}

func (d *deliveryRow) idField() any { return (*zeronull.UUID)(&d.Record.ID) }

// Messages are not joined to their deliveries, because only an explicit list of IDs lets the planner
// prune partitions.
var (
	readMessagesSQL = "/* read_messages */ SELECT " + recordColumns +
		" FROM messages WHERE id = ANY($1)"
	readEventsSQL = "/* read_events */ SELECT id, " + strings.Join(eventContentColumns, ", ") +
		" FROM messages WHERE id = ANY($1)"
	readEventsColumns = append(columnsByName("id"), columnsByName(eventContentColumns...)...)
)

// loadMessages reads the message of each delivery, and sets isLoaded if it succeeds. If a message
// delivers an event to an endpoint, the content is copied from the event's row. filterSQL is empty,
// or is "AND" and a condition that the rows of both the message and the event must meet.
func (s *Store) loadMessages(
	ctx context.Context, conn *pgx.Conn, rows []*deliveryRow, filterSQL string,
) error {
	byID := make(map[message.ID][]*deliveryRow, len(rows)) // overlapping cursors repeat a delivery
	for _, d := range rows {
		byID[d.Record.ID] = append(byID[d.Record.ID], d)
	}
	byEventID := make(map[message.ID][]*deliveryRow, len(rows))
	setMessage := func(r message.Record) {
		for _, d := range byID[r.ID] {
			r.Destination = d.Record.Destination
			d.Record, d.isLoaded = r, r.EventID.IsZero()
			if !d.isLoaded {
				byEventID[r.EventID] = append(byEventID[r.EventID], d)
			}
		}
	}
	err := forEachRow(ctx, s.logger, conn, newRecordScanner(messageColumns), setMessage,
		readMessagesSQL+filterSQL, arrayOf(rows, (*deliveryRow).idField))
	if err != nil || len(byEventID) == 0 {
		return err
	}
	setContent := func(event message.Record) {
		for _, d := range byEventID[event.ID] {
			d.Record.CopyEventContent(&event.Message)
			d.isLoaded = true
		}
	}
	return forEachRow(ctx, s.logger, conn, newRecordScanner(readEventsColumns), setContent,
		readEventsSQL+filterSQL, slices.Collect(maps.Keys(byEventID)))
}

// contentSizeSQL approximates the size of a row of the messages table once it is loaded. For text
// and bytea, octet_length takes the uncompressed size from the TOAST header. PostgreSQL has no such
// function for json, so it has to fetch and decompress the parts.
const contentSizeSQL = `(coalesce(octet_length(subject), 0) + coalesce(octet_length(body), 0)
	+ coalesce(octet_length(html), 0) + coalesce(octet_length(parts::text), 0)
	+ coalesce(octet_length(rejected_payload), 0))`

// smallMessageFilterSQL is a format for a filter of loadMessages, with the maximum size as its
// operand. Parts that are large even in their stored form are rejected without being decompressed.
const smallMessageFilterSQL = ` AND CASE WHEN pg_column_size(parts) > 1024 THEN false
	ELSE ` + contentSizeSQL + ` <= %d END`

// measurePrefixSQL returns how many of the messages $1 it takes to reach $2 bytes, including the
// content of their events. Unlike a window function, the recursion measures no message after these.
const measurePrefixSQL = `/* measure_messages */ WITH RECURSIVE prefix (n, bytes) AS (
		SELECT 0, 0::int8
		UNION ALL
		SELECT n + 1, bytes + coalesce((SELECT ` + contentSizeSQL + ` + coalesce(
				(SELECT ` + contentSizeSQL + ` FROM messages WHERE id = m.event), 0)
			FROM messages m WHERE id = ($1::uuid[])[n + 1]), 0)
		FROM prefix WHERE bytes < $2 AND n < cardinality($1::uuid[]))
	SELECT max(n) FROM prefix`

// loadPrefix loads the messages of rows until their sizes add up to maxBytes, and returns the rows
// up to that point. A returned row that is not loaded is unreadable.
//
// Measuring the messages first would slow down every read. loadPrefix therefore begins by loading
// all messages that fit into an equal share of maxBytes, which usually leaves none to measure.
func (s *Store) loadPrefix(
	ctx context.Context, conn *pgx.Conn, rows []*deliveryRow, maxBytes int,
) ([]*deliveryRow, error) {
	if len(rows) == 0 {
		return nil, nil
	}
	filterSQL := fmt.Sprintf(smallMessageFilterSQL, maxBytes/len(rows))
	if err := s.loadMessages(ctx, conn, rows, filterSQL); err != nil {
		return nil, err
	}
	remainingBytes, measuredEnd := maxBytes, 0
	for i, d := range rows {
		if !d.isLoaded && i >= measuredEnd {
			count, err := s.loadLargeMessages(ctx, conn, rows[i:], remainingBytes)
			if err != nil {
				return nil, err
			}
			measuredEnd = i + count
		}
		if d.isLoaded {
			remainingBytes -= d.Record.EncodedSizeHint()
		}
		if remainingBytes <= 0 {
			return rows[:i+1], nil
		}
	}
	return rows, nil
}

// loadLargeMessages counts how many rows it takes to reach maxBytes, and loads those of them that
// are not loaded yet.
func (s *Store) loadLargeMessages(
	ctx context.Context, conn *pgx.Conn, rows []*deliveryRow, maxBytes int,
) (count int, err error) {
	ids := arrayOf(rows, (*deliveryRow).idField)
	if err := conn.QueryRow(ctx, measurePrefixSQL, ids, maxBytes).Scan(&count); err != nil {
		return 0, err
	}
	isLoaded := func(d *deliveryRow) bool { return d.isLoaded }
	missing := slices.DeleteFunc(slices.Clone(rows[:count]), isLoaded)
	return count, s.loadMessages(ctx, conn, missing, "")
}

// backlogSQL counts the waiting deliveries. It reads at most about 1,000 pages of the deliveries
// table, or about 90,000 rows. If the table is larger, the counts are extrapolated from a sample of
// that size.
const backlogSQL = `/* count_backlog */ SELECT queue, node, created_by, account, provider,
		(ready * $1::float8)::int8, (deferred * $1)::int8, (scheduled * $1)::int8,
		greatest(now() - first_due_at, '0') FROM (
		SELECT queue, account, split_part(destination, '/', 1) AS provider,
			count(*) FILTER (WHERE due_at = '-infinity') AS ready,
			count(*) FILTER (WHERE due_at > '-infinity') AS deferred,
			count(*) FILTER (WHERE due_at > now() AND eligible_at > now() AND NOT attempted)
				AS scheduled,
			min(eligible_at) FILTER (WHERE isfinite(eligible_at)) AS first_due_at
		FROM deliveries TABLESAMPLE SYSTEM (100 / $1::float8) REPEATABLE (1)
		GROUP BY 1, 2, 3) waiting
	JOIN queues USING (queue)`

// backlogFactorSQL returns the ratio of the table's size to the sample's size, which is $1 in
// backlogSQL. The ratio is a whole number, because rounding many small counts would bias their sum.
const backlogFactorSQL = `/* count_backlog */
	SELECT greatest(1, ceil(pg_relation_size('deliveries') / 8192e3))::float8`

// Backlog implements sink.Queue.
func (s *Store) Backlog(ctx context.Context) (backlogs []sink.Backlog, sampled bool, err error) {
	factors, err := queryInTx(ctx, s.database, "count_backlog",
		pgx.RowTo[float64], backlogFactorSQL)
	if err != nil {
		return nil, false, err
	}
	backlogs, err = queryInTx(ctx, s.database, "count_backlog",
		pgx.RowToStructByPos[sink.Backlog], backlogSQL, factors[0])
	return backlogs, factors[0] > 1, err
}

// nextDueDeliveriesSQL finds the next deliveries to become due in the queues that this process
// owns. It uses one index scan for each queue.
const nextDueDeliveriesSQL = `/* list_due */ SELECT id, due_at - now() ` +
	`FROM queues q CROSS JOIN LATERAL (
		SELECT id, due_at FROM deliveries WHERE queue = q.queue AND due_at > '-infinity' ORDER BY due_at LIMIT $2) d
	WHERE owner = $1 ORDER BY due_at LIMIT $2`

// minDeliveriesToMeasure messages stay below sink.MaxBatchBytes, because a message is under 1 MiB.
const minDeliveriesToMeasure = sink.MaxBatchBytes >> 20

type dueDelivery struct {
	ID    message.ID
	DueIn time.Duration // zero or negative if the delivery is already due
}

// lockScheduledMessagesSQL locks the scheduled messages among those that are due.
// markDeliveriesReadySQL then marks the corresponding deliveries as ready, but only in queues that
// this process still owns. The statements run in this order because every transaction must lock
// message rows before delivery rows. A message stays scheduled unless its delivery has become
// ready, or the queue's next owner would not check it against the suppression list.
//
// Both statements spell their conditions so that the planner cannot match them to the predicates of
// the indexes messages_pending and deliveries_due_at. Only the primary keys remain.
const lockScheduledMessagesSQL = `/* lock_scheduled */ SELECT id FROM messages
	WHERE id = ANY($1) AND status = (SELECT 'scheduled') ORDER BY id FOR NO KEY UPDATE`

var markDeliveriesReadySQL = `/* mark_ready */ UPDATE deliveries d SET due_at = '-infinity' ` +
	`WHERE id = ANY($1) AND due_at <> '-infinity' AND due_at <= now()
	AND ` + ownedQueueCondition("$2") + " RETURNING " + deliveryColumns

const queueMessagesSQL = `/* queue_scheduled */ UPDATE messages
	SET status = 'queued', next_attempt_at = NULL, hold_reason = NULL WHERE id = ANY($1)`

// deferQuarantinedSQL undoes markDeliveriesReadySQL for scheduled messages that were unreadable, so
// that they are checked once they have been repaired. The "+ 0" leaves only the primary key.
const deferQuarantinedSQL = `/* defer_quarantined */ UPDATE deliveries SET due_at = now()
	WHERE id = ANY($1) AND queue + 0 = 0`

// MarkDueDeliveriesReady implements sink.Queue. It lists the deferred deliveries in order of due
// time, and marks those that are due as ready.
//
// Some listed deliveries may stay deferred. The result untilNextDue is the time until the first of
// them is due, so no second query is needed. A delivery stays deferred in any of these cases:
//   - It is not yet due.
//   - The call has already reached its limit, or sink.MaxBatchBytes.
//   - Another transaction has changed the delivery.
func (s *Store) MarkDueDeliveriesReady(
	ctx context.Context, limit int,
) (ready []*sink.Delivery, untilNextDue time.Duration, err error) {
	upcomingDeliveries, err := queryInTx(ctx, s.database, "list_due",
		pgx.RowToStructByPos[dueDelivery], nextDueDeliveriesSQL, s.processID, limit+1)
	var ids []message.ID
	for _, d := range upcomingDeliveries {
		if d.DueIn <= 0 && len(ids) < limit {
			ids = append(ids, d.ID)
		}
	}
	if len(ids) > minDeliveriesToMeasure {
		var count int
		err = s.queryRowInTx(ctx, "list_due", measurePrefixSQL, []any{ids, sink.MaxBatchBytes}, &count)
		ids = ids[:count]
	}
	promoted := map[message.ID]bool{}
	if len(ids) > 0 {
		err = bisectOnRejection(ids, func(subset []message.ID) error {
			promotedDeliveries, err := s.markDeliveriesReady(ctx, subset)
			for _, d := range promotedDeliveries {
				promoted[d.Record.ID] = true
				if d.Record.Status != message.Suppressed {
					ready = append(ready, d)
				}
			}
			return err
		}, func(id message.ID, reason error) error { return s.quarantineRejectedMessage(ctx, id, reason) })
	}
	untilNextDue = -1
	if i := slices.IndexFunc(upcomingDeliveries, func(d dueDelivery) bool { return !promoted[d.ID] }); i >= 0 {
		untilNextDue = max(upcomingDeliveries[i].DueIn, 0)
	}
	return ready, untilNextDue, err
}

// markDeliveriesReady marks the given deliveries as ready if they are still due, and returns the
// deliveries that it changed. These include the deliveries of messages that it has suppressed.
func (s *Store) markDeliveriesReady(
	ctx context.Context, ids []message.ID,
) (promoted []*sink.Delivery, err error) {
	err = s.updateMessages(ctx, "mark_ready", func(ctx context.Context, tx *transaction) error {
		scheduledIDs := map[message.ID]bool{}
		err := tx.collectIDs(ctx, scheduledIDs, lockScheduledMessagesSQL, []any{ids})
		if err != nil {
			return err
		}
		promoted, err = s.collectDeliveries(ctx, tx.Conn, markDeliveriesReadySQL, ids, s.processID)
		if err != nil {
			return err
		}
		var scheduled []*message.Record
		for _, d := range promoted {
			if scheduledIDs[d.Record.ID] {
				delete(scheduledIDs, d.Record.ID)
				scheduled = append(scheduled, &d.Record)
			}
		}
		if len(scheduledIDs) > 0 {
			_, err = tx.Exec(ctx, deferQuarantinedSQL, slices.Collect(maps.Keys(scheduledIDs)))
			if err != nil {
				return err
			}
		}
		return tx.queueScheduledMessages(ctx, scheduled)
	})
	if err != nil {
		return nil, err
	}
	return promoted, nil
}

// queueScheduledMessages gives scheduled messages the status queued, and applies the suppression
// lists to them. It updates records, whose rows the transaction must have locked.
func (tx *transaction) queueScheduledMessages(
	ctx context.Context, records []*message.Record,
) error {
	checked := make([]message.Record, len(records))
	for i, r := range records {
		checked[i] = *r
		checked[i].State = r.AsOf(r.ScheduledAt)
	}
	recordAt := func(i int) *message.Record { return &checked[i] }
	if err := markSuppressedMessages(ctx, tx.Conn, len(checked), recordAt); err != nil {
		return err
	}
	var unaffectedIDs []message.ID
	var suppressionChanges []sink.DeliveryChange
	for i, r := range records {
		if queued := r.AsOf(r.ScheduledAt); checked[i].Equivalent(&queued) {
			unaffectedIDs = append(unaffectedIDs, r.ID)
			tx.trackStateChange(&checked[i], &r.State)
		} else {
			suppressionChanges = append(suppressionChanges,
				newDeliveryChange(*r, checked[i].State, keepDueTime))
		}
		r.State = checked[i].State
	}
	if len(unaffectedIDs) > 0 {
		if _, err := tx.Exec(ctx, queueMessagesSQL, unaffectedIDs); err != nil {
			return err
		}
	}
	_, err := tx.applyStateChanges(ctx, suppressionChanges)
	return err
}
