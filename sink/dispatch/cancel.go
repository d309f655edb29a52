package dispatch

import (
	"context"
	"errors"
	"slices"

	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// These say why a message can't be canceled here.
var (
	ErrTooLate  = errors.New("too late to cancel")             // an attempt has begun, or ended
	ErrNotOwner = errors.New("another node sends the message") // that node has to decide
)

// Cancel cancels a message that stands in a queue of this process, and returns it as it is then. If
// Cancel returns no error, the message is never sent. This is decided under the lock under which
// attempts begin: ErrTooLate means that one has begun. Other errors are ErrNotOwner, those of the
// store, and sink.ErrNotFound if nothing is left to be sent: then the store knows what became of
// the message.
func (d *Dispatcher) Cancel(ctx context.Context, id message.ID) (r message.Record, err error) {
	d.mu.Lock()
	ok := d.reserveEntryLocked(id)
	d.mu.Unlock()
	if !ok {
		return r, ErrTooLate
	}
	defer func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		switch {
		case err == nil:
			d.finalStates.add(id, r.State)
		case !errors.Is(err, sink.ErrNotFound):
			d.expectUnannouncedLocked() // the next scan will find the message again
		}
		d.releaseEntryLocked(id)
	}()
	delivery, _, err := d.cfg.Queue.FindDelivery(ctx, id)
	switch {
	case err != nil:
		return r, err
	case !slices.Contains(d.cfg.Queue.Ownership().Queues, delivery.Queue):
		return r, ErrNotOwner
	case delivery.Record.Status == message.Sending: // since before this process had the queue
		return r, ErrTooLate
	}
	r = delivery.Record
	r.State = r.State.AsCanceled()
	return r, d.cfg.Queue.RecordChanges(ctx, []sink.Change{{Delivery: delivery, State: r.State}})
}

// CancelAll cancels the messages of an account that wait in the queues of this process, and returns
// how many these were. Callbacks are still sent, because they also tell what was canceled.
func (d *Dispatcher) CancelAll(ctx context.Context, account string) (n int, err error) {
	return d.revisePending(ctx, account, func(delivery *sink.Delivery) (sink.Change, bool) {
		return canceledChange(delivery), !delivery.Record.IsCallback
	})
}

// DestinationChanged looks again at the messages of an account that wait for a destination, because what is
// behind it has changed. If it was deleted, they are canceled. Otherwise all of them may be tried
// at once, whatever was answered before. Without Moved, each of them learns that when its own time
// comes.
func (d *Dispatcher) DestinationChanged(ctx context.Context, account, destination string) error {
	_, exists := d.cfg.ResolveService(destination)
	d.mu.Lock()
	d.channelForLocked(destination).resetDestination(account, destination)
	d.mu.Unlock()
	_, err := d.revisePending(ctx, account, func(delivery *sink.Delivery) (sink.Change, bool) {
		r := &delivery.Record
		switch {
		case r.Destination != destination:
			return sink.Change{}, false
		case !exists:
			return canceledChange(delivery), true
		}
		waitsForRetry := r.Status == message.Queued && !r.NextAttemptAt.IsZero()
		return newChange(delivery), waitsForRetry
	})
	retry.Signal(d.wakeReader)
	d.startAttempts()
	return err
}

// revisePending records a change of each message of an account that waits in the queues of this process,
// and returns how many these were. One whose attempt has begun is changed after that, if it waits
// again.
func (d *Dispatcher) revisePending(
	ctx context.Context, account string, revise revisionFunc,
) (n int, err error) {
	d.mu.Lock()
	for _, entry := range d.entries { // the store's list may be older than their outcomes
		if entry.isInFlight() && entry.Record.Account == account {
			entry.pendingRevisions = append(entry.pendingRevisions, revise)
		}
	}
	d.mu.Unlock()
	err = d.cfg.Queue.VisitPending(ctx, account, func(deliveries []*sink.Delivery) error {
		var batch []sink.Change
		d.mu.Lock()
		for _, delivery := range deliveries {
			c, applies := revise(delivery)
			entry := d.entries[delivery.Record.ID]
			switch {
			case !applies:
			case entry != nil && entry.isInFlight():
				entry.pendingRevisions = append(entry.pendingRevisions, revise)
			case delivery.Record.Status != message.Sending:
				if ok := d.reserveEntryLocked(delivery.Record.ID); ok {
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
				d.releaseEntryLocked(c.Record.ID)
			}
			d.expectUnannouncedLocked() // the next scan will find the messages again
			return err
		}
		n += len(batch)
		d.onRecorded(batch)
		return nil
	})
	return n, err
}

// Evict removes messages from memory whose deliveries the store has deleted. Attempts under way go
// on, but are not repeated.
func (d *Dispatcher) Evict(ids []message.ID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, id := range ids {
		if ok := d.reserveEntryLocked(id); ok {
			d.releaseEntryLocked(id)
		} else {
			d.entries[id].deletedFromStore = true
		}
	}
}
