package tracking

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"forebay/httpapi"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

const (
	// maxConcurrentQueries limits the questions of accounts to the store: more would delay the drain, and
	// fill the memory.
	maxConcurrentQueries     = 8
	maxConcurrentWALSearches = 2                      // one account has at most one
	connectionsPerQuerySlot  = 4                      // they take at most a quarter of the connections
	queryTimeout             = 2 * time.Second        // until there is an answer
	catchUpTimeout           = 500 * time.Millisecond // how long a list waits for the newest message
	cancelTimeout            = 5 * time.Second        // how long a cancel may take
	maxCatchUpBacklog        = 1000                   // messages with which it does not wait for that
)

// SetStoreConnections says how many connections the store may have.
func (t *Tracker) SetStoreConnections(connections int) {
	t.walSearchSlots.SetSize(maxConcurrentWALSearches)
	t.querySlots.SetSize(int64(max(1, min(maxConcurrentQueries, connections/connectionsPerQuerySlot))))
}

// withQuerySlot asks the store a question of an account. Only a few are asked at a time, and the accounts
// take turns. If owner is empty, an operator asks, and does not wait.
func withQuerySlot[T any](
	ctx context.Context, t *Tracker, accountID string, query func(context.Context) (T, error),
) (result T, err error) {
	if accountID == "" {
		return query(ctx)
	}
	ctx, cancel := context.WithTimeoutCause(ctx, queryTimeout, message.ErrStoreBusy)
	defer cancel()
	if err := t.querySlots.Acquire(ctx, accountID, 1); err != nil {
		return result, fmt.Errorf("wait for a place: %w", err)
	}
	defer t.querySlots.Release(accountID, 1)
	return query(ctx)
}

// getLocal looks for a message in this node's log, and then in the store. In this order it can't miss
// one that is just being stored.
func (t *Tracker) getLocal(
	ctx context.Context, accountID string, id message.ID,
) (r message.Record, err error) {
	walRecord, inWAL := t.getFromWAL(id)
	stored := false
	if !inWAL || t.cfg.Store.Health().Up { // a database that hangs would keep the client waiting
		r, err = withQuerySlot(ctx, t, accountID, func(ctx context.Context) (message.Record, error) {
			return t.cfg.Store.Get(ctx, "", id)
		})
		stored = err == nil
	}
	if inWAL && !stored {
		r, err = walRecord, nil
	}
	if err == nil && accountID != "" && r.Account != accountID {
		return message.Record{}, message.ErrNotFound
	}
	if err != nil {
		return message.Record{}, err
	}
	if stored && r.Status.IsPending() {
		r.Destination = t.cfg.Destination(&r.Message)
		r.State = t.cfg.Dispatcher.LiveState(&r)
	}
	return r, nil
}

// getFromWAL returns a message that waits for the store, or a copy of one.
func (t *Tracker) getFromWAL(id message.ID) (message.Record, bool) {
	entry, err := t.cfg.WAL.Lookup(id)
	if err != nil {
		return message.Record{}, false
	}
	r, err := entry.Record()
	if err == nil && (r.Status == message.Accepted || r.Status == message.Queued) {
		r.HoldReason, r.HoldCause = t.walHoldReason(id)
	}
	return r, err == nil
}

// walHoldReason says why the store does not have a message yet.
func (t *Tracker) walHoldReason(id message.ID) (reason, cause string) {
	hasID := func(r sink.StuckMessage) bool { return r.ID == id }
	switch h := t.cfg.Store.Health(); {
	case !h.Up:
		return sink.HoldStoreDown, "The store is down: " + h.Detail
	case slices.ContainsFunc(t.cfg.Drain.RejectedMessages(), hasID):
		return sink.HoldStoreDown,
			"The store refuses it; the journal says why. It is tried again after the next start."
	case id.Node() != t.cfg.Node:
		return sink.HoldNodeUnreachable, unreachableNodeCause(id.Node())
	}
	return sink.HoldInQueue,
		fmt.Sprintf("It is on disk, one of %d messages that wait for the store.", t.cfg.WAL.QueuedCount())
}

func (t *Tracker) WaitUntilStored(ctx context.Context, id message.ID) (message.State, error) {
	return t.notifier.wait(ctx, id, func() (message.State, bool, error) {
		if _, err := t.cfg.WAL.Lookup(id); !errors.Is(err, sink.ErrNotFound) {
			return message.State{}, false, err
		}
		r, err := t.cfg.Store.Get(ctx, "", id)
		return r.State, err == nil, err
	})
}

// OnStatusChange must be called with the records that the store has changed.
func (t *Tracker) OnStatusChange(records []message.Record) {
	t.notifier.OnStatusChange(records)
	var ids []message.ID
	for i := range records {
		if !records[i].Status.IsPending() {
			ids = append(ids, records[i].ID)
		}
	}
	t.cfg.Dispatcher.Evict(ids)
}

// OnDrained must be called with the entries that the log has dropped because they are stored.
func (t *Tracker) OnDrained(entries []message.Entry) { t.notifier.OnDrained(entries) }

func (t *Tracker) UpdateSuppressions(ctx context.Context, list []message.Suppression, maxEntries int) error {
	_, err := withQuerySlot(ctx, t, list[0].Account, func(ctx context.Context) (struct{}, error) {
		return struct{}{}, t.cfg.Store.UpdateSuppressions(ctx, list, maxEntries)
	})
	return err
}

func (t *Tracker) ListSuppressions(
	ctx context.Context, account, from string, limit int,
) ([]message.Suppression, error) {
	return withQuerySlot(ctx, t, account, func(ctx context.Context) ([]message.Suppression, error) {
		return t.cfg.Store.ListSuppressions(ctx, account, from, limit)
	})
}

// waitForNewestStored waits a moment for the newest message before the first page of a list. A client that
// lists messages right after sending one expects to see it.
func (t *Tracker) waitForNewestStored(ctx context.Context, q *message.Query) {
	newest := t.cfg.WAL.LastID()
	if !q.Before.IsZero() || newest.IsZero() || t.cfg.WAL.QueuedCount() >= maxCatchUpBacklog {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	_, _ = t.WaitUntilStored(ctx, newest) // the list does without it
}

// liveState returns the state that a record from the store has at this moment.
func (t *Tracker) liveState(r *message.Record, inFlight []message.ID) message.State {
	if !r.Status.IsPending() {
		return r.State
	}
	r.Destination = t.cfg.Destination(&r.Message)
	s := t.cfg.Dispatcher.LiveState(r)
	if s.Status == message.Queued && slices.Contains(inFlight, r.ID) {
		s.Status, s.HoldReason, s.NextAttemptAt = message.Sending, "", time.Time{}
	}
	return s
}

// inFlightRecords returns the newest messages that are being sent and that the store lists as queued, at
// most one more than the limit.
func (t *Tracker) inFlightRecords(
	ctx context.Context, q message.Query, inFlight []message.ID,
) (records []message.Record, err error) {
	for _, id := range newestIDs(inFlight, len(inFlight)) {
		r, err := t.cfg.Store.Get(ctx, "", id)
		if err != nil && !errors.Is(err, sink.ErrNotFound) {
			return nil, err
		}
		if err != nil || r.StatusAt(q.At) != message.Queued {
			continue // it was sent meanwhile, or the store lists it as being sent
		}
		r.State = t.liveState(&r, inFlight)
		r.Message = r.Message.WithoutContent()
		records = append(records, r)
		if len(records) > q.Limit {
			break
		}
	}
	return records, nil
}

func newestIDs(ids []message.ID, limit int) []message.ID {
	slices.SortFunc(ids, func(x, y message.ID) int { return bytes.Compare(y[:], x[:]) })
	ids = slices.Compact(ids)
	return ids[:min(len(ids), limit)]
}

// findPendingLocal returns the open messages of an account that have a client_ref.
func (t *Tracker) findPendingLocal(
	ctx context.Context, accountID string, q message.Query,
) ([]message.ID, error) {
	ids, err := t.searchWAL(ctx, accountID, q.ClientRef, func(m *message.Message) bool {
		return m.Account == q.Account && m.ClientRef == q.ClientRef
	})
	if err != nil {
		return nil, err
	}
	page, err := withQuerySlot(ctx, t, accountID, func(ctx context.Context) (message.Page, error) {
		return t.cfg.Store.List(ctx, q)
	})
	if err != nil && !t.cfg.Store.Health().Up {
		return newestIDs(ids, q.Limit), nil // what is in the log can be canceled without the store
	}
	for _, r := range page.Records {
		if r.Status.IsPending() {
			ids = append(ids, r.ID)
		}
	}
	return newestIDs(ids, q.Limit), err
}

// searchWAL returns the messages in the log that match. All of them contain text. The search may
// read the whole log, so accounts share a few places for it. An empty owner means an operator.
func (t *Tracker) searchWAL(
	ctx context.Context, accountID, text string, match func(*message.Message) bool,
) ([]message.ID, error) {
	if err := t.walSearchSlots.Acquire(ctx, accountID, 1); err != nil {
		return nil, fmt.Errorf("%w: %w", message.ErrUnavailable, err)
	}
	defer t.walSearchSlots.Release(accountID, 1)
	needle := []byte(text)
	ids, err := t.cfg.WAL.FindByPayload(ctx, func(payload []byte) bool {
		if !bytes.Contains(payload, needle) { // this rules out most messages
			return false
		}
		m, err := message.Decode(payload)
		return err == nil && match(&m)
	})
	if err != nil {
		return nil, fmt.Errorf("%w: %w", message.ErrUnavailable, err)
	}
	return ids, nil
}

// cancelLocal cancels a message that is in this node's log or in a queue that it owns.
func (t *Tracker) cancelLocal(
	ctx context.Context, accountID string, id message.ID,
) (message.Record, error) {
	// This goes on if the client hangs up.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cancelTimeout)
	defer cancel()
	for {
		r, err := t.getLocal(ctx, accountID, id) // is ErrNotFound if it is another account's
		if err != nil {
			return r, err
		}
		if !r.Status.IsPending() && (r.Status != message.Canceled || !r.StoredAt.IsZero()) {
			return cancelResultForFinal(r)
		}
		r, err = t.cfg.Drain.Cancel(ctx, id)
		if errors.Is(err, sink.ErrNotFound) {
			r, err = t.cfg.Dispatcher.Cancel(ctx, id)
		}
		switch {
		case errors.Is(err, sink.ErrNotFound) && ctx.Err() == nil:
			continue // it has ended, or was stored, since we looked
		case errors.Is(err, dispatch.ErrTooLate):
			return r, httpapi.ErrNotCancelable
		case err != nil:
			return r, err
		}
		return cancelResultForFinal(r)
	}
}

// cancelResultForFinal is the answer about a message that can't be canceled any more.
func cancelResultForFinal(r message.Record) (message.Record, error) {
	if r.Status == message.Canceled {
		return r, nil
	}
	return r, httpapi.ErrNotCancelable
}
