package drain

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const cancelPollInterval = 10 * time.Millisecond // how often a cancellation looks whether the store has answered

// Cancel cancels a message that is still in the log, and returns it as it is then. If it is too
// late, that has another status. The error is sink.ErrNotFound if the store has the message
// already. After any other error, the message may be canceled or not.
func (d *Drain) Cancel(ctx context.Context, id message.ID) (message.Record, error) {
	for {
		e, err := d.cfg.Log.Lookup(id)
		if err != nil {
			return message.Record{}, err
		}
		r, err := e.Record()
		if err != nil || !r.Status.IsPending() && r.Status != message.Canceled {
			return r, err
		}
		if id.Compare(d.cfg.LastIDAtStartup) <= 0 {
			stored, err := d.cfg.Store.Get(ctx, r.Account, id)
			if !errors.Is(err, sink.ErrNotFound) {
				return cancelResult(stored, err)
			}
		}
		if !d.tryMarkCanceled(id) {
			if err := retry.Wait(ctx, cancelPollInterval); err != nil {
				return message.Record{}, err
			}
			continue
		}
		r.State = r.State.AsCanceled()
		if err := d.cfg.Log.UpdateState(ctx, id, r.State.AppendEncoded(nil)); err != nil {
			d.mu.Lock()
			delete(d.pendingCancels, id)
			d.mu.Unlock()
			return message.Record{}, err
		}
		if d.cfg.IsUnreplicated == nil || d.cfg.IsUnreplicated(id) {
			return r, nil
		}
		e.Progress = r.State.AppendEncoded(nil)
		if err := d.StoreEntries(ctx, []message.Entry{e}, false); err != nil {
			return r, fmt.Errorf("%w: another node may have the message, and the store is down: %w", message.ErrUnavailable, err)
		}
		return cancelResult(d.cfg.Store.Get(ctx, r.Account, id))
	}
}

// cancelResult turns the store's version of a message into the result of Cancel. A message that
// still waits there is for the dispatcher to cancel.
func cancelResult(stored message.Record, err error) (message.Record, error) {
	if err == nil && stored.Status.IsPending() {
		return message.Record{}, sink.ErrNotFound
	}
	return stored, err
}

// tryMarkCanceled has a message stored as canceled. It returns false if the store may already have the
// message as it was.
func (d *Drain) tryMarkCanceled(id message.ID) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	for b := range d.inFlight {
		if slices.ContainsFunc(b.records, func(r message.Record) bool { return r.ID == id }) {
			return false
		}
	}
	d.pendingCancels[id] = true
	return true
}
