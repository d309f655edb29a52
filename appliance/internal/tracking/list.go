package tracking

import (
	"context"
	"slices"

	"forebay/wal/message"
)

// List returns a page of the account's messages.
func (t *Tracker) List(ctx context.Context, q message.Query) (message.Page, error) {
	return t.listMessages(ctx, q.Account, q)
}

// listMessages lists the messages that match q. It acts on behalf of the account accountID, or on
// behalf of an operator if accountID is empty.
func (t *Tracker) listMessages(
	ctx context.Context, accountID string, q message.Query,
) (message.Page, error) {
	if q.Cursor.IsZero() {
		t.awaitNewestMessageStored(ctx)
	}
	if q.Outcome != "" || !q.FailedAfter.IsZero() {
		return t.listTrouble(ctx, accountID, q)
	}
	return withQuerySlot(ctx, t, accountID, func(ctx context.Context) (message.Page, error) {
		return t.listWithLiveState(ctx, q)
	})
}

// listStored reads a page of an account's messages from the store, without their live state.
func (t *Tracker) listStored(ctx context.Context, q message.Query) (message.Page, error) {
	return withQuerySlot(ctx, t, q.Account, func(ctx context.Context) (message.Page, error) {
		return t.cfg.Store.List(ctx, q)
	})
}

func idsOf(records []message.Record) []message.ID {
	ids := make([]message.ID, len(records))
	for i := range records {
		ids[i] = records[i].ID
	}
	return ids
}

// precedesCursor reports whether id comes before cursor in the order of q. A zero cursor stands for
// the end of the list.
func precedesCursor(q *message.Query, id, cursor message.ID) bool {
	return cursor.IsZero() || q.CompareIDs(id, cursor) < 0
}

// trimPage turns the combined results of several queries into one page, sorted in the order that q
// asks for. It keeps at most q.Limit records.
//
// It also drops the records that sort after the cursor page.Next. Some of the queries have not read
// past that cursor, so the combined results may have gaps beyond it. The dropped records appear on
// a later page.
func trimPage(page message.Page, q *message.Query) message.Page {
	slices.SortFunc(page.Records, func(x, y message.Record) int { return q.CompareIDs(x.ID, y.ID) })
	if len(page.Records) > q.Limit && precedesCursor(q, page.Records[q.Limit-1].ID, page.Next) {
		page.Next = page.Records[q.Limit-1].ID
	}
	page.Records = slices.DeleteFunc(page.Records, func(r message.Record) bool {
		return r.ID != page.Next && !precedesCursor(q, r.ID, page.Next)
	})
	return page
}

// Usage counts the account's messages.
func (t *Tracker) Usage(ctx context.Context, q message.UsageQuery) ([]message.UsageCount, error) {
	return withQuerySlot(ctx, t, q.Account, func(ctx context.Context) ([]message.UsageCount, error) {
		return t.cfg.Store.Usage(ctx, q)
	})
}
