package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

// messageToInsert tracks one message of a batch through Insert.
type messageToInsert struct {
	// Initially the row to insert; later replaced by the row as stored in the database.
	messageRow
	initialState message.State // the state before the idempotency and suppression checks
	outcome      sink.InsertOutcome
}

// Insert implements sink.Store. If the database rejects a message's row, the message is stored with
// the status failed and without its content. The rest of the batch is stored normally. The package
// comment has the details.
func (s *Store) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	if len(batch) == 0 {
		return nil, nil
	}
	if err := sink.CheckInsertable(batch); err != nil {
		return nil, err
	}

	ctx = sink.WithReservedConnections(ctx)
	now := time.Now().UTC().Truncate(time.Millisecond)
	entries, byID := make([]*messageToInsert, 0, len(batch)), make(map[message.ID]*messageToInsert, len(batch))
	for i := range batch {
		r := new(batch[i])     // a copy, because the insert changes the record's state
		if byID[r.ID] == nil { // if an ID occurs twice in the batch, the first record wins
			byID[r.ID] = &messageToInsert{messageRow: newMessageRow(r), initialState: sink.InitialStoredState(r, now)}
			entries = append(entries, byID[r.ID])
		}
	}

	entries, err := s.filterOutPurgedMessages(ctx, entries)
	if err != nil {
		return nil, err
	}

	partlyStored := false
	insertSubset := func(subset []*messageToInsert) error {
		err := s.insertEntries(ctx, subset)
		partlyStored = partlyStored || err == nil
		return err
	}
	err = bisectOnRejection(entries, insertSubset, func(e *messageToInsert, reason error) error {
		e.convertToFailedPlaceholder(reason)
		err := insertSubset([]*messageToInsert{e})
		if rejection, rejected := errors.AsType[*rowRejectedError](err); rejected {
			return s.rejectEntry(ctx, e, describeError(rejection.err))
		}
		// Log only if this call quarantined the message, and not if the message turned out to be
		// stored already.
		if err == nil && e.outcome == sink.InsertQuarantined {
			s.logger.Error("message quarantined: the database rejects its content",
				"id", e.ID, "reason", describeError(reason))
		}
		return err
	})

	if err == nil {
		err = s.loadExistingStates(ctx, entries)
	}
	if err != nil && partlyStored {
		return nil, fmt.Errorf("%w: %w", sink.ErrPartlyStored, err)
	}
	if err != nil {
		return nil, err
	}

	results := make([]sink.InsertResult, len(batch))
	for i := range batch {
		e := byID[batch[i].ID]
		results[i] = sink.InsertResult{Outcome: e.outcome, State: e.State}
		// If the same ID occurs again in the batch, report that occurrence as already existing.
		e.outcome = sink.InsertAlreadyStored
	}
	return results, nil
}

// findPurgedMessagesSQL returns those of the given messages that were stored earlier and then
// deleted from or with an expired partition. It recognizes them by node and sequence number.
const findPurgedMessagesSQL = `/* find_dropped */ SELECT id FROM
	(SELECT unnest($1::uuid[]) AS id, unnest($2::int4[]) AS node, unnest($3::int8[]) AS seq) wanted
	WHERE seq <= (SELECT last_seq FROM dropped_seq_ranges d WHERE d.node = wanted.node AND id_upper_bound > id AND first_seq <= seq
		ORDER BY id_upper_bound, first_seq DESC LIMIT 1)`

// filterOutPurgedMessages filters out messages that were stored earlier and then deleted at the
// end of their retention period. Such messages reappear if an old WAL, WAL replica or WAL backup is
// drained after the retention period.
func (s *Store) filterOutPurgedMessages(ctx context.Context, entries []*messageToInsert) ([]*messageToInsert, error) {
	var possiblyDeletedRows []*messageRow
	for _, e := range entries {
		// Skip the check for this node's own recent messages. The minimum retention period is one
		// hour, so retention cannot have deleted a message whose timestamp is within an hour of
		// now.
		if e.ID.Node() != s.cfg.Node || time.Since(e.ID.Time()).Abs() > time.Hour {
			possiblyDeletedRows = append(possiblyDeletedRows, &e.messageRow)
		}
	}
	if len(possiblyDeletedRows) == 0 {
		return entries, nil
	}
	droppedIDs, err := queryInTx(ctx, s.database, "find_dropped", pgx.RowTo[message.ID],
		findPurgedMessagesSQL,
		columnArrays(columnsByName("id", "node", "seq"), possiblyDeletedRows)...)
	return slices.DeleteFunc(entries, func(e *messageToInsert) bool {
		// A message that retention has deleted is reported as already stored. The next line marks
		// every entry that way. For the entries that remain, insertEntries later overwrites both
		// fields.
		e.State, e.outcome = e.initialState, sink.InsertAlreadyStored
		return slices.Contains(droppedIDs, e.ID)
	}), err
}

// trialInsertSQL tests whether the messages table accepts inserts at all. It inserts a copy of an
// existing message under the new ID $2. The message to copy is one of the newest messages with an
// ID below $1, preferably from an account other than $3.
//
// The query returns the number of messages picked and the number of copies inserted. Each number is
// 0 or 1.
var trialInsertSQL = func() string {
	otherColumns := strings.TrimPrefix(recordColumns, "id, ")
	return "/* probe_insert */ WITH old AS (SELECT " + otherColumns +
		" FROM (SELECT * FROM messages WHERE id < $1 ORDER BY id DESC " +
		"LIMIT 1000) recent ORDER BY account IN ($3, ''), id DESC LIMIT 1), " +
		"new AS (INSERT INTO messages (id, " + otherColumns + ") SELECT $2::uuid, " + otherColumns +
		" FROM old RETURNING 1) " +
		"SELECT (SELECT count(*) FROM old), (SELECT count(*) FROM new)"
}()

// rejectEntry handles a message that the database rejects even without its content. There are two
// possible causes:
//   - The message is at fault. rejectEntry marks e as sink.InsertRejected, so that e does not block
//     other messages.
//   - The table rejects every message. rejectEntry returns an error, and the batch is retried until
//     an operator fixes the table.
//
// To tell the two causes apart, rejectEntry inserts copies of stored messages and rolls the inserts
// back. It starts with a recent message and goes exponentially further back in time. If every copy
// is rejected too, the table is at fault rather than the message.
func (s *Store) rejectEntry(ctx context.Context, e *messageToInsert, reason string) error {
	// Each iteration inserts a copy of one stored message. The minimum age of that message starts
	// at 1 ms and quadruples with each iteration, up to about 8 years.
	for n, sampledRows := 0, 1; n < 20 && sampledRows > 0; n++ {
		now, insertedRows := time.Now(), 0
		err := s.runTx(ctx, "probe_insert", func(ctx context.Context, conn *pgx.Conn) error {
			sampleBeforeID := message.MinIDAt(now.Add(-time.Millisecond << (2 * n)))
			id := message.RandomID(now, e.ID.Node(), message.Normal)
			err := conn.QueryRow(ctx, trialInsertSQL, sampleBeforeID, id, sanitizeText(e.Account)).
				Scan(&sampledRows, &insertedRows)
			// PostgreSQL normally checks deferred constraints at commit, but this trial insert is
			// always rolled back. Force the check now, so that a deferred constraint can still
			// reject the row.
			_, rollbackErr := conn.Exec(ctx, "SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK")
			return cmp.Or(err, rollbackErr)
		})
		if _, rejected := errors.AsType[*rowRejectedError](err); err != nil && !rejected {
			return err
		}
		// In two cases, blame e's message and reject it:
		//   - The table accepted the copy, so the table does not reject all rows.
		//   - The table has no message to copy, so there is no evidence that it rejects all rows.
		if err == nil && (insertedRows > 0 || (sampledRows == 0 && n == 0)) {
			e.outcome = sink.InsertRejected
			s.logger.Error("the database rejects a message even without its content",
				"id", e.ID, "reason", reason)
			return nil
		}
	}
	return errors.New("the messages table accepts no rows: " + reason)
}

// convertToFailedPlaceholder turns a message that the database rejected into a failed message with
// empty content columns. The original message is kept in encodedRejectedMessage as raw bytes. The
// database is unlikely to reject the message in that form, because constraints rarely inspect raw
// bytes. The row keeps ContentExpiresAt, so that retention deletes those bytes on time.
//
// An erasure must still find the row. The recipient is therefore added to the column cc_bcc, which
// only erasures and exports search, and a callback keeps the ID of its message in client_ref. The
// column recipient stays empty, because its value may be what the database rejected.
func (e *messageToInsert) convertToFailedPlaceholder(reason error) {
	failure := &message.Failure{Code: "store_refused", Category: "store", ChannelCode: sqlState(reason),
		Message: "a database constraint or trigger rejected this message"}
	switch {
	case strings.HasPrefix(failure.ChannelCode, "22"):
		failure.Message = "a field of this message has a value that the database cannot store"
	case strings.HasPrefix(failure.ChannelCode, "54"):
		failure.Message = "a field of this message is too long for the database"
	}
	// The pair fails as one, because the database may have rejected the row of the fallback.
	e.Fallback, e.HasFallback, e.fallbackID = nil, false, message.ID{}
	e.encodedRejectedMessage = e.Message.AppendEncoded(nil)
	e.ccBccAddresses = strings.TrimSpace(strings.ToLower(e.To) + " " + e.ccBccAddresses)
	e.suppressionKeys = ""
	if !e.IsCallback {
		e.ClientRef = ""
	}
	e.Message = message.Message{Account: e.Account, Channel: e.Channel, Priority: e.Priority, Test: e.Test,
		IsCallback: e.IsCallback, ClientRef: e.ClientRef, ContentExpiresAt: e.ContentExpiresAt}
	e.initialState = message.State{
		Status: message.Failed, Error: failure, StoredAt: e.initialState.StoredAt, FailedAt: e.initialState.StoredAt,
	}
}

// insertEntries inserts entries in one transaction. It tries COPY first, because COPY costs about
// half as much as INSERT. If COPY fails, typically because a row already exists, insertEntries
// falls back to INSERT.
func (s *Store) insertEntries(ctx context.Context, entries []*messageToInsert) (err error) {
	if len(entries) == 0 { // retention has deleted the whole batch
		return nil
	}
	write := copyRows
	for range 3 {
		err = s.updateMessages(ctx, "insert", func(ctx context.Context, tx *transaction) error {
			for _, e := range entries {
				// Assume that the row already exists, unless the insert shows that the row is new.
				e.State, e.outcome = e.initialState, sink.InsertAlreadyStored
				e.TrackRecipients()
			}
			if err := s.claimIdempotencyKeys(ctx, tx.Conn, entries); err != nil {
				return err
			}
			due := slices.DeleteFunc(slices.Clone(entries),
				func(e *messageToInsert) bool { return e.Status == message.Scheduled })
			recordAt := func(i int) *message.Record { return due[i].Record }
			if err := markSuppressedMessages(ctx, tx.Conn, len(due), recordAt); err != nil {
				return err
			}
			return write(ctx, tx, entries)
		})
		var rejection *rowRejectedError
		if !errors.As(err, &rejection) {
			return err
		}
		if classify(rejection.err) == errorClassNoPartition {
			s.ensurePartitions(ctx, entries)
		} else {
			write = insertRows
		}
	}
	return err
}

// ensurePartitions creates any missing partitions for entries. A partition can be missing because
// the messages are old or because an operator dropped it.
func (s *Store) ensurePartitions(ctx context.Context, entries []*messageToInsert) {
	days := make(map[unixDay]bool)
	for _, e := range entries {
		days[dayOf(e.ID)] = true
	}
	for d := range days {
		err := s.runTxWithTimeout(ctx, "create_partition", pgx.ReadCommitted, createTablesTimeout,
			func(ctx context.Context, conn *pgx.Conn) error { return s.ensurePartition(ctx, conn, d) })
		if err != nil {
			s.logger.Warn("cannot create partition",
				"day", d.start().Format(time.DateOnly), "error", err)
		}
	}
}

// addInsertSideEffects adds the side effects of the newly inserted entries to the transaction.
func (tx *transaction) addInsertSideEffects(entries []*messageToInsert) error {
	accepted := &message.State{Status: message.Accepted}
	for _, e := range entries {
		if e.outcome == sink.InsertAlreadyStored {
			tx.HasAlreadyInsertedRecords = true
			continue
		}
		row := e.messageRow
		if row.encodedRejectedMessage != nil {
			// The side effects need the original message, but the row must remain a placeholder.
			row.Record = new(*e.Record)
			if err := row.decodeRejectedPayload(); err != nil {
				return err
			}
		}
		if e.Destination != "" && e.Status.IsPending() {
			tx.AddDelivery(row.Record, tx.queue)
		}
		tx.trackStateChange(row.Record, accepted)
	}
	return nil
}

// markInserted sets the outcome of an entry whose row has just been inserted.
func (e *messageToInsert) markInserted() {
	switch {
	case e.encodedRejectedMessage != nil:
		e.outcome = sink.InsertQuarantined
	case e.Status == message.Duplicate:
		e.outcome = sink.InsertDuplicateKey
	default:
		e.outcome = sink.InsertStored
	}
}

// sortedRows returns the rows of entries in the order of their IDs. Concurrent batches with messages
// in common then lock their rows in the same order, and cannot deadlock.
func sortedRows(entries []*messageToInsert) []*messageRow {
	rows := make([]*messageRow, len(entries))
	for i, e := range entries {
		rows[i] = &e.messageRow
	}
	slices.SortFunc(rows, func(a, b *messageRow) int { return a.ID.Compare(b.ID) })
	return rows
}

// copyRows inserts entries with COPY, and adds their side effects to the transaction. It fails if
// any of the rows already exists. The side effects are therefore known in advance, and the same COPY
// also writes the callbacks and event deliveries that the entries cause.
func copyRows(ctx context.Context, tx *transaction, entries []*messageToInsert) error {
	for _, e := range entries {
		e.markInserted()
	}
	if err := tx.addInsertSideEffects(entries); err != nil {
		return err
	}
	rows := append(sortedRows(entries), tx.callbackAndDeliveryRows...)
	tx.callbackAndDeliveryRows = nil

	var columns []column
	var names []string
	for _, c := range messageColumns {
		if !c.isNullInAll(rows) {
			columns = append(columns, c)
			names = append(names, c.name)
		}
	}
	values := make([]any, len(columns)) // reused for every row
	source := pgx.CopyFromSlice(len(rows), func(i int) ([]any, error) {
		for c := range columns {
			values[c] = columns[c].valueIn(rows[i])
		}
		return values, nil
	})
	n, err := tx.CopyFrom(ctx, pgx.Identifier{"messages"}, names, source)
	if err == nil && n != int64(len(rows)) {
		// A trigger has discarded some rows. This error makes insertEntries retry with INSERT,
		// which reports which rows were kept.
		return &rowRejectedError{errors.New("the table kept only some of the copied rows")}
	}
	return err
}

// insertRows inserts entries with INSERT, and adds their side effects to the transaction. It skips
// the rows that already exist.
func insertRows(ctx context.Context, tx *transaction, entries []*messageToInsert) error {
	inserted := make(map[message.ID]bool, len(entries))
	err := tx.collectIDs(ctx, inserted, insertSQL, columnArrays(messageColumns, sortedRows(entries)))
	if err != nil {
		return err
	}
	for _, e := range entries {
		if inserted[e.ID] {
			e.markInserted()
		}
	}
	return tx.addInsertSideEffects(entries)
}

// loadExistingStates reads the stored states of the entries that were already in the table.
//
// The caller will report those messages as stored, but the transaction that first inserted them may
// not have reached the synchronous standbys yet. To wait for the standbys, the query locks the
// rows. PostgreSQL treats a row lock as a write, so the commit after the query blocks until the
// standbys have caught up.
func (s *Store) loadExistingStates(ctx context.Context, entries []*messageToInsert) error {
	existingByID := make(map[message.ID]*messageToInsert)
	for _, e := range entries {
		if e.outcome == sink.InsertAlreadyStored {
			existingByID[e.ID] = e
		}
	}
	if len(existingByID) == 0 {
		return nil
	}
	existingRecords, err := queryInTx(ctx, s.database, "read_existing",
		newRecordScanner(messageColumns),
		"/* read_existing */ SELECT "+columnsWithoutContent+
			" FROM messages WHERE id = ANY($1) FOR KEY SHARE",
		slices.Collect(maps.Keys(existingByID)))
	for _, r := range existingRecords {
		existingByID[r.ID].State = r.State
		delete(existingByID, r.ID)
	}
	for _, e := range existingByID {
		if err == nil {
			err = s.rejectEntry(ctx, e, "the row was discarded without an error: check the table "+
				"for triggers and rules")
		}
	}
	return err
}
