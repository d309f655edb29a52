package postgres

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"forebay/sink"
	"forebay/wal/message"
)

func (s *Store) Get(
	ctx context.Context, account string, id message.ID,
) (found message.Record, err error) {
	err = s.runTx(ctx, "get", func(ctx context.Context, conn *pgx.Conn) (err error) {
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
	initialScanLimit     = 4000                  // messages
	defaultSearchTimeout = 60 * time.Millisecond // no further step begins after that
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

// indexCondition returns the condition of the smallest index that has all messages of a query.
func indexCondition(q *message.Query) string {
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
	const maxLimit = 1000
	if q.Limit < 1 || q.Limit > maxLimit {
		return page, fmt.Errorf("list: limit %d is not within 1 and %d", q.Limit, maxLimit)
	}
	columns := recordColumns
	if q.Outline {
		columns = columnsWithoutContent
	}
	err = s.runTx(ctx, "list", func(ctx context.Context, conn *pgx.Conn) error {
		ids, next, err := s.searchIDs(ctx, conn, &q)
		page = message.Page{Next: next}
		if err != nil || len(ids) == 0 {
			return err
		}
		page.Records, err = queryRows(ctx, s.logger, conn, scanRecord,
			"/* read_page */ SELECT "+columns+" FROM messages WHERE id = ANY($1) ORDER BY id DESC", ids)
		return err
	})
	return page, err
}

// searchIDs returns the ids of a page, and where the next one begins.
func (s *Store) searchIDs(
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
	sql, start := fmt.Sprintf(listSQL, indexCondition(q)), time.Now()
	for scanLimit := initialScanLimit; ; scanLimit *= 2 {
		candidates, err := queryRows(ctx, s.logger, conn, pgx.RowToStructByPos[candidate], sql,
			q.Account, statuses, q.At, channel, q.To, q.ClientRef, q.Submitted, from, to, scanLimit, q.Limit+1-len(ids), q.Copied,
			(*zeronull.UUID)(&q.Event), q.Contains, q.NoCallbacks)
		if err != nil {
			return nil, next, err
		}
		more := false
		for _, c := range candidates {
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
		case time.Since(start) > s.searchTimeout:
			return ids, to, nil
		}
	}
}
