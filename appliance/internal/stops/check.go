package stops

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"forebay/raftstate/failover"
	"forebay/raftstate/stop"
	"forebay/sink"
	"forebay/wal/message"
)

const (
	// checkTimeout is below failover.DatabaseLease, so that the position and the lists that a check
	// reads are those of one copy of the database.
	checkTimeout = failover.DatabaseTimeout
	// requestTime is how long a cutoff's messages are left to its request, which counts those that
	// it cancels. It is twice as long as such a request works, and each repeat begins it again.
	requestTime = 10 * time.Second
)

var errBeingCanceled = errors.New("a request is canceling the message")

func (s *Service) match(r *message.Record) stop.Match { return s.cfg.Cluster.Stops.Journal().Match(r) }

// isLeftToRequest disregards a stop from the future, whose node's clock is wrong.
func isLeftToRequest(cancellation *stop.Stop) bool {
	return cancellation != nil && cancellation.Cutoff != nil && !cancellation.Erases &&
		time.Since(cancellation.At).Abs() < requestTime
}

// IsBeingCanceled implements dispatch.Stops.
func (s *Service) IsBeingCanceled(r *message.Record) bool {
	return isLeftToRequest(s.match(r).Cancellation)
}

// LastStopOf implements dispatch.Stops.
func (s *Service) LastStopOf(r *message.Record) uint64 {
	m := s.match(r)
	if m.Cancellation != nil {
		return max(m.ListPosition, m.Cancellation.Position)
	}
	return m.ListPosition
}

// BeforeInsert implements drain.Stops.
func (s *Service) BeforeInsert(records []message.Record) {
	for i := range records {
		r := &records[i]
		switch cancellation := s.match(r).Cancellation; {
		case cancellation == nil:
		case cancellation.Erases:
			*r = r.Tombstone()
		case r.Status.IsPending() && !isLeftToRequest(cancellation):
			r.State = r.AsCanceled()
		}
	}
}

// Insert is sink.Store.Insert on this node's direct connection. It first brings the lists up to the
// stops that concern the records, because the store would otherwise suppress a message by an entry
// that a START has lifted.
func (s *Service) Insert(ctx context.Context, records []message.Record) ([]sink.InsertResult, error) {
	var position uint64
	for i := range records {
		position = max(position, s.match(&records[i]).ListPosition)
	}

	if err := s.followBeforeWrite(ctx, position); err != nil {
		return nil, err
	}
	return s.cfg.Store.Insert(ctx, records)
}

// AwaitLifts does for every START and removal what Insert does for those of its records. It precedes
// the other writes in which the store applies the lists: when a scheduled message becomes due, and
// when a report queues a message again. Usually it costs no query.
func (s *Service) AwaitLifts(ctx context.Context) error {
	position := s.cfg.Cluster.Stops.Committed().LastLift()
	if s.isKnownToBeFollowed(position) {
		return nil
	}
	return s.followBeforeWrite(ctx, position)
}

// followBeforeWrite fails only if the store is unavailable, because the server that responds next may
// be a standby that lacks a START. Any other error is that of a stop, and must not hold up the
// messages of every account.
func (s *Service) followBeforeWrite(ctx context.Context, position uint64) error {
	if down, ok := errors.AsType[*sink.UnavailableError](s.followIfBehind(ctx, position)); ok {
		return &sink.UnavailableError{Err: down.Err} // the outcome of the caller's write is known
	}
	return nil
}

// BeforeAttempt implements dispatch.Stops.
func (s *Service) BeforeAttempt(ctx context.Context, r *message.Record) (message.State, error) {
	if !r.Channel.UsesSuppressionList() || r.Test {
		return s.applyJournal(ctx, r)
	}

	if err := s.awaitReports(ctx, r); err != nil {
		return r.State, err
	}
	state, err := s.applyJournal(ctx, r)
	if err == nil && state.Status.IsPending() {
		err = s.checkFallback(ctx, r)
	}
	return state, err
}

// applyJournal returns the state that the journal and the lists give r.
func (s *Service) applyJournal(ctx context.Context, r *message.Record) (message.State, error) {
	m := s.match(r)
	switch {
	case isLeftToRequest(m.Cancellation):
		return r.State, errBeingCanceled
	case m.Cancellation != nil:
		return r.AsCanceled(), nil // the sweep erases it, if need be
	case s.isolation.isRecent():
		return r.State, errRejoining
	case !r.Channel.UsesSuppressionList() || r.Test:
		return r.State, nil
	case m.ListPosition == 0 && s.hasLeader():
		return r.State, nil // without a leader, this node's journal may lack stops that the lists have
	}

	state, err := s.applyLists(ctx, *r, m.ListPosition)
	for _, open := range m.Open {
		entries := s.stopEntries(open, []string{r.Account})
		if err != nil || !state.Status.IsPending() || r.IsExemptFrom(entries[0]) ||
			!s.canWriteTo(r.Account, open.Open) {
			continue
		}

		// The store may have lost the account's earlier message, so this one counts in its place.
		entry := listStop(r.Account, entries)
		entry.At, entry.IsLate = open.At, true
		if err = s.changeLists(ctx, entry); err == nil {
			state, err = s.applyLists(ctx, *r, s.match(r).ListPosition)
		}
	}
	return state, err
}

// applyLists returns the state that the lists give r once they have reached a position.
func (s *Service) applyLists(ctx context.Context, r message.Record, position uint64) (message.State, error) {
	ctx, cancel := context.WithTimeout(sink.WithReservedConnections(ctx), checkTimeout)
	defer cancel()
	if position > 0 {
		if err := s.follow(ctx, position); err != nil {
			return r.State, err
		}
	}

	entries, err := s.cfg.Store.FindSuppressions(ctx, []string{r.Account}, r.NormalizedRecipients())
	if err != nil {
		return r.State, fmt.Errorf("read suppression list: %w", err)
	}

	r.RecipientStates = slices.Clone(r.RecipientStates)
	for _, entry := range entries {
		if r.Status.IsPending() {
			r.ApplySuppression(entry)
		}
	}
	return r.State, nil
}
