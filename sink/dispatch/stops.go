package dispatch

import (
	"context"
	"errors"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// Stops is this node's copy of the journal of stops (package raftstate/stop). The rules for the
// methods of Policy apply to all but BeforeAttempt.
type Stops interface {
	// BeforeAttempt returns r's state, as canceled or suppressed if a stop forbids sending r. It
	// may read the store. After an error, r must wait.
	BeforeAttempt(ctx context.Context, r *message.Record) (message.State, error)
	// LastStopOf returns 0 if no stop concerns r, or else a number that each new one changes.
	LastStopOf(r *message.Record) uint64
	// IsBeingCanceled reports whether r is left to the request that is canceling its campaign.
	IsBeingCanceled(r *message.Record) bool
}

// ErrFallbackBarred means that a message must return from its fallback to its own provider.
var ErrFallbackBarred = errors.New("the recipient has opted out at the message's own provider")

// checkStops returns the change that the stops make to a delivery. If they allow an attempt, the
// change can still leave out some of an email's recipients.
func (d *Dispatcher) checkStops(
	ctx context.Context, delivery *sink.Delivery,
) (c sink.DeliveryChange, isForbidden bool) {
	state, err := d.cfg.Stops.BeforeAttempt(ctx, &delivery.Record)
	isExpired := !delivery.ExpiresAt.IsZero() && !time.Now().Before(delivery.ExpiresAt)
	switch {
	case err != nil && isExpired: // a deferral would be due at once
		d.mu.Lock()
		defer d.mu.Unlock()
		return d.changeForExpiryLocked(delivery), true
	case errors.Is(err, ErrFallbackBarred) && !mayHaveBeenSent(&state):
		c = newFallbackChannelChange(delivery, d.ownProviderOf(&delivery.Record))
		scheduleRetry(&c, sink.HoldReasonRetry, maxOutageBackoff, 0)
		return c, true
	case errors.Is(err, ErrFallbackBarred): // only a report or the TTL can end the message
		return newDeferral(delivery, sink.HoldReasonRetry, deliveryReportTimeout), true
	case err != nil:
		return newDeferral(delivery, sink.HoldReasonRetry, maxPause+d.jitter.Below(maxPause)), true
	}
	return sink.DeliveryChange{Delivery: delivery, State: state}, !state.Status.IsPending()
}

// cancelRetryIfStopped returns c, unless that schedules a retry of a message that is canceled.
func (d *Dispatcher) cancelRetryIfStopped(
	e *cacheEntry, c sink.DeliveryChange,
) sink.DeliveryChange {
	if c.State.Status == message.Queued && d.cfg.Stops.LastStopOf(&c.Record) != 0 {
		stopped, _ := d.checkStops(e.attempts.ctx, deliveryWithNewState(c))
		if stopped.State.Status == message.Canceled {
			return sink.DeliveryChange{Delivery: e.Delivery, State: stopped.State}
		}
	}
	return c
}

// startScreeningLocked starts to screen q if a new stop concerns its next delivery, and reports
// whether q is being screened. See "Stops" in the package comment.
func (d *Dispatcher) startScreeningLocked(q *deliverySubqueue) bool {
	if q.isScreening || !d.isRunningLocked() {
		return q.isScreening
	}

	var deliveries []*sink.Delivery
	for _, e := range q.entries {
		if last := d.cfg.Stops.LastStopOf(&e.Record); last != e.screenedStop &&
			!d.cfg.Stops.IsBeingCanceled(&e.Record) {
			e.screenedStop, deliveries = last, append(deliveries, e.Delivery)
		} else if len(deliveries) == 0 {
			return false
		}
	}

	if q.isScreening = len(deliveries) > 0; q.isScreening {
		attempts, read := d.attempts, d.beginStoreOpLocked()
		attempts.active.Go(func() {
			d.finishScreening(q, read, d.screen(attempts.ctx, q.Account, read, deliveries))
		})
	}
	return q.isScreening
}

// screen records the changes of the deliveries whose attempts are forbidden. Those that it cannot
// check within maxPause are left to their attempts, which can check them concurrently.
func (d *Dispatcher) screen(
	ctx context.Context, account string, read *inFlightStoreOp, deliveries []*sink.Delivery,
) error {
	checkCtx, cancel := context.WithTimeout(ctx, maxPause)
	defer cancel()
	changes := map[*sink.Delivery]sink.DeliveryChange{}
	for _, delivery := range deliveries {
		if c, isForbidden := d.checkStops(checkCtx, delivery); checkCtx.Err() != nil {
			break
		} else if isForbidden {
			changes[delivery] = c
		}
	}
	if len(changes) == 0 {
		return nil
	}

	if err := d.bulkBatchSlots.Acquire(ctx, account, 1); err != nil {
		return err
	}
	defer d.bulkBatchSlots.Release(account, 1)
	revise := func(delivery *sink.Delivery) (sink.DeliveryChange, bool) {
		c, ok := changes[delivery] // not if it has changed and was read again
		return c, ok
	}
	return d.reviseDeliveries(ctx, read, deliveries, revise, func([]sink.DeliveryChange) {})
}

func (d *Dispatcher) finishScreening(q *deliverySubqueue, read *inFlightStoreOp, err error) {
	defer d.startAttempts()
	d.mu.Lock()
	defer d.mu.Unlock()

	delete(d.inFlightStoreOps, read)
	if err != nil { // the deliveries have left the cache
		q.cache().markSubqueuePartiallyCached(q.Subqueue)
		q.cache().extendPause(q, time.Now().Add(maxPause))
	}
	q.isScreening = false
	if err == nil {
		d.startScreeningLocked(q)
	}
	q.cache().refreshSubqueueState(q)
}
