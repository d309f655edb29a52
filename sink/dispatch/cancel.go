package dispatch

import (
	"context"
	"errors"
	"slices"

	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// Errors that Dispatcher.Cancel returns.
var (
	// An attempt has already started.
	ErrTooLateToCancel = errors.New("too late to cancel")
	// ErrNotQueueOwner means that another node owns the message's queue. Only that node can cancel
	// the message.
	ErrNotQueueOwner = errors.New("message is queued on another node")
)

// Cancel cancels a message in one of this process's queues, and returns the updated record. If
// Cancel returns no error, no attempt will start for the message, because cancellation and the
// start of an attempt are decided under the same lock. The record's MaybeSent field says whether an
// earlier attempt may have sent the message.
//
// The possible errors are:
//   - ErrTooLateToCancel, if an attempt has started.
//   - ErrNotQueueOwner, if another node owns the message's queue.
//   - sink.ErrNotFound, if the message has no pending delivery. The caller can then read the
//     message's current status from the store.
//   - Any error from the store.
func (d *Dispatcher) Cancel(ctx context.Context, id message.ID) (r message.Record, err error) {
	d.mu.Lock()
	ok := d.reserveMessageLocked(id)
	d.mu.Unlock()
	if !ok {
		return r, ErrTooLateToCancel
	}
	defer func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		switch {
		case err == nil:
			d.finalStates.add(id, r.State)
		case !errors.Is(err, sink.ErrNotFound):
			// The message is no longer cached, but may still be pending in the store. If the next
			// scan of the store finds the message, that is not an anomaly.
			d.suppressAnomalyReportsLocked()
		}
		d.removeCacheEntryLocked(id)
	}()
	delivery, _, err := d.cfg.Queue.FindDelivery(ctx, id)
	switch {
	case err != nil:
		return r, err
	case !slices.Contains(d.cfg.Queue.Ownership().Queues, delivery.Queue):
		return r, ErrNotQueueOwner
	case delivery.Record.Status == message.Sending: // the queue's previous owner started an attempt
		return r, ErrTooLateToCancel
	}
	r = delivery.Record
	r.State = r.State.AsCanceled()
	return r, d.cfg.Queue.RecordChanges(ctx,
		[]sink.DeliveryChange{{Delivery: delivery, State: r.State}})
}

// CancelAll cancels an account's pending messages in the queues that this process owns, and counts
// the canceled messages. Status callbacks are not canceled, because the account needs
// them to learn about the cancellations.
func (d *Dispatcher) CancelAll(ctx context.Context, account string) (message.CancelCounts, error) {
	cancelDelivery := func(delivery *sink.Delivery) (sink.DeliveryChange, bool) {
		return changeForCanceledMessage(delivery), !delivery.Record.IsCallback
	}
	return d.updatePendingMessages(ctx, account, cancelDelivery)
}

// DestinationChanged must be called when a destination's configuration has changed. It re-evaluates
// the account's pending messages to that destination. If the destination was deleted, the messages
// are canceled. Otherwise they all become ready to send immediately, even if an earlier response
// had deferred them. Without this call, the change would affect each message only at the message's
// next attempt.
func (d *Dispatcher) DestinationChanged(ctx context.Context, account, destination string) error {
	_, exists := d.cfg.ResolveBreakerService(destination)
	d.mu.Lock()
	d.channelForDestinationLocked(destination).resetDestinationThrottling(account, destination)
	d.mu.Unlock()
	revise := func(delivery *sink.Delivery) (sink.DeliveryChange, bool) {
		r := &delivery.Record
		switch {
		case r.Destination != destination:
			return sink.DeliveryChange{}, false
		case !exists:
			return changeForCanceledMessage(delivery), true
		}
		waitsForRetry := r.Status == message.Queued && !r.NextAttemptAt.IsZero()
		return newStateChange(delivery), waitsForRetry
	}
	_, err := d.updatePendingMessages(ctx, account, revise)
	retry.TrySignal(d.wakeReader)
	d.startAttempts()
	return err
}

// updatePendingMessages applies revise to each of an account's pending messages in the queues that
// this process owns. It records the changes in the store and counts the cancellations. If a
// message has an attempt in flight, revise is applied after the attempt, provided that the message
// is then still queued.
func (d *Dispatcher) updatePendingMessages(
	ctx context.Context, account string, revise updateDeliveryFunc,
) (counts message.CancelCounts, err error) {
	d.mu.Lock()
	// First attach revise to each in-flight message, so that revise runs when the message's attempt
	// ends. The VisitPending call below cannot be relied on for these messages, because it may
	// return a state that the attempt has since made stale.
	for _, entry := range d.entries {
		if entry.isInFlight() && entry.Record.Account == account {
			entry.changesAfterAttempt = append(entry.changesAfterAttempt, revise)
		}
	}
	d.mu.Unlock()
	err = d.cfg.Queue.VisitPending(ctx, account, func(deliveries []*sink.Delivery) error {
		var batch []sink.DeliveryChange
		d.mu.Lock()
		for _, delivery := range deliveries {
			c, wasRevised := revise(delivery)
			entry := d.entries[delivery.Record.ID]
			switch {
			case !wasRevised:
			case entry != nil && entry.isInFlight():
				entry.changesAfterAttempt = append(entry.changesAfterAttempt, revise)
			case delivery.Record.Status != message.Sending:
				if ok := d.reserveMessageLocked(delivery.Record.ID); ok {
					batch = append(batch, c)
				}
			}
		}
		d.mu.Unlock()
		if len(batch) == 0 {
			return nil
		}
		if err := d.cfg.Queue.RecordChanges(ctx, batch); err != nil {
			d.mu.Lock()
			defer d.mu.Unlock()
			for _, c := range batch {
				d.removeCacheEntryLocked(c.Record.ID)
			}
			// The write failed, so the messages may still be pending in the store, although they
			// are no longer cached. A scan of the store reports pending messages that are missing
			// from the cache as anomalies. Turn that off for the next scan.
			d.suppressAnomalyReportsLocked()
			return err
		}
		for i := range batch {
			counts.Count(&batch[i].State)
		}
		d.onChangesRecorded(batch)
		return nil
	})
	return counts, err
}

// EvictFromCache removes messages from the cache after the store has deleted their deliveries.
// Attempts in flight continue, but are not retried.
func (d *Dispatcher) EvictFromCache(ids []message.ID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, id := range ids {
		if ok := d.reserveMessageLocked(id); ok {
			d.removeCacheEntryLocked(id)
		} else {
			d.entries[id].deletedFromStore = true
		}
	}
}
