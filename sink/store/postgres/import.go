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
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	importPollInterval = 250 * time.Millisecond
	importRetryDelay   = time.Second
	importLogInterval  = 10 * time.Second
)

// RunImport copies Config.Import, if it is set. It runs alongside Run, and returns when ctx is done,
// or if the source cannot be opened.
func (s *Store) RunImport(ctx context.Context) error {
	if s.HasImportSource() {
		s.logger.Info("Moving the embedded store to the database. New messages wait in the WAL " +
			"until the live data is copied.")
		if err := s.cfg.Import.Open(ctx); err != nil && ctx.Err() == nil {
			return err
		}
	}

	im := importer{Store: s}
	for delay := time.Duration(0); s.HasImportSource() && retry.Sleep(ctx, delay) == nil && ctx.Err() == nil; {
		delay = importPollInterval
		if !s.isImporting() || !s.database.Health().Up {
			continue
		}

		progressed, err := im.step(ignoreImports(ctx))
		if err != nil && ctx.Err() == nil {
			im.reportFailure(err)
			delay = importRetryDelay
			continue
		}
		s.imports.failure.Store(nil)
		if progressed {
			delay = 0
		}
	}

	<-ctx.Done()
	return nil
}

// importer holds the state of RunImport. The import itself depends only on the table imports.
type importer struct {
	*Store
	wasBlocked              bool
	loggedStage             importStage
	loggedAt, errorLoggedAt time.Time
}

func (im *importer) reportFailure(err error) {
	im.imports.failure.Store(new(fmt.Errorf("move the embedded store to the database: %w", err)))
	if time.Since(im.errorLoggedAt) >= importLogInterval {
		im.errorLoggedAt = time.Now()
		im.logger.Error("Cannot continue to move the embedded store; will retry.", "error", err)
	}
}

// step does the next unit of work. It returns false if there is nothing to do but wait.
func (im *importer) step(ctx context.Context) (progressed bool, err error) {
	var p importProgress
	if err := im.runTx(ctx, "read_imports", func(ctx context.Context, conn *pgx.Conn) (err error) {
		p, err = im.registerImport(ctx, conn)
		return err
	}); err != nil {
		return false, err
	}

	blocked := p.blocksStore()
	if im.wasBlocked && !blocked {
		im.logger.Info("The live data is in the database. Messages are stored and sent again.")
		im.requestRescan()
	}
	im.wasBlocked = blocked
	if p.isRefused() {
		return false, p.explain()
	}

	if p.Stage != im.loggedStage || (p.Stage != stageVerified && time.Since(im.loggedAt) >= importLogInterval) {
		im.loggedStage, im.loggedAt = p.Stage, time.Now()
		im.logger.Info("Moving the embedded store.", "stage", stageNames[p.Stage], "items", p.Copied)
	}

	switch {
	case p.Stage != stageVerified:
		return true, im.importNextBatch(ctx, p)
	case !p.Settled:
		return false, nil
	}

	if err := im.cfg.Import.Remove(); err != nil {
		return false, err
	}
	im.imports.sourceRemoved.Store(true)
	im.logger.Info("The embedded store has moved to the database, and its files are deleted.",
		"messages", p.Copied)
	return true, nil
}

// advanceImport records a batch of count items. A nil cursor ends the stage. It fails unless the
// import is still at p, which it is not after a failover or a commit that arrived late.
func advanceImport(ctx context.Context, conn *pgx.Conn, p importProgress, cursor []byte, count int) error {
	stage, copied := p.Stage, p.Copied+int64(count)
	if cursor == nil {
		if stage++; stage != stageVerified {
			copied = 0
		}
	}
	tag, err := conn.Exec(ctx, `/* advance_import */ UPDATE imports SET stage = $5, source_cursor = $6, copied = $7,
			epoch = coalesce((SELECT epoch FROM cluster_owner), 0)
		WHERE node = $1 AND source_version = $2 AND stage = $3 AND source_cursor IS NOT DISTINCT FROM $4`,
		p.Node, p.Version, p.Stage, p.Cursor, stage, cursor, copied)
	if err == nil && tag.RowsAffected() == 0 {
		err = &nonOutageError{errors.New("the database has a different part of the copy than before")}
	}
	return err
}

func (s *Store) importNextBatch(ctx context.Context, p importProgress) error {
	read := s.cfg.Import.ReadHistory
	if p.Stage == stageLiveData {
		read = s.cfg.Import.ReadLiveData
	}
	b, err := read(ctx, p.Cursor)
	if err != nil {
		return err
	}
	return s.updateWithPartitions(ctx, b.Messages, func(ctx context.Context, tx *transaction) (err error) {
		if p.Stage == stageVerification {
			err = tx.verifyImport(ctx, p, b.Messages)
		} else {
			err = s.writeImportBatch(ctx, tx, b)
		}
		if err != nil {
			return err
		}
		count := len(b.Messages) + len(b.KeyHolders) + len(b.Suppressions) + len(b.Usage) + len(b.Reports)
		return advanceImport(ctx, tx.Conn, p, b.Next, count)
	})
}

// updateWithPartitions is like updateMessages, and creates the partitions that messages need.
func (s *Store) updateWithPartitions(
	ctx context.Context, messages []sink.ImportedMessage, work func(context.Context, *transaction) error,
) error {
	err := s.updateMessages(ctx, "import", work)
	if rejection, ok := errors.AsType[*rowRejectedError](err); ok && classify(rejection.err) == errorClassNoPartition {
		s.ensurePartitions(ctx, entriesOf(messages))
		err = s.updateMessages(ctx, "import", work)
	}
	if rejection, ok := errors.AsType[*rowRejectedError](err); ok {
		return fmt.Errorf("the database rejects a row (%s): remove the constraint or trigger until "+
			"the move is finished", describeError(rejection.err))
	}
	return err
}

func entriesOf(messages []sink.ImportedMessage) []*messageToInsert {
	entries := make([]*messageToInsert, len(messages))
	for i := range messages {
		entries[i] = &messageToInsert{messageRow: newMessageRow(&messages[i].Record)}
	}
	return entries
}

// writeImportBatch writes a batch, and checks all of it but the messages in the same transaction.
// Once the store is in use, a missing suppression could not be told from one that has been lifted.
func (s *Store) writeImportBatch(ctx context.Context, tx *transaction, b sink.ImportBatch) error {
	err := tx.importSuppressions(ctx, b.Suppressions)
	if err == nil {
		err = tx.importUsage(ctx, b.Usage)
	}
	if err == nil {
		err = tx.importReports(ctx, b.Reports)
	}
	if err == nil {
		err = s.importIdempotencyKeys(ctx, tx, b.KeyHolders)
	}
	if p := b.StopPositions; err == nil && p != nil {
		_, err = tx.Exec(ctx, importStopPositionsSQL, s.clusterID, p.Lists, p.Messages)
	}
	if err != nil || len(b.Messages) == 0 {
		return err
	}
	return tx.importMessages(ctx, b.Messages)
}

// checkRowCount returns an error unless the table has as many correct rows as were written.
func checkRowCount(table string, correct int64, written int) error {
	if correct == int64(written) {
		return nil
	}
	return &nonOutageError{fmt.Errorf("the table %s has lost or changed %d of %d copied rows: remove "+
		"its triggers and rules until the move is finished", table, int64(written)-correct, written)}
}

// readBack is checkRowCount with a query that counts the correct rows.
func (tx *transaction) readBack(ctx context.Context, table string, written int, sql string, args ...any) error {
	var correct int64
	if err := tx.QueryRow(ctx, sql, args...).Scan(&correct); err != nil {
		return err
	}
	return checkRowCount(table, correct, written)
}

// verifySuppressionsSQL allows for an existing entry, which an unsubscribe or a bounce does not
// replace.
const verifySuppressionsSQL = `/* verify_import */ SELECT count(*) FROM ` + suppressionArraysSQL + `
	CROSS JOIN LATERAL ((SELECT reason, created_at FROM suppressions
			WHERE entry.scope = '' AND entry.provider = ''
				AND account = entry.account AND address = entry.address LIMIT 1)
		UNION ALL (SELECT reason, created_at FROM scoped_suppressions WHERE account = entry.account
			AND address = entry.address AND scope = entry.scope AND provider = entry.provider LIMIT 1)) s
	WHERE entry.reason = 'unsubscribe' OR s.reason = entry.reason AND s.created_at = entry.created_at
		OR entry.reason = 'bounce' AND s.reason <> 'bounce' AND s.created_at <> entry.created_at`

func (tx *transaction) importSuppressions(ctx context.Context, entries []message.Suppression) error {
	if len(entries) == 0 {
		return nil
	}
	for i := range entries {
		entries[i].Address = sanitizeText(entries[i].Address)
	}
	tx.Suppressions = entries
	if err := tx.applySuppressions(ctx); err != nil {
		return err
	}
	entriesByTable := map[string][]message.Suppression{}
	for _, e := range entries {
		table := "scoped_suppressions"
		if e.IsPlain() {
			table = "suppressions"
		}
		entriesByTable[table] = append(entriesByTable[table], e)
	}
	for table, list := range entriesByTable {
		err := tx.readBack(ctx, table, len(list), verifySuppressionsSQL, suppressionArrays(list)...)
		if err != nil {
			return err
		}
	}
	return nil
}

const (
	usageArraysSQL = `SELECT * FROM unnest($1::text[], $2::date[], $3::text[], $4::text[], $5::int8[])`
	importUsageSQL = `/* import_usage */ WITH new AS (INSERT INTO usage_changes (account, day, channel, status, count)
		` + usageArraysSQL + ` RETURNING change_id) SELECT array_agg(change_id) FROM new`
	verifyUsageSQL = `/* verify_import */ SELECT count(*) FROM (` + usageArraysSQL + ` INTERSECT ALL
		SELECT account, day, channel, status, count FROM usage_changes WHERE change_id = ANY($6::int8[])) same`
)

// importUsage requires that no count is zero.
func (tx *transaction) importUsage(ctx context.Context, usage map[sink.UsageKey]int64) error {
	if len(usage) == 0 {
		return nil
	}
	args := usageArrayArgs(usage)
	var changeIDs []int64
	if err := tx.QueryRow(ctx, importUsageSQL, args...).Scan(&changeIDs); err != nil {
		return err
	}
	return tx.readBack(ctx, "usage_changes", len(usage), verifyUsageSQL, append(args, changeIDs)...)
}

func (tx *transaction) importReports(ctx context.Context, reports []message.Report) error {
	if len(reports) == 0 {
		return nil
	}
	rows := pgx.CopyFromSlice(len(reports), func(i int) ([]any, error) {
		return (&deliveryReportRow{Report: reports[i]}).columnValues(), nil
	})
	copied, err := tx.CopyFrom(ctx, pgx.Identifier{"reports"}, reportColumns, rows)
	return cmp.Or(err, checkRowCount("reports", copied, len(reports)))
}

// verifyClaimsSQL allows for a key that a message already in the database holds.
const verifyClaimsSQL = `/* verify_import */ SELECT count(*)
	FROM unnest($1::text[], $2::text[], $3::uuid[], $4::uuid[], $5::timestamptz[]) w (account, key, id, fingerprint, accepted_at)
	CROSS JOIN LATERAL (SELECT id, fingerprint, accepted_at FROM claims WHERE account = w.account AND key = w.key LIMIT 1) c
	WHERE c.id <> w.id OR c.fingerprint IS NOT DISTINCT FROM w.fingerprint AND c.accepted_at = w.accepted_at`

func (s *Store) importIdempotencyKeys(ctx context.Context, tx *transaction, holders []message.Record) error {
	if len(holders) == 0 {
		return nil
	}
	entries := make([]*messageToInsert, len(holders))
	for i := range entries {
		entries[i] = &messageToInsert{messageRow: newMessageRow(&holders[i])}
	}
	if err := s.claimIdempotencyKeys(ctx, tx.Conn, entries); err != nil {
		return err
	}
	return tx.readBack(ctx, "claims", len(entries), verifyClaimsSQL,
		columnArrays(idempotencyClaimColumns, sortedRows(entries))...)
}

// importDeliveriesSQL checks the queue's owner in the same way as insertUsageAndDeliveriesSQL.
const importDeliveriesSQL = `/* import_deliveries */ INSERT INTO deliveries
		(queue, id, priority, account, destination, attempted, eligible_at, due_at, expires_at)
	SELECT (SELECT queue FROM queues WHERE queue = $1 AND owner = $2 FOR KEY SHARE),
		id, priority, account, destination, attempted, greatest(stored_at, send_at),
		coalesce(now() + nullif(due_in, '0'), '-infinity'), now() + expires_in
	FROM unnest($3::uuid[], $4::int4[], $5::text[], $6::text[], $7::bool[], $8::timestamptz[], $9::timestamptz[],
		$10::interval[], $11::interval[]) d (id, priority, account, destination, attempted, stored_at, send_at, due_in, expires_in)`

// importMessages inserts the messages that the database lacks, with their deliveries. Unlike an
// insert from the WAL, it adds no callbacks, event deliveries or usage: the source has those.
func (tx *transaction) importMessages(ctx context.Context, messages []sink.ImportedMessage) error {
	inserted := make(map[message.ID]bool, len(messages))
	err := tx.collectIDs(ctx, inserted, insertSQL, columnArrays(messageColumns, sortedRows(entriesOf(messages))))

	var pending []*sink.ImportedMessage
	var records []message.Record
	for i := range messages {
		if m := &messages[i]; inserted[m.ID] && m.Destination != "" {
			delete(inserted, m.ID)
			pending, records = append(pending, m), append(records, m.Record)
		}
	}
	if err != nil || len(pending) == 0 {
		return err
	}

	tag, err := tx.Exec(ctx, importDeliveriesSQL, int32(tx.queue), tx.owner.processID,
		arrayOf(pending, func(m *sink.ImportedMessage) any { return [16]byte(m.ID) }),
		arrayOf(pending, func(m *sink.ImportedMessage) any { return int32(m.Priority) }),
		arrayOf(pending, func(m *sink.ImportedMessage) any { return m.Account }),
		arrayOf(pending, func(m *sink.ImportedMessage) any { return sanitizeText(m.Destination) }),
		arrayOf(pending, func(m *sink.ImportedMessage) any { return m.HasAttempts() }),
		arrayOf(pending, func(m *sink.ImportedMessage) any { return m.StoredAt }),
		arrayOf(pending, func(m *sink.ImportedMessage) any { return m.DueAt() }),
		arrayOf(pending, func(m *sink.ImportedMessage) any { return m.DueIn }),
		arrayOf(pending, func(m *sink.ImportedMessage) any { return m.ExpiresIn }))
	if err = cmp.Or(err, checkRowCount("deliveries", tag.RowsAffected(), len(pending))); err != nil {
		return err
	}

	// The database may have suppressions that the source lacks.
	return tx.suppressListedRecipients(ctx, records)
}

// findDifferencesSQL returns the IDs of the given messages whose rows are missing or differ. Its
// parameters are the arrays of messageColumns, and an array that says whose status cannot have
// changed. The rows have been in use, so it allows for erasure and for expired content.
var findDifferencesSQL = func() string {
	var wanted, conditions []string
	for i, c := range messageColumns {
		wanted = append(wanted, fmt.Sprintf("unnest($%d::%s[]) AS %s", i+1, c.typ, c.name))
		same := fmt.Sprintf("m.%[1]s IS NOT DISTINCT FROM w.%[1]s", c.name)
		if c.typ == "json" {
			same = fmt.Sprintf("m.%[1]s::text IS NOT DISTINCT FROM w.%[1]s::text", c.name)
		}
		switch {
		case c.name == "status":
			conditions = append(conditions, "(NOT is_immutable OR "+same+")")
		case c.name == "stored_at", c.name == "text_expires_at", i >= len(messageColumns)-len(stateColumns):
		case slices.Contains(contentColumns, c.name):
			conditions = append(conditions, "(m.text_expires_at IS DISTINCT FROM w.text_expires_at OR "+same+")")
		default:
			conditions = append(conditions, same)
		}
	}
	return fmt.Sprintf(`/* verify_import */ SELECT w.id FROM (SELECT %s, unnest($%d::bool[]) AS is_immutable) w
		LEFT JOIN LATERAL (SELECT * FROM messages WHERE id = w.id LIMIT 1) m ON true
		WHERE (m.account = '' OR %s) IS NOT TRUE`,
		strings.Join(wanted, ", "), len(messageColumns)+1, strings.Join(conditions, " AND "))
}()

// verifyImport compares messages with their rows. It writes missing rows again.
func (tx *transaction) verifyImport(ctx context.Context, p importProgress, messages []sink.ImportedMessage) error {
	rows := sortedRows(entriesOf(messages))
	args := append(columnArrays(messageColumns, rows),
		arrayOf(rows, func(r *messageRow) any { return r.IsImmutable(p.StartedAt) }))
	for repaired := false; len(rows) > 0; repaired = true {
		different := map[message.ID]bool{}
		if err := tx.collectIDs(ctx, different, findDifferencesSQL, args); err != nil || len(different) == 0 {
			return err
		}
		if repaired {
			return &nonOutageError{fmt.Errorf("message %s differs from its copy in the table messages: "+
				"remove any trigger that changes rows, and delete that row, which is then copied again",
				slices.MinFunc(slices.Collect(maps.Keys(different)), message.ID.Compare))}
		}
		if err := tx.importMessages(ctx, messages); err != nil {
			return err
		}
	}
	return nil
}
