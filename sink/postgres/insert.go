package postgres

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

type insertEntry struct {
	messageRow                 // as it will be stored, or is
	initialState message.State // its state before the claims and the suppression lists were asked
	outcome      sink.InsertOutcome
}

func (s *Store) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	if len(batch) == 0 {
		return nil, nil
	}
	now := time.Now().UTC().Truncate(time.Millisecond)
	entries, byID := make([]*insertEntry, 0, len(batch)), make(map[message.ID]*insertEntry, len(batch))
	for i := range batch {
		r := &batch[i]
		if byID[r.ID] == nil { // if a record is in the batch twice, the first one counts
			byID[r.ID] = &insertEntry{messageRow: newMessageRow(*r), initialState: sink.InitialState(r, now)}
			entries = append(entries, byID[r.ID])
		}
	}
	entries, err := s.withoutDropped(ctx, entries)
	if err != nil {
		return nil, err
	}
	err = bisectOnRejection(entries, func(subset []*insertEntry) error { return s.insertEntries(ctx, subset) }, func(e *insertEntry, reason error) error {
		e.failWithoutContent(reason)
		err := s.insertEntries(ctx, []*insertEntry{e})
		if rejection, rejected := errors.AsType[*rowRejectedError](err); rejected {
			return s.rejectEntry(ctx, e, describeError(rejection.err))
		}
		if err == nil && e.outcome == sink.InsertQuarantined { // otherwise the database had the message already
			s.logger.Error("message set aside: the database refuses it", "id", e.ID, "reason", describeError(reason))
		}
		return err
	})
	if err == nil {
		err = s.loadExistingStates(ctx, entries)
	}
	if err != nil {
		return nil, err
	}
	results := make([]sink.InsertResult, len(batch))
	for i := range batch {
		e := byID[batch[i].ID]
		results[i] = sink.InsertResult{Outcome: e.outcome, State: e.State}
		e.outcome = sink.InsertExisting // if it is in the batch once more
	}
	return results, nil
}

// findDroppedSQL finds the messages whose numbers are among those of dropped partitions.
const findDroppedSQL = `/* find_dropped */ SELECT id FROM
	(SELECT unnest($1::uuid[]) AS id, unnest($2::int4[]) AS node, unnest($3::int8[]) AS seq) wanted
	WHERE seq <= (SELECT last_seq FROM dropped_seq_ranges d WHERE d.node = wanted.node AND id_upper_bound > id AND first_seq <= seq
		ORDER BY id_upper_bound, first_seq DESC LIMIT 1)`

// withoutDropped returns the entries without those that the store had until retention deleted them.
// These come again with a log that was away for as long, or with a copy or a backup of one.
func (s *Store) withoutDropped(ctx context.Context, entries []*insertEntry) ([]*insertEntry, error) {
	var old []messageRow
	for _, e := range entries {
		if e.ID.Node() != s.cfg.Node || time.Since(e.ID.Time()).Abs() > time.Hour { // no retention is shorter
			old = append(old, e.messageRow)
		}
	}
	if len(old) == 0 {
		return entries, nil
	}
	dropped, err := queryInTx(ctx, s.database, "find_dropped", pgx.RowTo[message.ID], findDroppedSQL, columnArrays(columnsByName("id", "node", "seq"), old)...)
	return slices.DeleteFunc(entries, func(e *insertEntry) bool {
		e.State, e.outcome = e.initialState, sink.InsertExisting // this is the result of those that are left out
		return slices.Contains(dropped, e.ID)
	}), err
}

// probeInsertSQL inserts a copy of a message that the table has already: one of the last before an ID,
// of another account than a given one if possible. It returns how many such messages there were,
// and how many copies the table took.
var probeInsertSQL = func() string {
	otherColumns := strings.TrimPrefix(recordColumns, "id, ")
	return "/* probe_insert */ WITH old AS (SELECT " + otherColumns + " FROM (SELECT * FROM messages WHERE id < $1 ORDER BY id DESC " +
		"LIMIT 1000) recent ORDER BY account IN ($3, ''), id DESC LIMIT 1), " +
		"new AS (INSERT INTO messages (id, " + otherColumns + ") SELECT $2::uuid, " + otherColumns + " FROM old RETURNING 1) " +
		"SELECT (SELECT count(*) FROM old), (SELECT count(*) FROM new)"
}()

// rejectEntry notes that the database does not take a message even without its texts. Others must not
// wait for it. But if the table takes no message at all any more, the batch fails, and is repeated
// until an operator has mended that. To tell the two apart, the table is offered copies of messages
// that it has: of one of the last, and of others from ever longer ago. A rule that is against all
// of these is not about this message.
func (s *Store) rejectEntry(ctx context.Context, e *insertEntry, reason string) error {
	for n, sampled := 0, 1; n < 20 && sampled > 0; n++ { // up to 8 years ago
		now, inserted := time.Now(), 0
		err := s.runTx(ctx, "probe_insert", func(ctx context.Context, conn *pgx.Conn) error {
			before, id := message.MinIDAt(now.Add(-time.Millisecond<<(2*n))), message.RandomID(now, e.ID.Node(), message.Normal)
			err := conn.QueryRow(ctx, probeInsertSQL, before, id, sanitizeText(e.Account)).Scan(&sampled, &inserted)
			_, rollbackErr := conn.Exec(ctx, "SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK") // some rules apply only at a commit
			return cmp.Or(err, rollbackErr)
		})
		if _, rejected := errors.AsType[*rowRejectedError](err); err != nil && !rejected {
			return err
		}
		if err == nil && (inserted > 0 || sampled == 0 && n == 0) { // an empty table says nothing against others
			e.outcome = sink.InsertRejected
			s.logger.Error("the database refuses a message even without its texts", "id", e.ID, "reason", reason)
			return nil
		}
	}
	return errors.New("the table messages takes no row: " + reason)
}

// failWithoutContent turns a message that the database has refused into a failed one without texts. These are
// kept as bytes, which no rule is likely to look into.
func (e *insertEntry) failWithoutContent(reason error) {
	failure := &message.Failure{Code: "store_refused", Category: "store", ChannelCode: sqlState(reason),
		Message: "the database has a rule against this message"}
	switch {
	case strings.HasPrefix(failure.ChannelCode, "22"):
		failure.Message = "the database cannot hold a text of this message"
	case strings.HasPrefix(failure.ChannelCode, "54"):
		failure.Message = "a text of this message is too long for the database"
	}
	e.rejectedPayload = e.Message.AppendEncoded(nil)
	e.Message = message.Message{Account: e.Account, Channel: e.Channel, Priority: e.Priority, Test: e.Test, IsCallback: e.IsCallback}
	e.initialState = message.State{Status: message.Failed, Error: failure, StoredAt: e.initialState.StoredAt, FailedAt: e.initialState.StoredAt}
}

// insertEntries inserts entries in one transaction: by COPY, which costs about half as much as an INSERT,
// or by INSERT if that fails because a row is there already.
func (s *Store) insertEntries(ctx context.Context, entries []*insertEntry) (err error) {
	write := copyRows
	for range 3 {
		err = s.updateMessages(ctx, "insert", func(ctx context.Context, tx *transaction) error {
			for _, e := range entries {
				e.State, e.outcome = e.initialState, sink.InsertExisting // until the database says that it is new
			}
			if err := s.claimIdempotencyKeys(ctx, tx.Conn, entries); err != nil {
				return err
			}
			if err := checkSuppressions(ctx, tx.Conn, len(entries), func(i int) *message.Record { return &entries[i].Record }); err != nil {
				return err
			}
			// In the order of their ids: so two batches that overlap lock their rows in the same
			// order.
			byID := func(a, b *insertEntry) int { return a.ID.Compare(b.ID) }
			if err := write(ctx, tx, slices.SortedFunc(slices.Values(entries), byID)); err != nil {
				return err
			}
			return tx.trackInserted(entries)
		})
		var rejection *rowRejectedError
		if !errors.As(err, &rejection) {
			return err
		}
		if classify(rejection.err) == classNoPartition {
			s.ensurePartitions(ctx, entries)
		} else {
			write = insertRows
		}
	}
	return err
}

// ensurePartitions makes those that entries need and that are not there: the messages are old, or
// somebody has dropped one.
func (s *Store) ensurePartitions(ctx context.Context, entries []*insertEntry) {
	days := make(map[day]bool)
	for _, e := range entries {
		days[dayOf(e.ID)] = true
	}
	for d := range days {
		if err := s.runTx(ctx, "create_partition", func(ctx context.Context, conn *pgx.Conn) error {
			return s.ensurePartition(ctx, conn, d)
		}); err != nil {
			s.logger.Warn("a day has no partition", "day", d.start().Format(time.DateOnly), "error", err)
		}
	}
}

// trackInserted notes what follows from the entries that are new.
func (tx *transaction) trackInserted(entries []*insertEntry) error {
	for _, e := range entries {
		if e.outcome == sink.InsertExisting {
			tx.HasReplayedInserts = true
			continue
		}
		row := e.messageRow
		if err := row.restoreRejectedContent(); err != nil {
			return err
		}
		if e.Destination != "" && e.Status.IsPending() {
			tx.AddDelivery(&row.Record, tx.queue)
		}
		tx.trackChange(&row.Record, &message.State{Status: message.Accepted})
	}
	return nil
}

// markInserted notes that an entry has just been stored.
func (e *insertEntry) markInserted() {
	switch {
	case e.rejectedPayload != nil:
		e.outcome = sink.InsertQuarantined
	case e.Status == message.Duplicate:
		e.outcome = sink.InsertDuplicate
	default:
		e.outcome = sink.InsertNew
	}
}

func copyRows(ctx context.Context, tx *transaction, entries []*insertEntry) error {
	// Most columns are empty in most messages, and each costs both sides time even then.
	var columns []column
	var names []string
	for _, c := range messageColumns {
		if slices.ContainsFunc(entries, func(e *insertEntry) bool { return !c.isNull(&e.messageRow) }) {
			columns = append(columns, c)
			names = append(names, c.name)
		}
	}
	values := make([]any, len(columns)) // of one row after the other
	rows := pgx.CopyFromSlice(len(entries), func(i int) ([]any, error) {
		for c := range columns {
			values[c] = columns[c].field(&entries[i].messageRow)
		}
		return values, nil
	})
	n, err := tx.CopyFrom(ctx, pgx.Identifier{"messages"}, names, rows)
	if err == nil && n != int64(len(entries)) {
		err = &rowRejectedError{errors.New("the table kept only some rows")} // INSERT will tell which
	}
	if err != nil {
		return err
	}
	for _, e := range entries {
		e.markInserted()
	}
	return nil
}

func insertRows(ctx context.Context, tx *transaction, entries []*insertEntry) error {
	rows := make([]messageRow, len(entries))
	for i, e := range entries {
		rows[i] = e.messageRow
	}
	written, err := queryRows(ctx, tx.owner.logger, tx.Conn, pgx.RowTo[message.ID], insertSQL, columnArrays(messageColumns, rows)...)
	for _, id := range written {
		i, _ := slices.BinarySearchFunc(entries, id, func(e *insertEntry, id message.ID) int { return e.ID.Compare(id) })
		entries[i].markInserted()
	}
	return err
}

// loadExistingStates reads the states of entries that the table had already. It locks their rows: only a
// transaction that writes waits for the standbys, and the one that inserted them may not have.
func (s *Store) loadExistingStates(ctx context.Context, entries []*insertEntry) error {
	existing := make(map[message.ID]*insertEntry)
	for _, e := range entries {
		if e.outcome == sink.InsertExisting {
			existing[e.ID] = e
		}
	}
	if len(existing) == 0 {
		return nil
	}
	found, err := queryInTx(ctx, s.database, "read_existing", scanRecord,
		"/* read_existing */ SELECT "+columnsWithoutContent+" FROM messages WHERE id = ANY($1) FOR KEY SHARE", slices.Collect(maps.Keys(existing)))
	for _, r := range found {
		existing[r.ID].State = r.State
		delete(existing, r.ID)
	}
	for _, e := range existing {
		if err == nil {
			err = s.rejectEntry(ctx, e, "it keeps no row and gives no error: is there a trigger or a rule on it?")
		}
	}
	return err
}
