package postgres

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

// countByClientRefSQL reads the index messages_client_ref, as a list does; see listIndex. Each row
// has the highest ID of its group, for which PostgreSQL has no aggregate function.
const countByClientRefSQL = `/* count */ SELECT channel, test, derived, fallback_of IS NOT NULL,
		CASE WHEN status = 'scheduled' AND scheduled_at <= $3 THEN 'queued' ELSE status END,
		count(*), max(id::text COLLATE "C")::uuid
	FROM (SELECT id, channel, test, derived, fallback_of, status, scheduled_at FROM messages
		WHERE client_ref = ANY(ARRAY[$2]) AND account = $1 AND id > $4
		ORDER BY client_ref, id LIMIT $5) examined
	GROUP BY 1, 2, 3, 4, 5`

// CountByClientRef implements sink.Store.
func (s *Store) CountByClientRef(
	ctx context.Context, q message.CountQuery,
) (page message.CountPage, err error) {
	if err := s.checkClientRefIsImported(ctx, q); err != nil {
		return page, err
	}

	type group struct {
		channel                       message.Channel
		status                        message.Status
		isTest, isDerived, isFallback bool
		count                         int
		lastID                        message.ID
	}
	scan := func(row pgx.CollectableRow) (g group, err error) {
		err = row.Scan((*channelText)(&g.channel), &g.isTest, &g.isDerived, &g.isFallback,
			(*statusText)(&g.status), &g.count, &g.lastID)
		return g, err
	}

	var groups []group
	err = s.runTx(ctx, "count", func(ctx context.Context, conn *pgx.Conn) (err error) {
		if _, err = conn.Exec(ctx, forbidSortsSQL); err == nil {
			groups, err = queryRows(ctx, s.logger, conn, scan, countByClientRefSQL,
				q.Account, q.ClientRef, q.At, q.After, q.Limit)
		}
		return err
	})

	page.Counts = message.Counts{}
	examined := 0
	for _, g := range groups {
		if !g.isDerived && q.Mode.Includes(&message.Message{Test: g.isTest}) {
			page.Counts[message.NewCountKey(g.channel, g.status, g.isFallback)] += g.count
		}
		if examined += g.count; g.lastID.Compare(page.Next) > 0 {
			page.Next = g.lastID
		}
	}
	if examined < q.Limit {
		page.Next = message.ID{}
	}
	return page, err
}

// checkClientRefIsImported returns an error while an import would make a count too low.
func (s *Store) checkClientRefIsImported(ctx context.Context, q message.CountQuery) error {
	return s.importOnDemand(ctx, func() ([]message.ID, error) {
		page, err := s.cfg.Import.List(ctx,
			message.Query{Account: q.Account, ClientRef: q.ClientRef, Limit: 1, OmitContent: true})
		if len(page.Records) > 0 {
			err = &sink.UnavailableError{Err: errors.New("the messages are being imported")}
		}
		return nil, err
	})
}
