package postgres

import (
	"context"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

// checkSuppressionsSQL does one index lookup per address, no matter how long the accounts'
// suppression lists are.
const checkSuppressionsSQL = `/* check_suppressions */ SELECT ordinal, suppressed.address, reason FROM
		(SELECT unnest($1::int4[]) AS ordinal, unnest($2::text[]) AS account, unnest($3::text[]) AS address) wanted
	CROSS JOIN LATERAL (SELECT address, reason FROM suppressions
		WHERE account = wanted.account AND address = wanted.address LIMIT 1) suppressed`

// markSuppressedMessages marks each message whose recipient is on the account's suppression list as
// suppressed. It checks n pending messages, which it obtains by calling recordAt(0) through
// recordAt(n-1).
func markSuppressedMessages(ctx context.Context, conn *pgx.Conn, n int, recordAt func(int) *message.Record) error {
	var indexes []int32
	var accounts, addresses []string
	for i := range n {
		r := recordAt(i)
		for _, address := range r.NormalizedRecipients() {
			if r.Status.IsPending() {
				indexes, accounts, addresses = append(indexes, int32(i)), append(accounts, r.Account), append(addresses, address)
			}
		}
	}
	if len(indexes) == 0 {
		return nil
	}
	// Ignore the error from Query, because ForEachRow below returns the same error.
	rows, _ := conn.Query(ctx, checkSuppressionsSQL, indexes, accounts, addresses)
	var index int32
	var entry message.Suppression
	_, err := pgx.ForEachRow(rows, []any{&index, &entry.Address, &entry.Reason}, func() error {
		recordAt(int(index)).ApplySuppression(entry)
		return nil
	})
	return err
}

// updateSuppressionsSQL updates the suppression lists and their entry counts. Every transaction
// updates the rows in the same order. If an input entry has an empty reason, its address is removed
// from the account's list. The condition xmax = 0 is true when the upsert inserted a new row
// instead of updating an existing one.
//
// The rows to remove are found by primary key and deleted by ctid, because DELETE … USING would be
// a join. If another transaction has just renewed such a row, the row may stay, as if the removal
// had come first.
const updateSuppressionsSQL = `/* suppress */ WITH new AS (SELECT DISTINCT ON (account, address) * FROM (
			SELECT unnest($1::text[]) AS account, unnest($2::text[]) AS address, unnest($3::text[]) AS reason,
				unnest($4::timestamptz[]) AS created_at) list ORDER BY account, address, reason = 'unsubscribe'),
		removed AS (DELETE FROM suppressions WHERE ctid = ANY(ARRAY(SELECT (SELECT ctid FROM suppressions s
			WHERE s.account = new.account AND s.address = new.address) FROM new WHERE reason = '')) RETURNING account),
		upserted AS (INSERT INTO suppressions (account, address, reason, created_at)
			SELECT * FROM new WHERE reason <> '' ON CONFLICT (account, address)
			DO UPDATE SET reason = excluded.reason, created_at = excluded.created_at WHERE excluded.reason <> 'unsubscribe'
			RETURNING account, xmax = 0 AS added)
	INSERT INTO suppression_counts (account, entries)
		SELECT account, sum(n) FROM (SELECT account, 1 AS n FROM upserted WHERE added
			UNION ALL SELECT account, -1 FROM removed) changes GROUP BY account HAVING sum(n) <> 0 ORDER BY account
		ON CONFLICT (account) DO UPDATE SET entries = suppression_counts.entries + excluded.entries`

// pendingByRecipientSQL finds the pending messages for pairs of account and recipient. OFFSET 0
// keeps the planner from choosing an index other than the recipient index.
const pendingByRecipientSQL = `/* find_pending_by_recipient */ SELECT id
	FROM unnest($1::text[], $2::text[]) AS wanted (account, address)
	CROSS JOIN LATERAL (SELECT id, status FROM messages m WHERE recipient IS NOT NULL
		AND lower(left(recipient, 200)) = wanted.address AND m.account = wanted.account OFFSET 0) found
	WHERE status IN ('accepted', 'scheduled', 'queued', 'sending')`

// suppressionKeys returns the value of the column suppression_keys: the normalized recipients that
// pendingByRecipientSQL cannot find. That query finds only the first recipient, and only if the
// address fits into the index and lowercasing ASCII letters normalizes it. SQL cannot convert a
// domain to its ASCII form, and how lower() treats other letters depends on the database's locale.
func suppressionKeys(m *message.Message) string {
	const indexedLen = 200 // see the index messages_recipient
	keys := m.NormalizedRecipients()
	if len(keys) > 0 && len(m.To) <= indexedLen && keys[0] == strings.ToLower(m.To) &&
		!strings.ContainsFunc(m.To, func(r rune) bool { return r > unicode.MaxASCII }) {
		keys = keys[1:]
	}
	return strings.Join(keys, " ")
}

// pendingBySuppressionKeySQL is like pendingByRecipientSQL for the column suppression_keys. Its
// expressions must match those of the index messages_suppression_keys.
const pendingBySuppressionKeySQL = `/* find_pending_by_suppression_key */ SELECT id
	FROM unnest($1::text[], $2::text[]) AS wanted (owner, address)
	CROSS JOIN LATERAL (SELECT id FROM messages
		WHERE CASE WHEN status IN ('accepted', 'scheduled', 'queued', 'sending')
			THEN suppression_keys END IS NOT NULL
		AND string_to_array(account || ':' || replace(
			suppression_keys, ' ', ' ' || account || ':'), ' ')
			@> ARRAY[wanted.owner || ':' || wanted.address] OFFSET 0) found`

// findPendingByRecipient returns the pending messages of accounts[i] that have addresses[i] among
// their recipients, for every i. The result may contain duplicates.
func (tx *transaction) findPendingByRecipient(
	ctx context.Context, accounts, addresses []string,
) (ids []message.ID, _ error) {
	appendIDs := func(rows pgx.Rows) (err error) {
		ids, err = pgx.AppendRows(ids, rows, pgx.RowTo[message.ID])
		return err
	}
	var batch pgx.Batch
	batch.Queue(pendingByRecipientSQL, accounts, addresses).Query(appendIDs)
	// A GIN index supports only bitmap scans, which beginSQL has disabled.
	batch.Queue("SET LOCAL enable_bitmapscan = on")
	batch.Queue(pendingBySuppressionKeySQL, accounts, addresses).Query(appendIDs)
	batch.Queue("SET LOCAL enable_bitmapscan = off")
	err := tx.SendBatch(ctx, &batch).Close()
	return ids, err
}

// applySuppressions writes the transaction's changes to the suppression lists. Pending messages to
// a newly suppressed recipient are marked as suppressed.
//
// A message that is being sent at this moment may still be delivered. A message that is being
// inserted concurrently may also be delivered, because an insert checks the suppression lists only
// once, just before it writes.
func (tx *transaction) applySuppressions(ctx context.Context) error {
	var accounts, addresses, reasons, addedAccounts, addedAddresses []string
	var times []time.Time
	for _, entry := range tx.Suppressions {
		accounts, addresses = append(accounts, entry.Account), append(addresses, entry.Address)
		reasons, times = append(reasons, entry.Reason), append(times, entry.CreatedAt)
		if entry.Reason != "" { // a removal suppresses nothing
			addedAccounts, addedAddresses = append(addedAccounts, entry.Account), append(addedAddresses, entry.Address)
		}
	}
	tx.Suppressions = nil
	if len(accounts) == 0 {
		return nil
	}
	tag, err := tx.Exec(ctx, updateSuppressionsSQL, accounts, addresses, reasons, times)
	if err != nil {
		return err
	}
	tx.suppressionCountChanged = tag.RowsAffected() > 0
	if len(addedAccounts) == 0 {
		return nil
	}
	ids, err := tx.findPendingByRecipient(ctx, addedAccounts, addedAddresses)
	if err != nil || len(ids) == 0 {
		return err
	}
	pendingRecords, err := tx.lockMessages(ctx, ids)
	if err != nil {
		return err
	}
	return tx.suppressListedRecipients(ctx, pendingRecords)
}

// suppressListedRecipients applies the suppression lists to the given messages. The transaction
// must have locked or inserted their rows. That includes the scheduled messages, which are skipped:
// the lock makes queueScheduledMessages wait for this transaction's entries.
func (tx *transaction) suppressListedRecipients(ctx context.Context, pendingRecords []message.Record) error {
	pendingRecords = slices.DeleteFunc(slices.Clone(pendingRecords),
		func(r message.Record) bool { return tx.DefersSuppressionCheck(&r) })
	checkedRecords := slices.Clone(pendingRecords)
	err := markSuppressedMessages(ctx, tx.Conn, len(checkedRecords), func(i int) *message.Record { return &checkedRecords[i] })
	var suppressionChanges []sink.DeliveryChange
	for i, r := range checkedRecords {
		if !r.Equivalent(&pendingRecords[i].State) {
			suppressionChanges = append(suppressionChanges,
				newDeliveryChange(pendingRecords[i], r.State, keepDueTime))
		}
	}
	if err == nil {
		_, err = tx.applyStateChanges(ctx, suppressionChanges)
	}
	return err
}

// UpdateSuppressions implements sink.Store. Transactions that add entries to the same list are
// serialized, because each of them updates the list's row in suppression_counts.
func (s *Store) UpdateSuppressions(ctx context.Context, suppressions []message.Suppression, maxEntries int) error {
	return s.updateMessages(ctx, "suppress", func(ctx context.Context, tx *transaction) error {
		tx.Suppressions = suppressions
		err := tx.applySuppressions(ctx)
		if err != nil || maxEntries == 0 || !tx.suppressionCountChanged {
			return err
		}
		n := 0
		const sql = "/* count_suppressions */ SELECT entries FROM suppression_counts WHERE account = $1"
		err = tx.QueryRow(ctx, sql, suppressions[0].Account).Scan(&n)
		if err == nil && n > maxEntries {
			err = &nonOutageError{message.ErrSuppressionListFull}
		}
		return err
	})
}

// ListSuppressions implements sink.Store.
func (s *Store) ListSuppressions(
	ctx context.Context, account, from string, limit int,
) ([]message.Suppression, error) {
	return queryInTx(ctx, s.database, "suppressions", pgx.RowToStructByPos[message.Suppression],
		`/* suppressions */ SELECT account, address, reason, date_trunc('second', created_at) FROM suppressions
		WHERE account = $1 AND address >= $2 ORDER BY address LIMIT $3`, account, from, limit)
}
