package delivery

import (
	"context"
	"time"

	"forebay/sink"
	"forebay/sink/dispatch"
)

// Stops is implemented by stops.Service.
type Stops interface {
	dispatch.Stops
	AwaitLifts(ctx context.Context) error
	AreReportsWaiting(ctx context.Context) bool
}

// queueAfterLifts is a queue whose scheduled messages become due only once the lists have every
// START, and the store has every report, which may cancel a fallback message. After an outage or a
// failover, the dispatcher can reach the store before those do.
type queueAfterLifts struct {
	sink.Queue
	stops Stops
}

const reportCheckInterval = 100 * time.Millisecond

// MarkDueDeliveriesReady implements sink.Queue.
func (q queueAfterLifts) MarkDueDeliveriesReady(
	ctx context.Context, limit int,
) (ready []*sink.Delivery, nextDue time.Duration, err error) {
	if q.stops.AreReportsWaiting(ctx) {
		return nil, reportCheckInterval, nil
	}
	if err := q.stops.AwaitLifts(ctx); err != nil {
		return nil, -1, err
	}
	return q.Queue.MarkDueDeliveriesReady(ctx, limit)
}
