package dispatch

import (
	"context"
	"slices"

	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// maxConcurrentBulkBatches is how many batches of bulk updates may be in progress at once. A bulk
// update changes many pending messages; see CancelAll and DestinationChanged. The accounts share
// the slots fairly, so that an update of a million messages delays no other account's update.
const maxConcurrentBulkBatches = 4

// bulkUpdate is a change to all pending messages that a filter selects.
type bulkUpdate struct {
	filter sink.PendingFilter
	revise updateDeliveryFunc
	// coversNewAttempts means that revise also applies after the attempts that start while the
	// update runs. Such an attempt can move a delivery into a part of the queue that the update has
	// already read.
	coversNewAttempts bool
	onBatchRecorded   func(message.CancelCounts) // receives the counts of the batch's cancellations
}

// applyAfterAttempt postpones the update of an in-flight delivery until the attempt has ended.
func (u *bulkUpdate) applyAfterAttempt(entry *cacheEntry) {
	if u.filter.MatchesAccountAndDestination(&entry.Record) {
		entry.changesAfterAttempt = append(entry.changesAfterAttempt, u.revise)
	}
}

func reviseToCanceled(delivery *sink.Delivery) (sink.DeliveryChange, bool) {
	return changeForCanceledMessage(delivery), true
}

// CancelAll cancels an account's pending messages in the queues that this process owns. It works in
// batches, and calls onCanceled with the counts of each batch once the batch is stored. Status
// callbacks are not canceled, because the account needs them to learn about the cancellations.
func (d *Dispatcher) CancelAll(
	ctx context.Context, account string, onCanceled func(message.CancelCounts),
) error {
	return d.runBulkUpdate(ctx, &bulkUpdate{
		filter: sink.PendingFilter{Account: account},
		revise: func(delivery *sink.Delivery) (sink.DeliveryChange, bool) {
			return changeForCanceledMessage(delivery), !delivery.Record.IsCallback
		},
		coversNewAttempts: true,
		onBatchRecorded:   onCanceled,
	})
}

// CancelBatch cancels those of the given messages that wait in the queues that this process owns,
// and passes their envelopes to onCanceled once that is stored. Their MaybeSent says whether an
// earlier attempt, or a node that has taken over the queue, may have sent them. A message with an
// attempt in flight is not passed on, but is canceled if the attempt leaves it pending. The batches
// use the share of the given account, which is empty for an operator.
func (d *Dispatcher) CancelBatch(
	ctx context.Context, account string, ids []message.ID, onCanceled func(message.Record),
) error {
	collect := func(changes []sink.DeliveryChange) {
		for _, c := range changes {
			onCanceled(deliveryWithNewState(c).Record)
		}
	}
	for batch := range slices.Chunk(ids, sink.PendingBatchSize) {
		if err := d.bulkBatchSlots.Acquire(ctx, account, 1); err != nil {
			return err
		}
		err := d.readAndReviseDeliveries(ctx, batch, reviseToCanceled, collect)
		d.bulkBatchSlots.Release(account, 1)
		if err != nil {
			return err
		}
	}
	return nil
}

// DestinationChanged must be called when a destination's configuration has changed. It re-evaluates
// the account's pending messages to that destination. If the destination was deleted, the messages
// are canceled. Otherwise they all become ready to send immediately, even if an earlier response
// had deferred them. Without this call, the change would affect each message only at the message's
// next attempt.
//
// Only the deliveries to that destination are read, and ready deliveries only if the destination
// was deleted. Calls for different destinations may run concurrently.
func (d *Dispatcher) DestinationChanged(ctx context.Context, account, destination string) error {
	_, exists := d.cfg.Policy.ResolveBreakerService(sink.ParseRoute(destination))
	d.mu.Lock()
	if c := d.channelForDestinationLocked(destination); c != nil {
		c.resetDestinationThrottling(account, destination)
	}
	d.mu.Unlock()

	sendReadyDeliveries := func() {
		retry.TrySignal(d.wakeReader)
		d.startAttempts()
	}
	sendReadyDeliveries()

	update := &bulkUpdate{
		filter: sink.PendingFilter{
			Account: account, Destination: destination, DeferredOnly: exists,
		},
		revise:            reviseToCanceled,
		coversNewAttempts: !exists,
		onBatchRecorded:   func(message.CancelCounts) { sendReadyDeliveries() },
	}
	if exists {
		update.revise = func(delivery *sink.Delivery) (sink.DeliveryChange, bool) {
			r := &delivery.Record
			waitsForRetry := r.Status == message.Queued && !r.NextAttemptAt.IsZero()
			return newStateChange(delivery), waitsForRetry
		}
	}

	return d.runBulkUpdate(ctx, update)
}

// runBulkUpdate applies u to the pending messages in the queues that this process owns, and records
// the changes in the store. If a message has an attempt in flight, the update is applied after the
// attempt, provided that the message is then still queued.
func (d *Dispatcher) runBulkUpdate(ctx context.Context, u *bulkUpdate) error {
	d.mu.Lock()
	// The VisitPending call below cannot be relied on for the messages that are in flight, because
	// it may return a state that the attempt has since made stale.
	for _, entry := range d.resources.entries {
		if entry.isInFlight() {
			u.applyAfterAttempt(entry)
		}
	}
	if u.coversNewAttempts {
		d.updatesForNewAttempts[u] = true
	}
	d.mu.Unlock()
	defer func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		delete(d.updatesForNewAttempts, u)
	}()

	account, heldSlots := u.filter.Account, int64(0)
	defer func() { d.bulkBatchSlots.Release(account, heldSlots) }()
	var read *inFlightStoreOp // the read of the current batch
	defer func() { d.endStoreOp(read) }()

	// The slot is released after each batch, so that waiting updates take turns.
	beginBatch := func() error {
		d.endStoreOp(read)
		d.bulkBatchSlots.Release(account, heldSlots)
		heldSlots = 0
		err := d.bulkBatchSlots.Acquire(ctx, account, 1)
		if err == nil {
			heldSlots, read = 1, d.beginStoreOp()
		}
		return err
	}

	if err := beginBatch(); err != nil {
		return err
	}
	return d.cfg.Queue.VisitPending(ctx, u.filter, func(deliveries []*sink.Delivery) error {
		var counts message.CancelCounts
		count := func(changes []sink.DeliveryChange) {
			for i := range changes {
				counts.Count(&changes[i].State)
			}
		}
		if err := d.reviseDeliveries(ctx, read, deliveries, u.revise, count); err != nil {
			return err
		}
		u.onBatchRecorded(counts)
		return beginBatch()
	})
}

func (d *Dispatcher) beginStoreOp() *inFlightStoreOp {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.beginStoreOpLocked()
}

func (d *Dispatcher) endStoreOp(op *inFlightStoreOp) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.inFlightStoreOps, op)
}

// readAndReviseDeliveries reads the deliveries of the given messages from this process's queues,
// and passes them to reviseDeliveries.
func (d *Dispatcher) readAndReviseDeliveries(
	ctx context.Context, ids []message.ID, revise updateDeliveryFunc,
	onRecorded func([]sink.DeliveryChange),
) (err error) {
	for len(ids) > 0 && err == nil {
		var deliveries []*sink.Delivery
		read := d.beginStoreOp()
		deliveries, ids, err = d.cfg.Queue.FindOwnedDeliveries(ctx, ids)
		if err == nil {
			err = d.reviseDeliveries(ctx, read, deliveries, revise, onRecorded)
		}
		d.endStoreOp(read)
	}
	return err
}

// reviseDeliveries applies revise to the deliveries that the store operation read has returned,
// records the changes, and passes them to onRecorded. For a delivery with an attempt in flight,
// revise is postponed until the attempt has ended. A delivery that has changed since read began is
// read again, because the message may have been sent or canceled in the meantime. If another caller
// has reserved a delivery, reviseDeliveries waits for that reservation to end and reads the
// delivery again.
func (d *Dispatcher) reviseDeliveries(
	ctx context.Context, read *inFlightStoreOp, deliveries []*sink.Delivery,
	revise updateDeliveryFunc, onRecorded func([]sink.DeliveryChange),
) error {
	var batch []sink.DeliveryChange
	var staleIDs []message.ID
	var otherReservations []<-chan struct{}

	d.mu.Lock()
	for _, delivery := range deliveries {
		c, wasRevised := revise(delivery)
		if wasRevised {
			d.addStalledAttemptsLocked(&c)
		}
		entry := d.resources.entries[delivery.Record.ID]
		switch {
		case read.changedDeliveryIDs[delivery.Record.ID]:
			staleIDs = append(staleIDs, delivery.Record.ID)
		case !wasRevised:
		case entry != nil && entry.isInFlight():
			entry.changesAfterAttempt = append(entry.changesAfterAttempt, revise)
		case delivery.Record.Status == message.Sending:
		case d.reserveMessageLocked(delivery.Record.ID):
			batch = append(batch, c)
		default:
			staleIDs = append(staleIDs, delivery.Record.ID)
			otherReservations = append(otherReservations, entry.removalSignal())
		}
	}
	d.mu.Unlock()

	if err := d.recordReservedChanges(ctx, batch); err != nil {
		return err
	}
	onRecorded(batch)

	// This caller's own reservations have ended, so two callers cannot wait for each other.
	for _, ended := range otherReservations {
		select {
		case <-ended:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}

	return d.readAndReviseDeliveries(ctx, staleIDs, revise, onRecorded)
}

// recordReservedChanges records changes in one transaction, and ends the reservations that
// reserveMessageLocked has made for their messages.
func (d *Dispatcher) recordReservedChanges(ctx context.Context, batch []sink.DeliveryChange) error {
	if len(batch) == 0 {
		return nil
	}
	defer d.startAttempts()
	err := d.recordAndCheckLease(ctx, batch)
	if err == nil {
		d.onChangesRecorded(batch)
		return nil
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	for _, c := range batch {
		d.removeCacheEntryLocked(c.Record.ID)
	}
	d.suppressAnomalyReportsLocked() // the next scan of the store may find the messages
	return err
}
