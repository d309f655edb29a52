package tracking

import (
	"context"
	"slices"
	"time"

	"forebay/wal/message"
)

const (
	// troubleSearchTime is how long listTrouble goes on to fill a page.
	troubleSearchTime = 300 * time.Millisecond
	// minTroubleBatch keeps a small page from taking many queries if most failures have been resent.
	minTroubleBatch = 100
)

// listTrouble is listMessages for a query with an Outcome or with FailedAfter, each of which stands
// for several statuses.
func (t *Tracker) listTrouble(
	ctx context.Context, accountID string, q message.Query,
) (page message.Page, _ error) {
	q.At, q.OmitContent = time.Now(), true
	rest := q
	rest.Limit = max(q.Limit, minTroubleBatch)

	for {
		batch, err := withQuerySlot(ctx, t, accountID, func(ctx context.Context) (message.Page, error) {
			return t.listStatuses(ctx, rest)
		})
		if err == nil {
			batch.Records, err = t.selectOutcome(ctx, accountID, &q, batch.Records)
		}
		if err != nil {
			return message.Page{}, err
		}

		page.Records = append(page.Records, batch.Records...)
		page.Next, rest.Cursor = batch.Next, batch.Next
		if page.Next.IsZero() || len(page.Records) > q.Limit || time.Since(q.At) > troubleSearchTime {
			return trimPage(page, &q), nil
		}
	}
}

// listStatuses merges the stored messages of each status that q stands for. The stores have an
// index for each.
func (t *Tracker) listStatuses(ctx context.Context, q message.Query) (page message.Page, _ error) {
	statuses := message.FailureStatuses
	switch {
	case q.Status != 0:
		statuses = []message.Status{q.Status}
	case q.Outcome == message.OutcomeWaiting && q.Account != "":
		statuses, q.Pending = []message.Status{0}, true
	case q.Outcome == message.OutcomeWaiting:
		statuses = []message.Status{message.Queued, message.Sending}
	}

	for _, q.Status = range statuses {
		part, err := t.cfg.Store.List(ctx, q)
		if err != nil {
			return message.Page{}, err
		}
		page.Records = append(page.Records, part.Records...)
		if !part.Next.IsZero() && precedesCursor(&q, part.Next, page.Next) {
			page.Next = part.Next
		}

		// A message that has changed its status between two queries is in both results.
		page = trimPage(page, &q)
		page.Records = slices.CompactFunc(page.Records, func(a, b message.Record) bool {
			return a.ID == b.ID
		})
	}
	return page, nil
}

// selectOutcome returns those of the records that have the query's Outcome, with their live state.
func (t *Tracker) selectOutcome(
	ctx context.Context, accountID string, q *message.Query, records []message.Record,
) ([]message.Record, error) {
	switch q.Outcome {
	case message.OutcomeWaiting:
		records = slices.DeleteFunc(records, func(r message.Record) bool {
			return r.IsTestEvent || !r.Status.IsPending() || r.StatusAt(q.At) == message.Scheduled
		})
		for i := range records {
			records[i].State = t.currentMessageState(&records[i], nil)
		}
	case message.OutcomeFailed:
		resends, err := t.FindResends(ctx, accountID, records...)
		if err != nil {
			return nil, err
		}
		records = slices.DeleteFunc(records, func(r message.Record) bool {
			history := resends[r.ResendGroup()]
			return r.IsTestEvent || !r.Status.IsFailure() || !history.EndsInFailure(&r)
		})
	}
	return records, nil
}
