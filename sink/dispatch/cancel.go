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
	ok := d.reserveLocked(id)
	d.mu.Unlock()
	if !ok {
		return r, ErrTooLate
	}
	defer func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		switch {
		case err == nil:
			d.ends.add(id, r.State)
		case !errors.Is(err, sink.ErrNotFound):
			d.excuseLocked() // the next scan will find the message again
		}
		d.releaseLocked(id)
	}()
	x, _, err := d.cfg.Queue.FindDelivery(ctx, id)
	switch {
	case err != nil:
		return r, err
	case !slices.Contains(d.cfg.Queue.Ownership().Queues, x.Queue):
		return r, ErrNotOwner
	case x.Record.Status == message.Sending: // since before this process had the queue
		return r, ErrTooLate
	}
	r = x.Record
	r.State = r.State.AsCanceled()
	return r, d.cfg.Queue.RecordChanges(ctx, []sink.Change{{Delivery: x, State: r.State}})
}

// CancelAll cancels the messages of an account that wait in the queues of this process, and returns
// how many these were. Callbacks are still sent, because they also tell what was canceled.
func (d *Dispatcher) CancelAll(ctx context.Context, account string) (n int, err error) {
	return d.revise(ctx, account, func(x *sink.Delivery) (sink.Change, bool) {
		return canceled(x), !x.Record.IsCallback
	})
}

// Moved looks again at the messages of an account that wait for a destination, because what is
// behind it has changed. If it was deleted, they are canceled. Otherwise all of them may be tried
// at once, whatever was answered before. Without Moved, each of them learns that when its own time
// comes.
func (d *Dispatcher) Moved(ctx context.Context, account, destination string) error {
	_, there := d.cfg.Service(destination)
	d.mu.Lock()
	d.channelLocked(destination).moved(account, destination)
	d.mu.Unlock()
	_, err := d.revise(ctx, account, func(x *sink.Delivery) (sink.Change, bool) {
		r := &x.Record
		switch {
		case r.Destination != destination:
			return sink.Change{}, false
		case !there:
			return canceled(x), true
		}
		waitsForRetry := r.Status == message.Queued && !r.NextAttemptAt.IsZero()
		return change(x), waitsForRetry
	})
	retry.Signal(d.toRead)
	d.start()
	return err
}

// revise records a change of each message of an account that waits in the queues of this process,
// and returns how many these were. One whose attempt has begun is changed after that, if it waits
// again.
func (d *Dispatcher) revise(
	ctx context.Context, account string, changeOf revision,
) (n int, err error) {
	d.mu.Lock()
	for _, i := range d.items { // the store's list may be older than their outcomes
		if i.underWay() && i.Record.Account == account {
			i.revisions = append(i.revisions, changeOf)
		}
	}
	d.mu.Unlock()
	err = d.cfg.Queue.VisitPending(ctx, account, func(all []*sink.Delivery) error {
		var group []sink.Change
		d.mu.Lock()
		for _, x := range all {
			c, changes := changeOf(x)
			i := d.items[x.Record.ID]
			switch {
			case !changes:
			case i != nil && i.underWay():
				i.revisions = append(i.revisions, changeOf)
			case x.Record.Status != message.Sending:
				if ok := d.reserveLocked(x.Record.ID); ok {
					group = append(group, c)
				}
			}
		}
		d.mu.Unlock()
		if len(group) == 0 {
			return nil
		}
		if err := d.cfg.Queue.RecordChanges(ctx, group); err != nil {
			d.mu.Lock()
			defer d.mu.Unlock()
			for _, c := range group {
				d.releaseLocked(c.Record.ID)
			}
			d.excuseLocked() // the next scan will find the messages again
			return err
		}
		n += len(group)
		d.recorded(group)
		return nil
	})
	return n, err
}

// Forget removes messages from memory whose deliveries the store has deleted. Attempts under way go
// on, but are not repeated.
func (d *Dispatcher) Forget(ids []message.ID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, id := range ids {
		if ok := d.reserveLocked(id); ok {
			d.releaseLocked(id)
		} else {
			d.items[id].forgotten = true
		}
	}
}
