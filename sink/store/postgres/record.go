package postgres

import (
	"context"
	"errors"
	"slices"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

// asMergeOnlyChange returns a copy of c that will be merged into the message's stored state
// instead of overwriting that state. The copy expects the stored status to be 0, which no message
// has. The UPDATE that would overwrite the state therefore matches no row, and recordChangesTx
// falls back to merging.
func asMergeOnlyChange(c sink.DeliveryChange) sink.DeliveryChange {
	statuslessRecord := c.Record
	statuslessRecord.Status = 0
	return newDeliveryChange(statuslessRecord, c.State, c.RetryDelay)
}

// recordOrQuarantineChanges writes state changes. The database may reject a change, for example
// because the provider's response contains text that violates a constraint. The change is then
// retried without the text of the provider's response. If the retry fails too, the message is
// removed from the delivery queue; see quarantineDeliveries.
func (s *Store) recordOrQuarantineChanges(ctx context.Context, changes []sink.DeliveryChange) error {
	recordAll := func(subset []sink.DeliveryChange) error { return s.recordChangesTx(ctx, subset) }
	return bisectOnRejection(changes, recordAll, func(c sink.DeliveryChange, reason error) error {
		s.logger.Error("the database rejects an outcome: recording it without the provider's "+
			"response",
			"id", c.Record.ID, "reason", describeError(reason))
		c.State = withoutProviderText(c.State)
		err := s.recordChangesTx(ctx, []sink.DeliveryChange{c})
		if rejection, isRejected := errors.AsType[*rowRejectedError](err); isRejected {
			err = s.quarantineRejectedMessage(ctx, c.Record.ID, rejection.err)
		}
		return err
	})
}

// withoutProviderText returns s without any text that may come from a provider's response.
func withoutProviderText(s message.State) message.State {
	if failure := s.Error; failure != nil {
		s.Error = &message.Failure{Code: failure.Code, Category: failure.Category, Retryable: failure.Retryable}
	}
	s.Attempts = slices.Clone(s.Attempts)
	for i := range s.Attempts {
		a := &s.Attempts[i]
		a.ChannelCode, a.Cause, a.Response = "", "", ""
	}
	return s
}

// recordChangesTx writes the given changes in one transaction. Each change expects its message to
// have a certain status. If the stored status differs, recordChangesTx locks and reads the
// message's row, and merges the change into the stored state.
func (s *Store) recordChangesTx(ctx context.Context, changes []sink.DeliveryChange) error {
	return s.updateMessages(ctx, "record_outcomes", func(ctx context.Context, tx *transaction) error {
		conflictingChanges, err := tx.applyStateChangesAfter(ctx, lockBeforeReports(changes), changes)
		if err != nil || len(conflictingChanges) == 0 {
			return err
		}
		byID := make(map[message.ID]sink.DeliveryChange, len(conflictingChanges))
		ids := make([]message.ID, len(conflictingChanges))
		for i, c := range conflictingChanges {
			ids[i] = c.Record.ID
			byID[ids[i]] = c
		}
		// The caller holds a record of each of these messages, so their envelopes fit into memory.
		var mergedChanges []sink.DeliveryChange
		for ids = sortedUniqueIDs(ids); len(ids) > 0; {
			var records []message.Record
			if records, ids, err = tx.lockMessages(ctx, ids, 0); err != nil {
				return err
			}
			for _, r := range records {
				c := byID[r.ID]
				r.Destination = c.Record.Destination
				mergedChanges = append(mergedChanges,
					newDeliveryChange(r, r.Merge(c.State), c.RetryDelay))
			}
		}
		_, err = tx.applyStateChanges(ctx, mergedChanges)
		return err
	})
}

// lockBeforeReports returns a batch that locks the messages that can get delivery reports, in
// ascending order. Otherwise recordChangesTx would lock those with an unexpected status last, and
// deadlock with a batch of reports that holds one of them and waits for a later message.
func lockBeforeReports(changes []sink.DeliveryChange) *pgx.Batch {
	var ids []message.ID
	for i := range changes {
		if r := &changes[i].Record; r.HasFallback { // see withFallbackIDs
			ids = append(ids, r.ID, r.ID.FallbackID())
		} else if r.Channel.HasProviders() {
			ids = append(ids, r.ID)
		}
	}
	batch := &pgx.Batch{}
	if len(ids) > 1 {
		batch.Queue(`/* lock_outcomes */ SELECT FROM messages WHERE id = ANY($1)
			ORDER BY id FOR NO KEY UPDATE`, ids)
	}
	return batch
}

// RecordChanges implements sink.Queue.
func (s *Store) RecordChanges(ctx context.Context, changes []sink.DeliveryChange) error {
	latestIndexByID := make(map[message.ID]int, len(changes))
	for i := range changes {
		latestIndexByID[changes[i].Record.ID] = i
	}
	latestChanges := make([]sink.DeliveryChange, 0, len(latestIndexByID))
	for i, c := range changes {
		if i != latestIndexByID[c.Record.ID] {
			continue
		}
		// Overwrite the stored state only if the message's status was pending before this change.
		// Otherwise merge the change into the stored state. A recipient's state can change without
		// the status, so it is always merged.
		if !c.Record.Status.IsPending() || len(c.Record.RecipientStates) > 0 {
			c = asMergeOnlyChange(c)
		}
		latestChanges = append(latestChanges, c)
	}
	if err := s.recordOrQuarantineChanges(ctx, latestChanges); err != nil {
		return err
	}
	return s.applyEarlyDeliveryReports(ctx, latestChanges)
}
