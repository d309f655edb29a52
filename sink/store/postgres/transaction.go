package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"forebay/sink"
	"forebay/wal/message"
)

// transaction is a database transaction that changes messages. It collects the side effects of the
// changes (status callbacks, new queue entries and usage counts) and writes them just before the
// commit.
type transaction struct {
	*pgx.Conn
	sink.SideEffects
	owner                   *ownershipManager
	queue                   sink.QueueID  // the queue for new deliveries
	callbackAndDeliveryRows []*messageRow // new callbacks, event deliveries and fallbacks
	// Whether the last call of applySuppressions changed the size of a suppression list.
	suppressionCountChanged bool
	// followUps change the messages for which this transaction has no room; see changeMessages.
	followUps []txWork
}

// txWork changes messages in a transaction.
type txWork func(context.Context, *transaction) error

// updateMessages runs work, a function that changes messages, in a transaction. The same
// transaction writes the status callbacks, delivery queue entries and usage counts that result from
// the changes. Once the transaction is durable, updateMessages reports the changes through
// Config.Hooks. The transaction may be retried, so work may be called several times.
//
// Each of the transaction's followUps then gets a transaction of its own.
func (o *ownershipManager) updateMessages(ctx context.Context, op string, work txWork) error {
	remaining, err := o.commitUpdate(ctx, op, work)
	for len(remaining) > 0 && err == nil {
		var followUps []txWork
		followUps, err = o.commitUpdate(ctx, op, remaining[0])
		remaining = append(remaining[1:], followUps...)
		if unavailable, ok := errors.AsType[*sink.UnavailableError](err); ok {
			err = &sink.UnavailableError{Err: unavailable.Err, OutcomeUnknown: true} // partly done
		}
	}
	return err
}

// commitUpdate runs one transaction of updateMessages.
func (o *ownershipManager) commitUpdate(
	ctx context.Context, op string, work txWork,
) (followUps []txWork, _ error) {
	var tx *transaction
	var finishHandoff func([]*sink.Delivery)
	err := o.runTx(ctx, op, func(ctx context.Context, conn *pgx.Conn) error {
		tx, finishHandoff = &transaction{Conn: conn, SideEffects: sink.SideEffects{Hooks: &o.cfg.Hooks}, owner: o}, nil
		tx.Format = o.cfg.Format
		if ownedQueues := o.Ownership().Queues; len(ownedQueues) > 0 {
			tx.queue = ownedQueues[0]
		}

		err := work(ctx, tx)
		if err == nil {
			err = tx.applySuppressions(ctx)
		}
		if err == nil {
			err = tx.applyFallbackChanges(ctx)
		}
		if err == nil {
			err = tx.AddWaitsForFirstMessages(func(ids []message.ID) ([]message.Record, error) {
				records, _, err := o.queryEnvelopes(ctx, conn, readEnvelopesSQL, ids)
				return records, err
			})
		}
		if err != nil {
			return err
		}

		if tx.SideEffects.Err != nil {
			return &nonOutageError{tx.SideEffects.Err}
		}
		if tx.queue == 0 && len(tx.Deliveries) > 0 {
			return &nonOutageError{errors.New("this store has no delivery queue, because it was " +
				"opened without a node number")}
		}

		batch := &pgx.Batch{}
		tx.addSideEffectStatements(batch)
		batch.Queue("COMMIT")
		if o.cfg.Hooks.Listener != nil && len(tx.Deliveries) > 0 {
			finishHandoff = o.cfg.Hooks.Listener.BeginDeliveryHandoff()
		}
		if err = classifyCommitError(ctx, conn.SendBatch(ctx, batch).Close()); err != nil && finishHandoff != nil {
			finishHandoff(nil)
		}

		// If another process has taken over this node's delivery queue, run a heartbeat, which
		// creates a new queue. runTx then retries the transaction.
		if isQueueTakenOver(err) {
			// Ignore an error from ROLLBACK. If the rollback fails, the heartbeat below fails too
			// and returns an error.
			conn.Exec(ctx, "ROLLBACK")
			err = cmp.Or(o.heartbeat(ctx, conn), err)
		}
		return err
	})

	if err == nil {
		if tx.HasAlreadyInsertedRecords { // CallHooks requests a rescan; see requestRescan
			o.rescanCount.Add(1)
		}
		tx.CallHooks(finishHandoff)
		return tx.followUps, nil
	}

	unavailable, ok := errors.AsType[*sink.UnavailableError](err)
	if ok && unavailable.OutcomeUnknown {
		o.requestRescan()
	}
	return nil, err
}

// bisectOnRejection calls work with all items. If the database rejects a row, bisectOnRejection
// splits the items in half and retries each half, recursively, until the offending item is
// isolated. That item is passed to onRejected.
func bisectOnRejection[T any](items []T, work func([]T) error, onRejected func(item T, reason error) error) error {
	err := work(items)
	var rejection *rowRejectedError
	switch {
	case !errors.As(err, &rejection):
		return err
	case len(items) == 1:
		return onRejected(items[0], rejection.err)
	}
	half := len(items) / 2
	if err := bisectOnRejection(items[:half], work, onRejected); err != nil {
		return err
	}
	return bisectOnRejection(items[half:], work, onRejected)
}

// trackStateChange records that r's state has changed from oldState. Any status callbacks and event
// deliveries that the change causes are added to the transaction. The caller must not modify r
// until the transaction has ended.
func (tx *transaction) trackStateChange(r *message.Record, oldState *message.State) {
	tx.addDerivedRecords(tx.CollectFromChange(r, oldState, tx.owner.cfg.Node))
}

func (tx *transaction) addDerivedRecords(derivedRecords []message.Record) {
	for i := range derivedRecords {
		row := newMessageRow(&derivedRecords[i])
		tx.callbackAndDeliveryRows = append(tx.callbackAndDeliveryRows, &row)
		if row.Status.IsPending() {
			tx.AddDelivery(row.Record, tx.queue)
		}
	}
}

// collectIDs runs a statement that returns message IDs, and adds them to the set ids.
func (tx *transaction) collectIDs(
	ctx context.Context, ids map[message.ID]bool, sql string, args []any,
) error {
	// The error from Query can be ignored here, because addIDs returns it.
	rows, _ := tx.Query(ctx, sql, args...)
	return addIDs(ids, rows)
}

func addIDs(ids map[message.ID]bool, rows pgx.Rows) error {
	var id message.ID
	_, err := pgx.ForEachRow(rows, []any{(*zeronull.UUID)(&id)}, func() error {
		ids[id] = true
		return nil
	})
	return err
}

// insertSQL inserts the rows that do not exist yet and returns their IDs.
//
// ON CONFLICT names only the id column, so that only a duplicate ID counts as already stored. A row
// that violates another unique index must cause an error instead.
//
// Each column is passed as an array. The unnest calls are in the select list, because PostgreSQL
// then reads the arrays in lockstep without materializing them.
var insertSQL = func() string {
	var unnestExprs []string
	for i, c := range messageColumns {
		unnestExprs = append(unnestExprs, fmt.Sprintf("unnest($%d::%s[])", i+1, c.typ))
	}
	return "/* insert */ INSERT INTO messages (" + recordColumns + ") SELECT " + strings.Join(unnestExprs, ", ") +
		" ON CONFLICT (id) DO NOTHING RETURNING id"
}()

// insertUsageAndDeliveriesSQL records usage changes and inserts deliveries into a queue. It fails
// if this process no longer owns the queue: see isQueueTakenOver and the procedure in migrations/.
const insertUsageAndDeliveriesSQL = "/* insert_usage_and_deliveries */ CALL insert_usage_and_deliveries(" +
	"$1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14)"

// addSideEffectStatements adds the statements that write the transaction's side effects to batch.
func (tx *transaction) addSideEffectStatements(batch *pgx.Batch) {
	if len(tx.callbackAndDeliveryRows) > 0 {
		batch.Queue(insertSQL, columnArrays(messageColumns, tx.callbackAndDeliveryRows)...)
	}
	if len(tx.UsageDeltas) > 0 || len(tx.Deliveries) > 0 {
		queueOwnerArgs := []any{int32(tx.queue), tx.owner.processID}
		args := slices.Concat(usageArrayArgs(tx.UsageDeltas), queueOwnerArgs, deliveryArrayArgs(tx.Deliveries))
		batch.Queue(insertUsageAndDeliveriesSQL, args...)
	}
}

// deliveryArrayArgs converts deliveries to the array arguments of insertUsageAndDeliveriesSQL.
func deliveryArrayArgs(deliveries []*sink.Delivery) []any {
	array := func(element func(*message.Record) any) any {
		return arrayOf(deliveries, func(d *sink.Delivery) any { return element(&d.Record) })
	}
	return []any{
		array(func(r *message.Record) any { return (*zeronull.UUID)(&r.ID) }),
		array(func(r *message.Record) any { return int32(r.Priority) }),
		array(func(r *message.Record) any { return r.RemainingDelay().Milliseconds() }),
		array(func(r *message.Record) any { return r.Account }),
		array(func(r *message.Record) any { return r.Destination }),
		array(func(r *message.Record) any { return r.HasAttempts() }),
		array(func(r *message.Record) any {
			if ttl, expires := r.RemainingTTL(); expires {
				return max(ttl.Milliseconds(), 0)
			}
			return nil
		}),
	}
}

// keepDueTime, as a sink.DeliveryChange.RetryDelay, leaves a pending delivery due when it was.
const keepDueTime time.Duration = math.MinInt64

// newDeliveryChange returns a sink.DeliveryChange that moves the message r from its current state
// to nextState.
func newDeliveryChange(r message.Record, nextState message.State, retryAfter time.Duration) sink.DeliveryChange {
	return sink.DeliveryChange{Delivery: &sink.Delivery{Record: r}, State: nextState, RetryDelay: retryAfter}
}

// The two statements that change the states of messages. Most outcomes are final, and the statement
// for final outcomes is much cheaper to plan.
var (
	// finishMessagesSQL is for messages that are no longer pending. It deletes their deliveries.
	finishMessagesSQL = updateStatesSQL(3,
		"deleted AS (DELETE FROM deliveries WHERE id = ANY(ARRAY(SELECT id FROM new)))")

	// rescheduleMessagesSQL also handles messages that remain pending, and updates their deliveries.
	// $3 is the ID of this process, and $4 to $7 are arrays; see updateStatement.
	//
	// Only the owner of a queue may reschedule the queue's deliveries. The column "attempted",
	// however, is updated even if another process owns the queue. That column must always say
	// whether the message has been attempted, because the dispatcher uses it to read first attempts
	// and retries separately.
	rescheduleMessagesSQL = func() string {
		delay, destination := valueForRow(4, "int8"), valueForRow(5, "text")
		attempted, isOwned := valueForRow(6, "bool"), ownedQueueCondition("$3")
		isPending := "id = ANY(ARRAY(SELECT id FROM new WHERE " + valueForRow(7, "bool") + "))"
		isFinished := "id = ANY(ARRAY(SELECT id FROM new WHERE NOT " + valueForRow(7, "bool") + "))"
		return updateStatesSQL(8, `deleted AS (DELETE FROM deliveries WHERE `+isFinished+`),
		rescheduled AS (UPDATE deliveries d SET attempted = `+attempted+`,
			due_at = CASE WHEN `+delay+` IS NULL THEN due_at ELSE
				coalesce(now() + nullif(greatest(`+delay+`, 0), 0) * interval '1 ms', '-infinity') END,
			destination = coalesce(nullif(`+destination+`, ''), destination)
			WHERE `+isPending+" AND "+isOwned+`),
		unowned AS (UPDATE deliveries d SET attempted = NOT attempted
			WHERE `+isPending+" AND attempted <> "+attempted+" AND NOT "+isOwned+")")
	}()
)

// updateStatesSQL returns a statement that updates the states of the messages with the IDs in $1,
// and runs the WITH queries in changeDeliveries, which find the updated IDs in the table "new". The
// arrays of stateColumns start at the parameter firstStateParam.
//
// The statement changes only the messages that have the expected status in $2, and returns their
// IDs. A change that would clear maybe_sent is based on an outdated state, and is skipped as well.
func updateStatesSQL(firstStateParam int, changeDeliveries string) string {
	var setClauses []string
	conditions := "id = ANY($1::uuid[]) AND status = " + valueForRow(2, "text")
	for i, c := range stateColumns {
		value := valueForRow(firstStateParam+i, c.typ)
		setClauses = append(setClauses, c.name+" = "+value)
		if c.name == "maybe_sent" {
			conditions += " AND maybe_sent <= " + value
		}
	}
	return "/* update_states */ WITH new AS (UPDATE messages SET " + strings.Join(setClauses, ", ") +
		" WHERE " + conditions + " RETURNING id), " + changeDeliveries + " SELECT id FROM new"
}

// valueForRow returns an expression for the current row's element of an array parameter, so that the
// statement needs no join (see "Query plans" in the package comment). The IDs in $1 must be in
// ascending order. The function width_bucket finds the row's position among them with a binary
// search.
func valueForRow(param int, typ string) string {
	return fmt.Sprintf("($%d::%s[])[width_bucket(id, $1::uuid[])]", param, typ)
}

// maxChangesPerStatement limits the arrays of updateStatesSQL. PostgreSQL reaches an element of a
// text array by stepping over all earlier elements, so the cost per row grows with their length.
const maxChangesPerStatement = 256

// stateUpdate is a change together with the row that results from it.
type stateUpdate struct {
	*sink.DeliveryChange
	row messageRow
}

// applyStateChanges writes the given changes. A change is skipped if its message does not have the
// expected status. The skipped changes are returned as conflicts.
func (tx *transaction) applyStateChanges(
	ctx context.Context, changes []sink.DeliveryChange,
) (conflicts []sink.DeliveryChange, err error) {
	return tx.applyStateChangesAfter(ctx, &pgx.Batch{}, changes)
}

// applyStateChangesAfter first runs the statements of batch, in the same round trip.
func (tx *transaction) applyStateChangesAfter(
	ctx context.Context, batch *pgx.Batch, changes []sink.DeliveryChange,
) (conflicts []sink.DeliveryChange, err error) {
	if len(changes) == 0 {
		return nil, nil
	}

	updates := make([]*stateUpdate, len(changes))
	for i := range changes {
		updated := changes[i].Record
		updated.State = changes[i].State
		updates[i] = &stateUpdate{&changes[i], messageRow{Record: &updated}}
	}

	sorted := slices.Clone(updates)
	slices.SortFunc(sorted, func(a, b *stateUpdate) int { return a.row.ID.Compare(b.row.ID) })
	writtenIDs := make(map[message.ID]bool, len(changes))
	for chunk := range slices.Chunk(sorted, maxChangesPerStatement) {
		sql, args := tx.updateStatement(chunk)
		batch.Queue(sql, args...).Query(func(rows pgx.Rows) error { return addIDs(writtenIDs, rows) })
	}
	if err := tx.SendBatch(ctx, batch).Close(); err != nil {
		return nil, err
	}

	for _, u := range updates {
		if !writtenIDs[u.row.ID] {
			conflicts = append(conflicts, *u.DeliveryChange)
			continue
		}
		tx.trackStateChange(u.row.Record, &u.Record.State)
		if u.State.Status.IsPending() && !u.Record.Status.IsPending() {
			requeued := tx.Hooks.PrepareRedelivery(*u.row.Record)
			tx.AddDelivery(&requeued, tx.queue)
		}
	}
	return conflicts, nil
}

// updateStatement returns the statement that writes updates, which must be sorted by ID.
func (tx *transaction) updateStatement(updates []*stateUpdate) (sql string, args []any) {
	sql, args = finishMessagesSQL, []any{
		arrayOf(updates, func(u *stateUpdate) any { return (*zeronull.UUID)(&u.Record.ID) }),
		arrayOf(updates, func(u *stateUpdate) any { return (*statusText)(&u.Record.Status) }),
	}
	if slices.ContainsFunc(updates, func(u *stateUpdate) bool { return u.State.Status.IsPending() }) {
		sql, args = rescheduleMessagesSQL, append(args, tx.owner.processID,
			arrayOf(updates, func(u *stateUpdate) any {
				if u.RetryDelay == keepDueTime {
					return nil
				}
				return u.RetryDelay.Milliseconds()
			}),
			arrayOf(updates, func(u *stateUpdate) any { return u.Record.Destination }),
			arrayOf(updates, func(u *stateUpdate) any { return u.State.HasAttempts() }),
			arrayOf(updates, func(u *stateUpdate) any { return u.State.Status.IsPending() }))
	}
	rows := make([]*messageRow, len(updates))
	for i, u := range updates {
		rows[i] = &u.row
	}
	return sql, append(args, columnArrays(stateColumns, rows)...)
}

// lockMessagesSQL locks the messages $1, and returns those that do not have the status $2. OFFSET 0
// keeps the planner from applying that condition before the lock.
var lockMessagesSQL = "/* lock_messages */ SELECT " + envelopeSelectList + ` FROM (
		SELECT * FROM messages WHERE id = ANY($1) ORDER BY id OFFSET 0 FOR UPDATE) locked
	WHERE status <> $2 ORDER BY id`

// maxLockedPerStatement limits the rows that lockMessages locks beyond those that it can return.
const maxLockedPerStatement = 1000

// lockMessages locks the first of the given messages, returns their envelopes, and returns the IDs
// that remain. It locks but does not return messages with skippedStatus, which may be 0. ids must
// be in ascending order, so that concurrent transactions cannot deadlock.
func (tx *transaction) lockMessages(
	ctx context.Context, ids []message.ID, skippedStatus message.Status,
) (records []message.Record, rest []message.ID, err error) {
	count, skipped := min(len(ids), maxLockedPerStatement), ""
	if skippedStatus != 0 {
		skipped = skippedStatus.String()
	}
	records, next, err := tx.owner.queryEnvelopes(ctx, tx.Conn, lockMessagesSQL,
		withFallbackIDs(ids[:count]), skipped)
	if !next.IsZero() {
		count, _ = slices.BinarySearchFunc(ids, next, message.ID.Compare)
	}
	records = slices.DeleteFunc(records, func(r message.Record) bool {
		_, isWanted := slices.BinarySearchFunc(ids[:count], r.ID, message.ID.Compare)
		return !isWanted
	})
	return records, ids[count:], err
}

// changeMessages passes the result of lockMessages to change. A transaction keeps each changed
// record in memory until its hooks have run, so the remaining messages are left to a follow-up.
func (tx *transaction) changeMessages(
	ctx context.Context, ids []message.ID, skippedStatus message.Status,
	change func(context.Context, *transaction, []message.Record) error,
) error {
	records, rest, err := tx.lockMessages(ctx, ids, skippedStatus)
	if err != nil {
		return err
	}
	if len(rest) > 0 {
		tx.followUps = append(tx.followUps, func(ctx context.Context, next *transaction) error {
			return next.changeMessages(ctx, rest, skippedStatus, change)
		})
	}
	return change(ctx, tx, records)
}

// sortedUniqueIDs sorts ids in place, and removes duplicates.
func sortedUniqueIDs(ids []message.ID) []message.ID {
	slices.SortFunc(ids, message.ID.Compare)
	return slices.Compact(ids)
}
