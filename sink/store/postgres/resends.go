package postgres

import (
	"context"

	"github.com/jackc/pgx/v5"

	"forebay/wal/message"
)

// findResendsSQL selects the resends in each requested message.ResendGroup, together with the
// group's position in the argument arrays. OFFSET 0 makes the planner look up each group in the
// index messages_resend_of.
const findResendsSQL = `/* find_resends */
	SELECT n, id, status, coalesce(idempotency_key, ''), recipient_states
	FROM unnest($1::uuid[], $2::text[], $3::bool[])
		WITH ORDINALITY AS wanted (original, recipient, test, n),
	LATERAL (SELECT id, status, idempotency_key, recipient_states FROM messages m
		WHERE resend_of = original AND coalesce(m.recipient, '') = wanted.recipient
		AND m.test = wanted.test OFFSET 0) resends`

// findOriginalsSQL is like findResendsSQL, for the first message of each group. That is the message
// with the original's ID, or one of its deliveries, whose IDs are in the range [first, last).
const findOriginalsSQL = `/* find_originals */ SELECT n, id, status, '', recipient_states
	FROM unnest($1::uuid[], $2::text[], $3::bool[], $4::uuid[], $5::uuid[])
		WITH ORDINALITY AS wanted (original, recipient, test, first, last, n),
	LATERAL (SELECT id, status, recipient_states, event, recipient, test FROM messages
		WHERE id >= wanted.first AND id < wanted.last OFFSET 0) m
	WHERE coalesce(event, id) = original AND coalesce(m.recipient, '') = wanted.recipient
		AND m.test = wanted.test`

// ResendHistories implements sink.Store.
func (s *Store) ResendHistories(
	ctx context.Context, groups []message.ResendGroup,
) ([]message.ResendHistory, error) {
	histories := make([]message.ResendHistory, len(groups))
	err := s.runTx(ctx, "find_resends", func(ctx context.Context, conn *pgx.Conn) error {
		var all, undecided resendLookup
		for i, group := range groups {
			all.add(group, &histories[i])
		}
		if err := all.findResends(ctx, conn); err != nil {
			return err
		}

		for i, group := range groups {
			if histories[i].DependsOnOriginal() {
				undecided.add(group, &histories[i])
			}
		}
		return undecided.findOriginals(ctx, conn)
	})
	if err != nil {
		return nil, err
	}
	return histories, nil
}

// resendLookup holds groups as the arrays that the statements take, and where their results go.
type resendLookup struct {
	originals  []message.ID
	recipients []string
	isTest     []bool
	histories  []*message.ResendHistory
}

func (l *resendLookup) add(group message.ResendGroup, history *message.ResendHistory) {
	l.originals = append(l.originals, group.OriginalID)
	l.recipients = append(l.recipients, sanitizeText(group.To))
	l.isTest = append(l.isTest, group.Test)
	l.histories = append(l.histories, history)
}

func (l *resendLookup) findResends(ctx context.Context, conn *pgx.Conn) error {
	rows, _ := conn.Query(ctx, findResendsSQL, l.originals, l.recipients, l.isTest)
	return forEachGroupMember(rows, func(i int, r *message.Record) {
		r.ResendOf = l.originals[i]
		l.histories[i].Add(r)
	})
}

func (l *resendLookup) findOriginals(ctx context.Context, conn *pgx.Conn) error {
	if len(l.originals) == 0 {
		return nil
	}

	var firstIDs, endIDs []message.ID
	for _, id := range l.originals {
		first, end := (&message.Query{Event: id}).IDRange()
		firstIDs, endIDs = append(firstIDs, first), append(endIDs, end)
	}
	rows, _ := conn.Query(ctx, findOriginalsSQL, l.originals, l.recipients, l.isTest,
		firstIDs, endIDs)
	return forEachGroupMember(rows, func(i int, r *message.Record) {
		l.histories[i].AddOriginal(r)
	})
}

// forEachGroupMember passes each row to visit, with the index of its group. It also returns the
// error of the query itself.
func forEachGroupMember(rows pgx.Rows, visit func(int, *message.Record)) error {
	var position int // counts from 1
	var r message.Record
	targets := []any{&position, &r.ID, (*statusText)(&r.Status), &r.IdempotencyKey,
		(*recipientStatesJSON)(&r.RecipientStates)}
	_, err := pgx.ForEachRow(rows, targets, func() error {
		visit(position-1, &r)
		r = message.Record{}
		return nil
	})
	return err
}
