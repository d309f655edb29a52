package postgres

import (
	"context"
	"fmt"
	"math"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"forebay/sink"
	"forebay/wal/message"
)

func (s *Store) Get(
	ctx context.Context, account string, id message.ID,
) (found message.Record, err error) {
	err = s.do(ctx, "get", func(ctx context.Context, conn *pgx.Conn) (err error) {
		rows, _ := conn.Query(ctx, "/* get */ SELECT "+recordColumns+" FROM messages WHERE id = $1", id)
		found, err = pgx.CollectOneRow(rows, scanRecord)
		return err
	})
	if err == nil && account != "" && found.Account != account {
		err = sink.ErrNotFound
	}
	if err != nil {
		return message.Record{}, err
	}
	return found, nil
}

// A list looks through the newest messages of one index, in ever longer steps, until it has a page
// or its time is over. So it costs the same whatever the statistics say, and a search for something
// rare among millions returns several pages.
const (
	firstStep  = 4000                  // messages
	searchTime = 60 * time.Millisecond // no further step begins after that
)

// listSQL looks through up to $10 messages of an index, whose condition takes the place of %s. It
// returns those that the query selects, and the last one if there may be more. The server plans it
// anew each time, without the conditions that the arguments make true, and reads the index alone if
// that has all other columns. When the time of a scheduled message has come, it counts as queued,
// though nobody writes that down (see message.State.StatusAt).
const listSQL = `/* list */ SELECT id, selected, is_last FROM (SELECT id, row_number() OVER () = $10 AS is_last,
		coalesce((cardinality($2::text[]) = 0 OR status = ANY($2)
				AND CASE WHEN status = 'scheduled' AND scheduled_at <= $3 THEN 'queued' ELSE status END = $2[1])
			AND ($4 = '' OR channel = $4)
			AND ($5 = '' OR CASE WHEN $12 THEN lower($5) = ANY(string_to_array(cc_bcc, ' '))
				ELSE lower(recipient) = lower($5) END)
			AND ($6 = '' OR client_ref = $6) AND NOT ($7 AND derived)
			AND ($14 = '' OR strpos(lower(client_ref), lower($14)) > 0
				OR strpos(lower(recipient), lower($14)) > 0)
			AND NOT ($15 AND derived AND event IS NULL)
			AND ($13::uuid IS NULL OR event = $13), false) AS selected
	FROM (SELECT id, status, scheduled_at, channel, recipient, client_ref, derived, event, cc_bcc FROM messages
		WHERE ($1 = '' OR account = $1) AND id >= $8 AND id < $9 AND %s ORDER BY id DESC LIMIT $10) newest) examined
	WHERE selected OR is_last LIMIT $11`

// sourceOf returns the condition of the smallest index that has all messages of a query.
func sourceOf(q *message.Query) string {
	switch {
	case q.Copied:
		return "cc_bcc IS NOT NULL"
	case q.ClientRef != "":
		return "client_ref = $6"
	case q.To != "":
		return "recipient IS NOT NULL AND lower(left(recipient, 200)) = lower(left($5, 200))"
	case q.Account != "" && q.Status.IsPending():
		return "status IN ('accepted', 'scheduled', 'queued', 'sending')"
	case sink.IsFinalFailure(q.Status):
		return "status = ($2::text[])[1]"
	}
	return "true"
}

func (s *Store) List(ctx context.Context, q message.Query) (page message.Page, err error) {
	const most = 1000
	if q.Limit < 1 || q.Limit > most {
		return page, fmt.Errorf("list: limit %d is not within 1 and %d", q.Limit, most)
	}
	columns := recordColumns
	if q.Outline {
		columns = outlineColumns
	}
	err = s.do(ctx, "list", func(ctx context.Context, conn *pgx.Conn) error {
		ids, next, err := s.search(ctx, conn, &q)
		page = message.Page{Next: next}
		if err != nil || len(ids) == 0 {
			return err
		}
		page.Records, err = query(ctx, s.logger, conn, scanRecord,
			"/* read_page */ SELECT "+columns+" FROM messages WHERE id = ANY($1) ORDER BY id DESC", ids)
		return err
	})
	return page, err
}

// search returns the ids of a page, and where the next one begins.
func (s *Store) search(
	ctx context.Context, conn *pgx.Conn, q *message.Query,
) (ids []message.ID, next message.ID, err error) {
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
	from, to := q.IDRange()
	type candidate struct {
		ID             message.ID
		Selected, Last bool
	}
	sql, began := fmt.Sprintf(listSQL, sourceOf(q)), time.Now()
	for step := firstStep; ; step *= 2 {
		looked, err := query(ctx, s.logger, conn, pgx.RowToStructByPos[candidate], sql,
			q.Account, statuses, q.At, channel, q.To, q.ClientRef, q.Submitted, from, to, step, q.Limit+1-len(ids), q.Copied,
			(*zeronull.UUID)(&q.Event), q.Contains, q.NoCallbacks)
		if err != nil {
			return nil, next, err
		}
		more := false
		for _, c := range looked {
			if c.Selected {
				ids = append(ids, c.ID)
			}
			to, more = c.ID, c.Last
		}
		switch {
		case len(ids) > q.Limit:
			return ids[:q.Limit], ids[q.Limit-1], nil
		case !more:
			return ids, next, nil
		case time.Since(began) > s.searchTime:
			return ids, to, nil
		}
	}
}

// seqRange returns a range of sequence numbers as the database can hold them. It has no 0, which is
// the number of callbacks.
func seqRange(from, to uint64) (int64, int64) {
	return int64(max(1, min(from, math.MaxInt64))), int64(min(to, math.MaxInt64))
}

// countSQL counts the messages by an index, and then reads only those that are not at their end.
// There are two kinds of these, and each has an index of its own.
const countSQL = `/* count */ SELECT stored, stored - pending FROM
	(SELECT count(DISTINCT seq) AS stored FROM messages WHERE node = $1 AND seq > 0 AND seq BETWEEN $2 AND $3) s,
	(SELECT count(DISTINCT seq) AS pending FROM (
		SELECT seq FROM messages
			WHERE status IN ('accepted', 'scheduled', 'queued', 'sending') AND node = $1 AND seq BETWEEN $2 AND $3
		UNION ALL SELECT seq FROM messages
			WHERE status = 'sent' AND error IS NULL AND channel = 'whatsapp' AND node = $1 AND seq BETWEEN $2 AND $3) o) p`

func (s *Store) CountInRange(
	ctx context.Context, node uint16, from, to uint64,
) (tally sink.MessageCounts, err error) {
	first, last := seqRange(from, to)
	err = s.row(ctx, "count", countSQL, []any{int32(node), first, last}, &tally.Stored, &tally.Final)
	return tally, err
}

// missingSQL finds the gaps between the numbers that are there, and lists up to $4 numbers of each
// gap.
const missingSQL = `/* find_missing */ SELECT generate_series(seq + 1, least(gap_end, seq + $4)) AS missing FROM (
		SELECT seq, lead(seq - 1, 1, $3) OVER (ORDER BY seq) AS gap_end FROM (SELECT $2::bigint - 1 AS seq
			UNION ALL SELECT seq FROM messages WHERE node = $1 AND seq > 0 AND seq BETWEEN $2 AND $3) present) gaps
	WHERE gap_end > seq ORDER BY missing LIMIT $4`

func (s *Store) MissingSequences(
	ctx context.Context, node uint16, from, to uint64, limit int,
) ([]uint64, error) {
	first, last := seqRange(from, to)
	return ask(ctx, s.database, "find_missing", pgx.RowTo[uint64], missingSQL, int32(node), first, last, int64(limit))
}

// firstSinceSQL uses that a node's ids and numbers rise together. It first asks for the node's
// oldest and newest message: if the node has joined or fallen silent since, a search by id would
// read all that other nodes have stored.
const firstSinceSQL = `/* first_seq_since */
	SELECT seq FROM (SELECT seq, id FROM messages WHERE node = $1 AND seq > 0 ORDER BY seq LIMIT 1) oldest WHERE id >= $2
	UNION ALL (SELECT seq FROM messages WHERE node = $1 AND seq > 0 AND id >= $2
		AND (SELECT id >= $2 FROM messages WHERE node = $1 AND seq > 0 ORDER BY seq DESC LIMIT 1) ORDER BY id LIMIT 1)
	UNION ALL SELECT 0 LIMIT 1`

func (s *Store) FirstSequenceSince(
	ctx context.Context, node uint16, t time.Time,
) (first uint64, err error) {
	err = s.row(ctx, "first_seq_since", firstSinceSQL, []any{int32(node), message.MinIDAt(t)}, &first)
	return first, err
}

const issuedSQL = `/* last_seq */ (SELECT seq, id FROM messages WHERE node = $1 AND seq > 0 ORDER BY seq DESC, id DESC LIMIT 1)
	UNION ALL (SELECT last_seq, id_upper_bound FROM dropped_seq_ranges WHERE node = $1 ORDER BY id_upper_bound DESC, first_seq DESC LIMIT 1)
	UNION ALL SELECT 0, '00000000-0000-0000-0000-000000000000' ORDER BY 1 DESC, 2 LIMIT 1`

// Issued returns the highest number of a node's messages that the database ever had, and the
// message's id. If retention has deleted the message, it is a later id. Zero means that there was
// none.
func (s *Store) Issued(ctx context.Context, node uint16) (last message.SeqPosition, err error) {
	err = s.row(ctx, "last_seq", issuedSQL, []any{int32(node)}, &last.Seq, &last.ID)
	return last, err
}

func (s *Store) ListSuppressions(
	ctx context.Context, account, from string, limit int,
) ([]message.Suppression, error) {
	return ask(ctx, s.database, "suppressions", pgx.RowToStructByPos[message.Suppression],
		`/* suppressions */ SELECT account, address, reason, date_trunc('second', created_at) FROM suppressions
		WHERE account = $1 AND address >= $2 ORDER BY address LIMIT $3`, account, from, limit)
}

// Claim is the message that has an idempotency key. Its ID is zero if none has.
type Claim struct {
	ID          message.ID
	Fingerprint message.Fingerprint
}

func (c *Claim) targets() []any {
	return []any{(*zeronull.UUID)(&c.ID), (*zeronull.UUID)(&c.Fingerprint)}
}

const claimedSQL = `/* find_claims */ SELECT id, fingerprint
	FROM unnest($1::text[], $2::text[]) WITH ORDINALITY AS wanted (account, key, n)
	LEFT JOIN claims c ON c.account = wanted.account AND c.key = wanted.key AND accepted_at > $3 ORDER BY n`

// Claimed returns which messages have the idempotency keys of accounts: another node may have
// accepted them.
func (s *Store) Claimed(ctx context.Context, accounts, keys []string) ([]Claim, error) {
	return ask(ctx, s.database, "find_claims", func(row pgx.CollectableRow) (c Claim, err error) {
		err = row.Scan(c.targets()...)
		return c, err
	}, claimedSQL, accounts, keys, time.Now().Add(-s.Tuning().IdempotencyTTL))
}
