package postgres

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"

	"forebay/sink"
	"forebay/wal/message"
)

// deliveryColumns lists the columns that queryDeliveryRows expects.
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
const readSubqueuesSQL = `/* read_queue */ SELECT ` + deliveryColumns +
	` FROM (SELECT unnest($1::int4[]) AS q, unnest($2::int4[]) AS p,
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
	queues, priorities, limits, afterIDs := make([]sink.QueueID, n), make([]int32, n), make([]int32, n),
		make([]message.ID, n)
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

		wanted := make([]*wantedMessage, len(rows))
		for i, d := range rows {
			wanted[i] = &d.wantedMessage
		}
		count, err := s.loadContent(ctx, conn, wanted, forSending, maxBytes)
		if err != nil {
			return err
		}
		isCut = count < len(rows)

		deliveries, err = s.completeDeliveries(ctx, conn, rows[:count])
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

// FindQueueOwner implements sink.Queue.
func (s *Store) FindQueueOwner(ctx context.Context, id message.ID) (uint16, error) {
	const sql = "SELECT node FROM deliveries JOIN queues USING (queue) WHERE id = $1"
	var node int32
	err := s.queryRowInTx(ctx, "find_queue_owner", sql, []any{id}, &node)
	return uint16(node), err
}

var readEnvelopesSQL = "/* read_envelopes */ SELECT " + envelopeSelectList +
	" FROM messages WHERE id = ANY($1) ORDER BY id"

// readDeliveries runs sql, which must return deliveryColumns, and loads the envelope of each
// delivery from the same snapshot. rest lists the deliveries that it has left out because of
// sink.MaxBatchBytes. If a message cannot be read, its delivery is omitted and taken out of the
// queue; see quarantineDeliveries.
func (s *Store) readDeliveries(
	ctx context.Context, op, sql string, args ...any,
) (deliveries []*sink.Delivery, rest []message.ID, err error) {
	read := func(ctx context.Context, conn *pgx.Conn) error {
		deliveries, rest = nil, nil
		rows, err := s.queryDeliveryRows(ctx, conn, sql, args...)
		if err != nil || len(rows) == 0 {
			return err
		}
		records, next, err := s.queryEnvelopes(ctx, conn, readEnvelopesSQL,
			arrayOf(rows, (*deliveryRow).idField))
		if err != nil {
			return err
		}
		var kept []*deliveryRow
		for _, d := range rows {
			if !next.IsZero() && d.Record.ID.Compare(next) >= 0 {
				rest = append(rest, d.Record.ID)
				continue
			}
			i, isReadable := slices.BinarySearchFunc(records, d.Record.ID,
				func(r message.Record, id message.ID) int { return r.ID.Compare(id) })
			if isReadable {
				d.set(records[i])
			}
			kept = append(kept, d)
		}
		deliveries, err = s.completeDeliveries(ctx, conn, kept)
		return err
	}
	err = s.runTxWithIsolation(ctx, op, pgx.RepeatableRead, read)
	return deliveries, rest, err
}

// queryDeliveryRows runs sql, which must return deliveryColumns. It loads no messages.
func (s *Store) queryDeliveryRows(
	ctx context.Context, conn *pgx.Conn, sql string, args ...any,
) ([]*deliveryRow, error) {
	queriedAt := time.Now()
	return queryRows(ctx, s.logger, conn, func(row pgx.CollectableRow) (*deliveryRow, error) {
		d := &deliveryRow{Delivery: &sink.Delivery{}}
		d.record = &d.Record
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
	wantedMessage // refers to Delivery.Record
	eligibleAt    pgtype.Timestamptz
}

// backlogSQL counts the waiting deliveries. It reads at most about 1,000 pages of the deliveries
// table, or about 90,000 rows. If the table is larger, the counts are extrapolated from a sample of
// that size.
const backlogSQL = `/* count_backlog */ SELECT queue, node, created_by, account, provider, priority,
		(ready * $1::float8)::int8, (deferred * $1)::int8, (scheduled * $1)::int8,
		greatest(now() - first_due_at, '0'), has_retries FROM (
		SELECT queue, account, split_part(destination, '/', 1) AS provider, priority,
			count(*) FILTER (WHERE due_at = '-infinity') AS ready,
			count(*) FILTER (WHERE due_at > '-infinity') AS deferred,
			count(*) FILTER (WHERE due_at > now() AND eligible_at > now() AND NOT attempted)
				AS scheduled,
			min(eligible_at) FILTER (WHERE isfinite(eligible_at)) AS first_due_at,
			bool_or(attempted) AS has_retries
		FROM deliveries TABLESAMPLE SYSTEM (100 / $1::float8) REPEATABLE (1)
		GROUP BY 1, 2, 3, 4) waiting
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

// lockScheduledMessagesSQL locks the messages that are due, and returns the scheduled ones.
// markDeliveriesReadySQL then marks the corresponding deliveries as ready, but only in queues that
// this process still owns. The statements run in this order because every transaction must lock
// message rows before delivery rows. A message stays scheduled unless its delivery has become
// ready, or the queue's next owner would not check it against the suppression list.
//
// Both statements spell their conditions so that the planner cannot match them to the predicates of
// the indexes messages_pending and deliveries_due_at. Only the primary keys remain.
const lockScheduledMessagesSQL = `/* lock_scheduled */ SELECT id FROM (
		SELECT id, status FROM messages WHERE id = ANY($1) ORDER BY id OFFSET 0 FOR NO KEY UPDATE) due
	WHERE status = 'scheduled'`

var markDeliveriesReadySQL = `/* mark_ready */ UPDATE deliveries d SET due_at = '-infinity' ` +
	`WHERE id = ANY($1) AND due_at <> '-infinity' AND due_at <= now()
	AND ` + ownedQueueCondition("$2") + " RETURNING " + deliveryColumns

const queueMessagesSQL = `/* queue_scheduled */ UPDATE messages
	SET status = 'queued', next_attempt_at = NULL, hold_reason = NULL WHERE id = ANY($1)`

// deferQuarantinedSQL undoes markDeliveriesReadySQL for scheduled messages that were unreadable, so
// that they are checked once they have been repaired. The "+ 0" leaves only the primary key.
const deferQuarantinedSQL = `/* defer_quarantined */ UPDATE deliveries SET due_at = now()
	WHERE id = ANY($1) AND queue + 0 = 0`

// MarkDueDeliveriesReady implements sink.Queue.
//
// The result untilNextDue is the time until the earliest delivery that stays deferred is due, so no
// second query is needed. A delivery stays deferred in any of these cases:
//   - It is not yet due.
//   - The call has already reached its limit, or sink.MaxBatchBytes.
//   - Another transaction has changed the delivery.
func (s *Store) MarkDueDeliveriesReady(
	ctx context.Context, limit int,
) (ready []*sink.Delivery, untilNextDue time.Duration, err error) {
	batch, earliest, err := s.listDue(ctx, &s.deferred, limit, nil)
	promoted, remainingBytes := map[message.ID]bool{}, sink.MaxBatchBytes
	if len(batch) > 0 {
		err = bisectOnRejection(idsOf(batch), func(subset []message.ID) error {
			if remainingBytes <= 0 {
				return nil
			}
			promotedDeliveries, err := s.markDeliveriesReady(ctx, subset, remainingBytes)
			for _, d := range promotedDeliveries {
				promoted[d.Record.ID] = true
				remainingBytes -= d.Record.EncodedSizeHint()
				if d.Record.Status.IsPending() {
					ready = append(ready, d)
				}
			}
			return err
		}, func(id message.ID, reason error) error { return s.quarantineRejectedMessage(ctx, id, reason) })
	}

	for _, e := range batch {
		if promoted[e.ID] {
			s.deferred.lastServed = e.Group
		}
	}

	untilNextDue = -1
	if i := slices.IndexFunc(earliest, func(e timeEntry) bool { return !promoted[e.ID] }); i >= 0 {
		untilNextDue = max(earliest[i].DueIn, 0)
	}
	return ready, untilNextDue, err
}

// markDeliveriesReady marks the given deliveries as ready if they are still due, up to maxBytes,
// and returns the deliveries that it changed. These include the deliveries of messages that it has
// suppressed.
func (s *Store) markDeliveriesReady(
	ctx context.Context, ids []message.ID, maxBytes int,
) (promoted []*sink.Delivery, err error) {
	err = s.updateMessages(ctx, "mark_ready", func(ctx context.Context, tx *transaction) error {
		scheduledIDs := map[message.ID]bool{}
		err := tx.collectIDs(ctx, scheduledIDs, lockScheduledMessagesSQL, []any{ids})
		if err != nil {
			return err
		}
		wanted := newWantedMessages(ids...)
		count, err := s.loadContent(ctx, tx.Conn, wanted, forSending, maxBytes)
		if err != nil {
			return err
		}
		for _, id := range ids[count:] {
			delete(scheduledIDs, id)
		}
		rows, err := s.queryDeliveryRows(ctx, tx.Conn, markDeliveriesReadySQL, ids[:count],
			s.processID)
		if err != nil {
			return err
		}
		for _, d := range rows {
			if w := wanted[slices.Index(ids, d.Record.ID)]; w.isLoaded {
				d.set(*w.record)
			}
		}
		if promoted, err = s.completeDeliveries(ctx, tx.Conn, rows); err != nil {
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
	cancelFallbacksInBatch(checked)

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
