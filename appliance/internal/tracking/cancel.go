package tracking

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"forebay/httpapi"
	"forebay/raftstate/stop"
	"forebay/sink"
	"forebay/wal/message"
)

// A cancellation has two steps. The journal of stops keeps the message from being sent. The node
// that owns the message's queue then gives it the status canceled, unless an attempt is in flight.

const (
	cancelTimeout = 5 * time.Second // of one step
	// drainTimeout is how long a cancellation waits for its message to leave the WAL.
	drainTimeout = time.Second
)

// Cancel implements httpapi.MessageService. It covers an event's deliveries and a message's
// fallback. If id is a second ID, Cancel cancels and returns the original.
func (t *Tracker) Cancel(ctx context.Context, accountID string, id message.ID) (message.Record, error) {
	ctx = context.WithoutCancel(ctx) // a client need not wait for the response
	found, parts, findErr := t.findParts(ctx, accountID, id)
	if errors.Is(findErr, message.ErrNotFound) {
		return found, findErr
	}
	// Clients cancel the last login code before each new one, so most messages have finished.
	if findErr == nil && !slices.ContainsFunc(parts, isUnfinishedOrCanceled) {
		return found, httpapi.ErrNotCancelable
	}

	recordErr := t.cfg.Stops.Record(ctx, t.newStop(accountID, id, &found))
	if errors.Is(recordErr, httpapi.ErrTooManyStops) {
		return found, recordErr
	}

	r, err := t.CancelStored(ctx, accountID, id)
	if r.ID.IsZero() {
		r = found
	}
	switch isNodeSilent := errors.Is(err, httpapi.ErrNodeUnreachable) && t.cfg.Store.Health().Up; {
	case errors.Is(err, message.ErrNotFound), isNodeSilent:
		return r, err // such a node may be cut off from the journal, and still be sending
	case err != nil && !errors.Is(err, httpapi.ErrNotCancelable):
		return r, cmp.Or(pendingIfRecorded(recordErr), err)
	case !t.mayBeQueuedAgain(ctx, &r):
		return r, err
	case err != nil:
		return r, cmp.Or(pendingIfRecorded(recordErr), httpapi.ErrStillPending)
	}
	return r, pendingIfRecorded(recordErr)
}

func pendingIfRecorded(recordErr error) error {
	if recordErr != nil {
		return nil
	}
	return httpapi.ErrCancelPending
}

// findParts returns a message, and the messages that could be sent for it. After an error, the
// former may be zero.
func (t *Tracker) findParts(
	ctx context.Context, accountID string, id message.ID,
) (r message.Record, parts []message.Record, err error) {
	ctx, cancel := context.WithTimeout(ctx, cancelTimeout)
	defer cancel()
	if r, err = t.findWithDeliveries(ctx, accountID, id, storedEnvelope); err != nil {
		return r, nil, err
	}
	parts = append(parts, r)
	parts = append(parts, r.Deliveries...)
	if !r.HasFallback || r.Status.IsPending() {
		return r, parts, nil
	}

	fallback, err := t.getLocalMessage(ctx, accountID, r.ID.FallbackID(), envelopeOnly)
	isUnneeded := fallback.Status == message.Canceled && r.DecideFallback() == message.CancelFallback
	if isUnneeded || errors.Is(err, message.ErrNotFound) {
		return r, parts, nil
	}
	return r, append(parts, fallback), err
}

// isUnfinishedOrCanceled counts a canceled message, because a failover could undo a status that the
// response confirms.
func isUnfinishedOrCanceled(r message.Record) bool {
	return r.Status.IsPending() || r.Status == message.Canceled || r.MayBeQueuedAgain()
}

// mayBeQueuedAgain is message.Record.MayBeQueuedAgain for a message and its fallback. If the store
// fails, it assumes so.
func (t *Tracker) mayBeQueuedAgain(ctx context.Context, r *message.Record) bool {
	if r.MayBeQueuedAgain() || !r.HasFallback || r.Status == message.Canceled {
		return r.MayBeQueuedAgain()
	}
	ctx, cancel := context.WithTimeout(ctx, cancelTimeout)
	defer cancel()
	fallback, err := t.getLocalMessage(ctx, r.Account, r.ID.FallbackID(), envelopeOnly)
	return fallback.MayBeQueuedAgain() || (err != nil && !errors.Is(err, message.ErrNotFound))
}

// newStop returns the stop that cancels the message found, which is zero if id could not be read.
func (t *Tracker) newStop(accountID string, id message.ID, found *message.Record) stop.Stop {
	s := stop.Stop{Account: cmp.Or(found.Account, accountID), IDs: []message.ID{cmp.Or(found.ID, id)}}
	if found.IdempotencyKey != "" {
		s.Copies = &stop.Copies{KeyHash: stop.HashKey(&found.Message),
			Window: t.cfg.Settings.RunningConfig().Buffer.IdempotencyTTL}
	}
	return s
}

// CancelStored implements httpapi.MessageService.
func (t *Tracker) CancelStored(ctx context.Context, accountID string, id message.ID) (message.Record, error) {
	if err := t.checkStoreIsUp(); err != nil {
		return message.Record{}, err
	}

	r, err := t.cancelMessage(ctx, accountID, id)
	switch {
	case err != nil && !errors.Is(err, httpapi.ErrNotCancelable):
		return r, err
	case r.ID != id:
		return t.CancelStored(ctx, accountID, r.ID)
	case r.IsEvent() && err != nil:
		return t.cancelDeliveries(ctx, r)
	}
	return r, t.cancelFallback(ctx, &r, err)
}

func (t *Tracker) checkStoreIsUp() error {
	if health := t.cfg.Store.Health(); !health.Up {
		return &sink.UnavailableError{Err: errors.New(health.Detail)}
	}
	return nil
}

// cancelMessage is CancelStored for one message. With httpapi.ErrNotCancelable and
// httpapi.ErrStillPending, it returns the result of Get.
func (t *Tracker) cancelMessage(ctx context.Context, accountID string, id message.ID) (message.Record, error) {
	r, err := t.cancelOnItsNode(ctx, accountID, id)
	if !errors.Is(err, httpapi.ErrNotCancelable) {
		return r, err
	}

	switch r, err = t.Get(ctx, accountID, id); {
	case err != nil:
		return r, err
	case r.ID != id:
		return r, httpapi.ErrNotCancelable
	case r.Status.IsPending():
		return r, httpapi.ErrStillPending
	}
	return t.confirmEarlierCancellation(ctx, r) // the dispatcher may have been canceling it
}

// cancelOnItsNode runs cancelLocalMessage on the node whose WAL holds a message, or that owns its
// delivery queue.
func (t *Tracker) cancelOnItsNode(ctx context.Context, accountID string, id message.ID) (message.Record, error) {
	node := id.Node()
	switch queueOwner, err := t.cfg.Store.FindQueueOwner(ctx, id); {
	case err == nil:
		node = queueOwner
	case errors.Is(err, sink.ErrNotFound):
		// Either the message is still in the WAL of the node that accepted it, or the message
		// is stored but has no pending delivery.
		r, err := t.cfg.Store.GetEnvelope(ctx, accountID, id)
		// If Get finds a pending message, the message reached the store just after the call to
		// FindQueueOwner. In that case, the node that accepted the message handles the
		// cancellation.
		if err == nil && !r.Status.IsPending() {
			return t.confirmEarlierCancellation(ctx, r)
		}
	}

	if node == t.cfg.Node {
		return t.cancelLocalMessage(ctx, accountID, id)
	}
	return t.requestRecordFromNode(ctx, node, newNodeRequest(routeCancelMessage, accountID, id))
}

// cancelLocalMessage cancels a message that is in a delivery queue of this node, or about to be. The
// error is httpapi.ErrNotCancelable if it has finished or is being sent.
func (t *Tracker) cancelLocalMessage(
	ctx context.Context, accountID string, id message.ID,
) (message.Record, error) {
	// The cancellation continues even if the client disconnects.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cancelTimeout)
	defer cancel()

	// getLocalMessage returns ErrNotFound if the message belongs to another account.
	r, err := t.getLocalMessage(ctx, accountID, id, envelopeOnly)
	if err != nil {
		return r, err
	}
	if r.StoredAt.IsZero() {
		drainCtx, cancel := context.WithTimeout(ctx, drainTimeout)
		defer cancel()
		if r.State, err = t.awaitStoredState(drainCtx, accountID, id); err != nil {
			return message.Record{}, fmt.Errorf("wait for the drain: %w", httpapi.ErrStillPending)
		}
	}
	if !r.Status.IsPending() {
		return t.confirmEarlierCancellation(ctx, r)
	}

	c := &cancellation{accountID: accountID, id: id}
	if err := t.cancellations.Do(ctx, accountID, c); err != nil {
		return r, err
	}
	if c.result.ID.IsZero() {
		return r, httpapi.ErrNotCancelable
	}
	return cancelResultIfNotPending(c.result)
}

// cancellation is one request's part of a batch. The result stays zero unless the batch cancels it.
type cancellation struct {
	accountID string
	id        message.ID
	result    message.Record
}

// cancelTogether lets the concurrent cancellations of one account share their transactions.
func (t *Tracker) cancelTogether(ctx context.Context, batch []*cancellation) error {
	byID := map[message.ID][]*cancellation{}
	for _, c := range batch {
		byID[c.id] = append(byID[c.id], c)
	}

	canceled, err := t.cancelLocalBatch(ctx, batch[0].accountID, slices.SortedFunc(maps.Keys(byID), message.ID.Compare))
	for _, r := range canceled {
		for _, c := range byID[r.ID] {
			c.result = r
		}
	}
	return err
}

// confirmEarlierCancellation is like cancelResultIfNotPending, for a message that this request has
// not changed. The request that canceled it may have failed before its commit was durable.
func (t *Tracker) confirmEarlierCancellation(
	ctx context.Context, r message.Record,
) (message.Record, error) {
	if r.Status != message.Canceled {
		return r, httpapi.ErrNotCancelable
	}
	stored, err := t.cfg.Store.GetEnvelope(sink.WithDurableReads(ctx), "", r.ID)
	if errors.Is(err, sink.ErrNotFound) || (err == nil && stored.Status.IsPending()) {
		return r, fmt.Errorf("%w: the store does not have the cancellation", message.ErrUnavailable)
	}
	if err != nil {
		return r, err
	}
	return cancelResultIfNotPending(stored)
}

// cancelResultIfNotPending returns the result of a request to cancel a message that is no longer
// pending. The request succeeds if the message is already canceled, and fails with
// httpapi.ErrNotCancelable otherwise.
func cancelResultIfNotPending(r message.Record) (message.Record, error) {
	if r.Status == message.Canceled {
		return r, nil
	}
	return r, httpapi.ErrNotCancelable
}

// FinishCancellation implements stops.Canceler.
func (t *Tracker) FinishCancellation(ctx context.Context, s *stop.Stop) error {
	if s.Cutoff != nil {
		return t.finishCampaign(ctx, s)
	}
	for _, id := range s.IDs {
		if err := t.finishMessage(ctx, s, id); err != nil {
			return fmt.Errorf("cancel %s: %w", id, err)
		}
	}
	return nil
}

// finishMessage leaves a message that the store lacks to the check before its insert.
func (t *Tracker) finishMessage(ctx context.Context, s *stop.Stop, id message.ID) error {
	accountID := s.Account
	r, err := t.cfg.Store.GetEnvelope(ctx, accountID, id)
	switch {
	case errors.Is(err, message.ErrNotFound) && s.Copies != nil:
		// Only its insert will show whether the store has a copy of it.
		if _, getErr := t.Get(ctx, accountID, id); getErr == nil {
			return httpapi.ErrStillPending
		}
	case err != nil:
	case r.Status.IsPending(), r.IsEvent(), r.HasFallback, r.IsSecondID():
		if r.IsSecondID() { // the stop may not name the original
			_ = t.cfg.Stops.Record(ctx, stop.Stop{Account: r.Account, IDs: []message.ID{r.DuplicateOf}})
		}
		r, err = t.CancelStored(ctx, accountID, id)
		if errors.Is(err, httpapi.ErrStillPending) && !r.ID.IsZero() &&
			!isWaiting(r) && !slices.ContainsFunc(r.Deliveries, isWaiting) {
			return nil
		}
	}

	if errors.Is(err, message.ErrNotFound) || errors.Is(err, httpapi.ErrNotCancelable) {
		return nil
	}
	return err
}

// isWaiting reports whether the sweep must cancel a message. One with the status sending is left to
// the check before its next attempt. It keeps that status after a crash for as long as its account is
// suspended, and no account's stops could be finished meanwhile.
func isWaiting(r message.Record) bool { return r.Status.IsPending() && r.Status != message.Sending }
