package postgres

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

// advanceDeliveriesSQL makes the deliveries $1 due after the delays $2, and returns the nodes that
// own them. Any node may do so, because an owner caches no deferred deliveries.
var advanceDeliveriesSQL = func() string {
	dueAt := "now() + " + valueForRow(2, "interval")
	return "/* advance_deliveries */ WITH advanced AS (UPDATE deliveries SET due_at = " + dueAt +
		", eligible_at = " + dueAt + ` WHERE id = ANY($1::uuid[]) RETURNING queue)
		SELECT node FROM queues WHERE queue = ANY(ARRAY(SELECT queue FROM advanced))`
}()

// applyFallbackChanges cancels or advances the fallbacks of the messages that the transaction has
// changed. It uses no follow-up, which a crash could lose.
func (tx *transaction) applyFallbackChanges(ctx context.Context) error {
	if len(tx.FallbackChanges) == 0 {
		return nil
	}

	changeOf := map[message.ID]sink.FallbackChange{}
	for _, change := range tx.FallbackChanges {
		changeOf[change.First.ID.FallbackID()] = change
	}

	var changes []sink.DeliveryChange
	var advancedIDs []message.ID
	var delays []time.Duration
	for ids := slices.SortedFunc(maps.Keys(changeOf), message.ID.Compare); len(ids) > 0; {
		fallbacks, rest, err := tx.lockMessages(ctx, ids, 0)
		if err != nil {
			return err
		}
		for _, f := range fallbacks {
			state, hasChanged := changeOf[f.ID].NextState(f.State)
			if !hasChanged {
				continue
			}
			changes = append(changes, newDeliveryChange(f, state, keepDueTime))
			if state.Status == message.Scheduled {
				advancedIDs = append(advancedIDs, f.ID)
				delays = append(delays, max(time.Until(state.ScheduledAt), 0))
			}
		}
		ids = rest
	}

	batch := &pgx.Batch{}
	if len(advancedIDs) > 0 {
		batch.Queue(advanceDeliveriesSQL, advancedIDs, delays).Query(func(r pgx.Rows) (err error) {
			tx.OwnersToWake, err = pgx.CollectRows(r, pgx.RowTo[uint16])
			return err
		})
	}
	_, err := tx.applyStateChangesAfter(ctx, batch, changes)
	return err
}

// withFallbackIDs adds the IDs that the messages' fallbacks would have. A fallback is locked right
// after its first message, because applyFallbackChanges would break the ascending order.
func withFallbackIDs(ids []message.ID) []message.ID {
	all := make([]message.ID, 0, 2*len(ids))
	for _, id := range ids {
		all = append(all, id, id.FallbackID())
	}
	return all
}

// cancelFallbacksInBatch is for scheduled messages that are being queued. After an outage, these
// can include both an opted-out message and its fallback, which applyFallbackChanges would miss.
func cancelFallbacksInBatch(records []message.Record) {
	isUnneeded := map[message.ID]bool{}
	for i := range records {
		if r := &records[i]; r.HasFallback && r.DecideFallback() == message.CancelFallback {
			isUnneeded[r.ID.FallbackID()] = true
		}
	}
	for i := range records {
		if r := &records[i]; isUnneeded[r.ID] && r.Status.IsPending() {
			r.State = r.AsCanceled()
		}
	}
}
