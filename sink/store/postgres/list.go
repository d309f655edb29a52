package postgres

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"forebay/raftstate/endpoint"
	"forebay/sink"
	"forebay/wal/message"
)

// messageLookup reads one message, or returns sink.ErrNotFound.
type messageLookup func(context.Context, message.ID) (message.Record, error)

func (s *Store) getWholeMessage(ctx context.Context, id message.ID) (message.Record, error) {
	wanted := newWantedMessages(id)
	err := s.runTx(ctx, "get", func(ctx context.Context, conn *pgx.Conn) error {
		_, err := s.loadContent(ctx, conn, wanted, asStored, sink.MaxBatchBytes)
		if !wanted[0].isLoaded {
			err = cmp.Or(err, wanted[0].err, pgx.ErrNoRows)
		}
		return err
	})
	return *wanted[0].record, err
}

func (s *Store) get(
	ctx context.Context, account string, id message.ID, lookUp messageLookup,
) (message.Record, error) {
	found, err := lookUp(ctx, id)
	if err == nil && account != "" && found.Account != account {
		err = sink.ErrNotFound
	}
	if err != nil {
		return message.Record{}, err
	}
	return found, nil
}

// List scans one index in the query's order, until it has filled a page or its time is up. It scans
// in steps, and each step examines twice as many messages as the step before. The cost of List
// therefore does not depend on planner statistics. If few of millions of messages match, the client
// has to fetch several pages, and these pages may not be full.
const (
	initialScanBatchSize = 4000 // messages that List examines in the first step of its scan
	// defaultSearchTimeout is how long List may scan. After that time, List starts no new step.
	defaultSearchTimeout = 60 * time.Millisecond
)

// listMessagesSQL examines up to $10 messages. The %s is replaced with the result of scanSQL.
// The query returns the messages that match the filters. If it stops at the limit $10, it also
// returns the last message that it examined, matching or not.
//
// PostgreSQL plans the statement on every execution. The planner drops the conditions that the
// arguments make trivially true, and uses an index-only scan if the index covers the remaining
// columns.
//
// A scheduled message whose send time has come counts as queued, even though its row still says
// scheduled (see message.State.StatusAt).
const listMessagesSQL = `/* list */ SELECT id, selected, is_last FROM (SELECT id, row_number() OVER () = $10 AS is_last,
		coalesce(($1 = '' OR account = $1) AND (cardinality($2::text[]) = 0 OR status = ANY($2)
				AND CASE WHEN status = 'scheduled' AND scheduled_at <= $3 THEN 'queued' ELSE status END = $2[1])
			AND ($4 = '' OR channel = $4)
			AND ($5 = '' OR CASE WHEN $12 THEN lower($5) = ANY(string_to_array(cc_bcc, ' '))
				ELSE lower(recipient) = lower($5)
					OR lower($5) = ANY(string_to_array(other_to, ' ')) END)
			AND ($6 = '' OR client_ref = $6) AND NOT ($7 AND derived)
			AND ($14 = '' OR strpos(lower(client_ref), lower($14)) > 0
				OR strpos(lower(recipient), lower($14)) > 0)
			AND NOT ($15 AND derived AND event IS NULL)
			AND (NOT $23 OR derived AND event IS NULL)
			AND ($16::bool IS NULL OR test = $16)
			AND ($17 = '' OR type = $17)
			AND ($18::uuid IS NULL OR coalesce(resend_of, event, id) = $18)
			AND ($19 = '' OR channel = 'webhook'
				AND (recipient = ANY($20::text[]) OR recipient ~* $19))
			AND (NOT $21 OR ` + isPendingSQL + `)
			AND ($22::timestamptz IS NULL OR failed_at >= $22)
			AND ($13::uuid IS NULL OR event = $13), false) AS selected
	FROM (%s) scanned) examined
	WHERE selected OR is_last LIMIT $11`

// isPendingSQL is the predicate of the index messages_pending.
const isPendingSQL = "status IN ('accepted', 'scheduled', 'queued', 'sending')"

// filterColumns lists the columns, other than id, that the filters of listMessagesSQL read.
const filterColumns = "account, status, scheduled_at, channel, recipient, client_ref, derived, " +
	"event, other_to, cc_bcc, test, type, resend_of, failed_at"

// hostURLPattern returns a regular expression that matches every URL on the filter's host, and few
// other URLs. URLs are stored as the client wrote them, and SQL cannot compute the canonical form
// of an internationalized name or an IPv6 address. The pattern therefore matches all such hosts,
// and List applies the exact filter to the resulting page.
func hostURLPattern(f *message.HostFilter) string {
	const hostWithSeveralSpellings = `[^/?#]*[^-a-z0-9._:/?#]`
	port := `\d*`
	if f.Port != "" {
		port = "(0*" + f.Port + ")?"
	}
	return fmt.Sprintf(`^https?://(%s\.?(:%s)?([/?#]|$)|%s)`,
		regexp.QuoteMeta(f.Name), port, hostWithSeveralSpellings)
}

// forbidSortsSQL makes the planner use an index that returns the rows in the order of the ORDER BY
// clause, if there is such an index.
const forbidSortsSQL = "SET LOCAL enable_sort = off; SET LOCAL enable_incremental_sort = off"

// listIndex describes how a list query reads one index of the messages table.
//
// Several indexes return the messages in ID order, and wrong statistics make a scan of the wrong
// one look cheap. The query therefore sorts by the first column of the chosen index and then by ID.
// Only that index provides this order (see forbidSortsSQL). The condition compares the first column
// with "= ANY" and a single value, because the planner would drop a column from the ORDER BY clause
// if the column were compared with "=".
type listIndex struct {
	firstColumn string // empty if the index starts with the ID
	condition   string // selects the range to scan, and implies the predicate of the index
	// isGroupedByAccount means that the account comes before the ID in the index, and that
	// condition does not restrict the account.
	isGroupedByAccount bool
}

// chooseListIndex returns the smallest index that contains every message matching q, except for
// the messages that scanSQL finds in otherToIndex.
func chooseListIndex(q *message.Query) listIndex {
	// The subquery hides the account from the planner. Otherwise the planner would see that the
	// account satisfies the predicate of messages_account, and could use that index in every case.
	const ofAccount = "account = ANY(ARRAY(SELECT $1::text)) AND "
	const recipient = "lower(left(recipient, 200))"
	switch {
	case q.MatchCCAndBCC:
		return listIndex{condition: "cc_bcc IS NOT NULL"}
	case q.Account != "" && q.Pending:
		return listIndex{firstColumn: "account", condition: ofAccount + isPendingSQL}
	case q.ClientRef != "":
		return listIndex{"client_ref", "client_ref = ANY(ARRAY[$6])", true}
	// An endpoint usually has many more messages than its account has failures.
	case q.To != "" && (q.Account == "" || !q.Status.IsFailure() || !endpoint.IsID(q.To)):
		return listIndex{recipient,
			"recipient IS NOT NULL AND " + recipient + " = ANY(ARRAY[lower(left($5, 200))])", true}
	case q.Account != "" && q.Status.IsPending():
		return listIndex{firstColumn: "account", condition: ofAccount + isPendingSQL}
	case q.Account != "" && sink.IsFinalFailure(q.Status):
		return listIndex{firstColumn: "account", condition: ofAccount + "status = ($2::text[])[1]"}
	case q.Account != "":
		return listIndex{firstColumn: "account", condition: ofAccount + "account <> ''"}
	case sink.IsFinalFailure(q.Status), q.Status.IsPending() && q.Status != message.Queued:
		return listIndex{firstColumn: "status", condition: "status = ANY(ARRAY[($2::text[])[1]])"}
	}
	return listIndex{condition: "true"}
}

// mergeAccountsSQL scans an index that is grouped by account on behalf of an operator. A loose
// index scan finds the accounts that have entries under the condition %[1]s, in the index whose
// first column is %[2]s. The scan %[3]s reads each account's entries, which are then sorted in the
// direction %[4]s.
const mergeAccountsSQL = `WITH RECURSIVE accounts (name) AS (SELECT ''::text UNION ALL
		SELECT (SELECT account FROM messages WHERE %[1]s AND account > name ORDER BY %[2]s, account LIMIT 1)
		FROM accounts WHERE name IS NOT NULL)
	SELECT m.* FROM accounts CROSS JOIN LATERAL (%[3]s) m WHERE name <> '' ORDER BY id %[4]s LIMIT $10`

// otherToIndex contains the emails that have several To addresses.
var otherToIndex = listIndex{"channel",
	"other_to IS NOT NULL AND channel = ANY(ARRAY['email'])", true}

// scanSQL returns a query for the next $10 messages to examine in the range of IDs [$8, $9), and
// the value of $10 with which a search should start.
func scanSQL(q *message.Query) (sql string, initialScanLimit int) {
	sql, initialScanLimit = scanIndexSQL(q, chooseListIndex(q))
	usesRecipientIndex := q.To != "" && !q.MatchCCAndBCC && q.ClientRef == "" && !q.Pending
	if !usesRecipientIndex || !strings.Contains(q.To, "@") {
		return sql, initialScanLimit
	}
	// The recipient index has only the first address of an email. The union cannot stop when the
	// page is full, so it starts with no more than one page.
	otherToSQL, _ := scanIndexSQL(q, otherToIndex)
	const unionSQL = "(%s) UNION (%s) ORDER BY id %s LIMIT $10"
	return fmt.Sprintf(unionSQL, sql, otherToSQL, sortDirection(q)), q.Limit + 1
}

// scanIndexSQL is like scanSQL, but reads only the given index.
func scanIndexSQL(q *message.Query, index listIndex) (sql string, initialScanLimit int) {
	direction := sortDirection(q)
	order := "id " + direction
	if index.firstColumn != "" {
		order = index.firstColumn + " " + direction + ", " + order
	}
	scan := func(condition string) string {
		return "SELECT id, " + filterColumns + " FROM " + rowSource(q) +
			" WHERE id >= $8 AND id < $9 AND " + condition + " ORDER BY " + order + " LIMIT $10"
	}
	switch {
	case !index.isGroupedByAccount:
		return scan(index.condition), initialScanBatchSize
	case q.Account != "":
		return scan(index.condition + " AND account = $1"), initialScanBatchSize
	}
	// The merge cannot stop when the page is full, so it starts with no more than one page.
	return fmt.Sprintf(mergeAccountsSQL, index.condition, index.firstColumn,
		scan(index.condition+" AND account = name"), direction), q.Limit + 1
}

// rowSource returns the FROM item whose rows a list examines. No index of the messages table has
// the queued messages of all accounts in ID order, but the primary key of the deliveries table has.
// OFFSET 0 makes the planner look up each message in the primary key of its partition.
func rowSource(q *message.Query) string {
	if q.Status != message.Queued || chooseListIndex(q).condition != "true" {
		return "messages"
	}
	return `(SELECT id FROM deliveries) d LEFT JOIN LATERAL (
		SELECT ` + filterColumns + ` FROM messages WHERE id = d.id OFFSET 0) m ON true`
}

// sortDirection returns the SQL keyword for the order of q's results.
func sortDirection(q *message.Query) string {
	if q.OldestFirst {
		return "ASC"
	}
	return "DESC"
}

// list is List without regard to imports. q.Limit must be between 1 and 1000.
func (s *Store) list(ctx context.Context, q message.Query) (page message.Page, err error) {
	const maxLimit = 1000
	if q.Limit < 1 || q.Limit > maxLimit {
		return page, fmt.Errorf("list: limit %d is not between 1 and %d", q.Limit, maxLimit)
	}
	err = s.runTx(ctx, "list", func(ctx context.Context, conn *pgx.Conn) error {
		ids, nextCursor, err := s.searchIDs(ctx, conn, &q)
		page = message.Page{Next: nextCursor}
		if err != nil || len(ids) == 0 {
			return err
		}
		var count int
		page.Records, count, err = s.readPage(ctx, conn, &q, ids)
		if err == nil && count < len(ids) {
			page.Next = ids[count-1]
		}
		page.Records = slices.DeleteFunc(page.Records, func(r message.Record) bool {
			return !q.Host.Matches(&r.Message) // see hostURLPattern
		})
		return err
	})
	return page, err
}

// readPage reads the first count of the given messages, which are in the order of q. count is less
// than len(ids) only because of sink.MaxBatchBytes.
func (s *Store) readPage(
	ctx context.Context, conn *pgx.Conn, q *message.Query, ids []message.ID,
) (records []message.Record, count int, err error) {
	if q.OmitContent {
		records, next, err := s.queryEnvelopes(ctx, conn, "/* read_page */ SELECT "+
			columnsWithoutContent+" FROM messages WHERE id = ANY($1) ORDER BY id "+sortDirection(q),
			ids)
		for i := range records {
			records[i].IsContentOmitted = true
		}
		if next.IsZero() {
			return records, len(ids), err
		}
		return records, slices.Index(ids, next), err
	}
	wanted := newWantedMessages(ids...)
	count, err = s.loadContent(ctx, conn, wanted, asStored, sink.MaxBatchBytes)
	for _, w := range wanted[:count] {
		if w.isLoaded {
			records = append(records, *w.record)
		}
	}
	return records, count, err
}

// searchIDs returns the message IDs for one page of the query's results. It also returns the cursor
// for the next page, or a zero ID if there are no more messages.
func (s *Store) searchIDs(
	ctx context.Context, conn *pgx.Conn, q *message.Query,
) (ids []message.ID, nextCursor message.ID, err error) {
	channel, statuses := "", []string{}
	if q.Channel != 0 {
		channel = q.Channel.String()
	}
	if q.Status != 0 {
		statuses = append(statuses, q.Status.String())
	}
	if q.Status == message.Queued && !q.At.IsZero() {
		statuses = append(statuses, message.Scheduled.String())
	}
	var isTest *bool // nil selects both live and test messages
	if q.Mode != 0 {
		isTest = new(q.Mode == message.TestOnly)
	}
	var hostPattern string
	var hostEndpointIDs []string
	if q.Host != nil {
		hostPattern, hostEndpointIDs = hostURLPattern(q.Host), q.Host.EndpointIDs
	}

	type candidate struct {
		ID             message.ID
		Selected, Last bool
	}
	if _, err := conn.Exec(ctx, forbidSortsSQL); err != nil {
		return nil, nextCursor, err
	}

	scan, scanLimit := scanSQL(q)
	sql, start := fmt.Sprintf(listMessagesSQL, scan), time.Now()
	remaining := *q // selects the messages that have not been examined yet
	for ; ; scanLimit *= 2 {
		from, to := remaining.IDRange()
		candidates, err := queryRows(ctx, s.logger, conn, pgx.RowToStructByPos[candidate], sql,
			q.Account, statuses, q.At, channel, q.To, q.ClientRef, q.Submitted, from, to, scanLimit, q.Limit+1-len(ids),
			q.MatchCCAndBCC,
			(*zeronull.UUID)(&q.Event), q.Contains, q.NoCallbacks, isTest,
			q.Type, (*zeronull.UUID)(&q.WebhookID), hostPattern, hostEndpointIDs, q.Pending,
			zeronull.Timestamptz(q.FailedAfter), q.OnlyCallbacks)
		if err != nil {
			return nil, nextCursor, err
		}

		hasMore := false
		for _, c := range candidates {
			if c.Selected {
				ids = append(ids, c.ID)
			}
			remaining.Cursor, hasMore = c.ID, c.Last
		}
		switch {
		case len(ids) > q.Limit:
			return ids[:q.Limit], ids[q.Limit-1], nil
		case !hasMore:
			return ids, nextCursor, nil
		case time.Since(start) > s.searchTimeout:
			return ids, remaining.Cursor, nil
		}
	}
}

// ListCallbacks implements sink.Store. A callback's client_ref is the ID of the message that the
// callback reports on.
func (s *Store) ListCallbacks(ctx context.Context, ids []message.ID) ([]message.Record, error) {
	refs := make([]string, len(ids))
	for i, id := range ids {
		refs[i] = id.String()
	}
	return s.queryEnvelopesInTx(ctx, "list_callbacks",
		"/* list_callbacks */ SELECT "+envelopeSelectList+` FROM messages
		WHERE client_ref = ANY($1) AND derived AND event IS NULL`, refs)
}
