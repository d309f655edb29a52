package postgres

import (
	"context"
	"errors"
	"maps"
	"slices"

	"forebay/sink"
	"forebay/wal/message"
)

// merging returns c so that it is merged into the state that the message has, whatever that is. It
// expects a status that no message has.
func merging(c sink.Change) sink.Change {
	unknown := c.Record
	unknown.Status = 0
	return changeOf(unknown, c.State, c.RetryDelay)
}

// recordEach records changes. If the database refuses one, because somebody has made a rule against
// a service's words, it is recorded without these, or not at all.
func (s *Store) recordEach(ctx context.Context, all []sink.Change) error {
	together := func(some []sink.Change) error { return s.record(ctx, some) }
	return halve(all, together, func(c sink.Change, reason error) error {
		s.logger.Error("the database refuses an outcome: it is recorded without texts",
			"id", c.Record.ID, "reason", describe(reason))
		c.State = wordless(c.State)
		err := s.record(ctx, []sink.Change{c})
		if fault, refused := errors.AsType[*refusal](err); refused {
			err = s.giveUp(ctx, c.Record.ID, fault.err)
		}
		return err
	})
}

// wordless returns a state without the words of a service.
func wordless(s message.State) message.State {
	if why := s.Error; why != nil {
		s.Error = &message.Failure{Code: why.Code, Category: why.Category, Retryable: why.Retryable}
	}
	s.Attempts = slices.Clone(s.Attempts)
	for i := range s.Attempts {
		a := &s.Attempts[i]
		a.ChannelCode, a.Cause, a.Response = "", "", ""
	}
	return s
}

// record writes changes in one transaction. Messages that have another status than expected are
// read, and the change is merged into the state that they have.
func (s *Store) record(ctx context.Context, changes []sink.Change) error {
	return s.transact(ctx, "record_outcomes", func(ctx context.Context, tx *transaction) error {
		others, err := tx.change(ctx, changes)
		if err != nil || len(others) == 0 {
			return err
		}
		heard := make(map[message.ID]sink.Change, len(others))
		ids := make([]message.ID, len(others))
		for i, c := range others {
			ids[i] = c.Record.ID
			heard[ids[i]] = c
		}
		records, err := tx.lock(ctx, ids)
		if err != nil {
			return err
		}
		merged := make([]sink.Change, len(records))
		for i, r := range records {
			c := heard[r.ID]
			r.Destination = c.Record.Destination
			merged[i] = changeOf(r, r.Merge(c.State), c.RetryDelay)
		}
		_, err = tx.change(ctx, merged)
		return err
	})
}

func (s *Store) RecordChanges(ctx context.Context, changes []sink.Change) error {
	latest := make(map[message.ID]sink.Change, len(changes))
	for _, c := range changes {
		if !c.Record.Status.IsPending() { // the state of a message at its end is never overwritten
			c = merging(c)
		}
		latest[c.Record.ID] = c
	}
	all := slices.Collect(maps.Values(latest))
	if err := s.recordEach(ctx, all); err != nil {
		return err
	}
	return s.hearOf(ctx, all)
}
