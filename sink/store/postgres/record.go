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
func (s *Store) recordOrQuarantineChanges(ctx context.Context, node uint16, changes []sink.DeliveryChange) error {
	recordAll := func(subset []sink.DeliveryChange) error { return s.recordChangesTx(ctx, node, subset) }
	return bisectOnRejection(changes, recordAll, func(c sink.DeliveryChange, reason error) error {
		s.logger.Error("the database rejects an outcome: recording it without the provider's "+
			"response",
			"id", c.Record.ID, "reason", describeError(reason))
		c.State = withoutProviderText(c.State)
		err := s.recordChangesTx(ctx, node, []sink.DeliveryChange{c})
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

// recordChangesTx writes a node's changes in one transaction. Each change expects its message to
// have a certain status. If the stored status differs, recordChangesTx locks and reads the
// message's row, and merges the change into the stored state.
func (s *Store) recordChangesTx(ctx context.Context, node uint16, changes []sink.DeliveryChange) error {
	return s.updateMessages(ctx, "record_outcomes", func(ctx context.Context, tx *transaction) error {
		changes, err := tx.dropStaleDecisions(ctx, node, changes)
		if err != nil {
			return err
		}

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
				if isRepeatedOutcome(&c, &r.State) {
					continue
				}
				r.Destination = c.Record.Destination
				mergedChanges = append(mergedChanges,
					newDeliveryChange(r, r.Merge(c.State), c.RetryDelay))
			}
		}
		_, err = tx.applyStateChanges(ctx, mergedChanges)
		return err
	})
}

// isDecision reports whether c only says what is to happen to a pending message, such as an attempt
// or a deferral. Other changes record what has happened, and hold whoever owns the queue.
func isDecision(c *sink.DeliveryChange) bool {
	isSame := func(a, b message.Attempt) bool { return a.At.Equal(b.At) }
	return c.State.Status.IsPending() && slices.EqualFunc(c.State.Attempts, c.Record.Attempts, isSame)
}

// isRepeatedOutcome reports whether c schedules a retry after an attempt that is stored already. The
// retry may have begun since, at another node, and the message would then be queued a second time.
func isRepeatedOutcome(c *sink.DeliveryChange, stored *message.State) bool {
	attempts := c.State.Attempts
	if !c.State.Status.IsPending() || isDecision(c) || len(attempts) == 0 || len(stored.Attempts) < len(attempts) {
		return false
	}
	last := attempts[len(attempts)-1]
	return slices.ContainsFunc(stored.Attempts, func(a message.Attempt) bool {
		return a.At.Equal(last.At) && a.Outcome == last.Outcome
	})
}

// findUnownedSQL returns those of the deliveries $1 whose queues do not belong to the node $2. It
// locks that node's queues against a takeover, like ownedQueueCondition.
const findUnownedSQL = `/* find_unowned */ SELECT id FROM deliveries WHERE id = ANY($1)
	AND queue <> ALL(ARRAY(SELECT queue FROM queues WHERE node = $2 FOR KEY SHARE))`

// dropStaleDecisions returns changes without the decisions about deliveries that the node no longer
// owns. The new owner may have recorded the status "sending" and sent such a message. If the former
// owner could set the status back, the message would be sent again.
func (tx *transaction) dropStaleDecisions(
	ctx context.Context, node uint16, changes []sink.DeliveryChange,
) ([]sink.DeliveryChange, error) {
	var ids []message.ID
	for i := range changes {
		if isDecision(&changes[i]) {
			ids = append(ids, changes[i].Record.ID)
		}
	}
	if len(ids) == 0 {
		return changes, nil
	}

	isStale := map[message.ID]bool{}
	err := tx.collectIDs(ctx, isStale, findUnownedSQL, []any{ids, int32(node)})
	if err != nil || len(isStale) == 0 {
		return changes, err
	}
	return slices.DeleteFunc(slices.Clone(changes), func(c sink.DeliveryChange) bool {
		return isStale[c.Record.ID]
	}), nil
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
	return s.RecordChangesOf(ctx, s.cfg.Node, changes)
}

// RecordChangesOf is RecordChanges for the changes of a node, which may have forwarded them.
func (s *Store) RecordChangesOf(ctx context.Context, node uint16, changes []sink.DeliveryChange) error {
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
		// the status, so it is always merged. The status "sending" may be that of a later attempt,
		// so only a final status overwrites it.
		staysPendingAfterSending := c.Record.Status == message.Sending && c.State.Status.IsPending()
		if !c.Record.Status.IsPending() || len(c.Record.RecipientStates) > 0 || staysPendingAfterSending {
			c = asMergeOnlyChange(c)
		}
		latestChanges = append(latestChanges, c)
	}
	if err := s.recordOrQuarantineChanges(ctx, node, latestChanges); err != nil {
		return err
	}
	return s.applyEarlyDeliveryReports(ctx, latestChanges)
}
