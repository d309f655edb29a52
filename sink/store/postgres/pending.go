package postgres

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

// pendingKey is the position of a delivery among the deliveries of an account, in the order of the
// indexes deliveries_order and deliveries_deferred. The zero value precedes every delivery.
type pendingKey struct {
	Destination string
	Attempted   bool
	ID          message.ID
}

// listPendingSQL returns a statement that lists the keys of the next deliveries of the account $2
// in the queue $1. The key ($3, $4, $5) is the position after which the list starts. indexCondition
// selects the index and the range within the index.
//
// If oneDestination is true, the list is limited to the destination $3. The statement then needs an
// equality condition, because PostgreSQL does not end an index scan at a row comparison's second
// column.
func listPendingSQL(indexCondition string, oneDestination bool) string {
	position := "(destination, attempted, id) > ($3, $4, $5)"
	if oneDestination {
		position = "destination = $3 AND (attempted, id) > ($4, $5)"
	}
	return fmt.Sprintf(`/* list_pending */ SELECT destination, attempted, id FROM deliveries
		WHERE queue = $1 AND %s AND account = $2 AND %s
		ORDER BY destination, attempted, id LIMIT %d`,
		indexCondition, position, sink.PendingBatchSize)
}

// VisitPending implements sink.Queue. The deliveries of an account are in five index ranges per
// queue: one range of deferred deliveries, and one range of ready deliveries for each priority.
func (s *Store) VisitPending(
	ctx context.Context, filter sink.PendingFilter, visit func([]*sink.Delivery) error,
) error {
	// Until the store has connected, this process owns no queue, and no query would fail.
	if !s.ready.Load() {
		return fmt.Errorf("list_pending: %w", s.unavailableError())
	}
	indexConditions := []string{"isfinite(due_at)"}
	if !filter.DeferredOnly {
		for priority := range message.NumPriorities {
			indexConditions = append(indexConditions,
				fmt.Sprintf("priority = %d AND due_at = '-infinity'", priority))
		}
	}
	for _, queue := range s.Ownership().Queues {
		for _, condition := range indexConditions {
			sql := listPendingSQL(condition, filter.Destination != "")
			if err := s.visitIndexRange(ctx, sql, queue, filter, visit); err != nil {
				return err
			}
		}
	}
	return nil
}

// visitIndexRange runs a statement from listPendingSQL until the statement's range is exhausted.
func (s *Store) visitIndexRange(
	ctx context.Context, sql string, queue sink.QueueID, filter sink.PendingFilter,
	visit func([]*sink.Delivery) error,
) error {
	for after := (pendingKey{Destination: filter.Destination}); ; {
		keys, err := queryInTx(ctx, s.database, "list_pending", pgx.RowToStructByPos[pendingKey],
			sql, queue, filter.Account, after.Destination, after.Attempted, after.ID)
		if err != nil {
			return err
		}
		ids := make([]message.ID, len(keys))
		for i, key := range keys {
			ids[i], after = key.ID, key
		}
		err = sink.VisitOwnedDeliveries(ctx, s, ids, visit)
		if err != nil || len(keys) < sink.PendingBatchSize {
			return err
		}
	}
}

// findOwnedDeliveriesSQL reads the deliveries $1 that are in the queues $2. OFFSET 0 makes the
// planner look up each delivery in the primary key, whatever the statistics say.
const findOwnedDeliveriesSQL = "/* find_deliveries */ SELECT " + deliveryColumns + `
	FROM unnest($1::uuid[]) wanted
	CROSS JOIN LATERAL (SELECT * FROM deliveries WHERE id = wanted OFFSET 0) d
	WHERE queue = ANY($2)`

// FindOwnedDeliveries implements sink.Queue.
func (s *Store) FindOwnedDeliveries(
	ctx context.Context, ids []message.ID,
) (deliveries []*sink.Delivery, rest []message.ID, err error) {
	if len(ids) == 0 {
		return nil, nil, nil
	}
	return s.readDeliveries(ctx, "find_deliveries",
		findOwnedDeliveriesSQL, ids, s.Ownership().Queues)
}
