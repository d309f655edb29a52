package embedded

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// Insert implements sink.Store. A batch is normally written in one transaction with one sync. A
// batch that exceeds Badger's transaction limit of about 2 MiB is split into several transactions.
func (s *Store) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	if err := sink.CheckInsertable(batch); err != nil {
		return nil, err
	}

	rows := 0
	for i := range batch {
		rows += batch[i].RowCount()
	}
	if rows > message.MaxExpressRows {
		select {
		case s.largeInsertTurn <- struct{}{}:
			defer func() { <-s.largeInsertTurn }()
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}

	results := make([]sink.InsertResult, len(batch))
	partlyStored := false
	err := s.update(ctx, "insert", func(w *writer) (err error) {
		if !s.checkDiskCapacity() {
			return s.unavailableError()
		}

		now := time.Now().UTC().Truncate(time.Millisecond)
		firstTxn := w.txn
		w.insertedRecordsByID = make(map[message.ID]*record, len(batch))
		w.unwrittenRecords = make([]encodedRecord, 0, len(batch))
		records := make([]record, len(batch))
		for i := 0; i < len(batch) && err == nil; i++ {
			records[i].Record = batch[i]
			results[i], err = s.insertOne(ctx, w, &records[i], now)
		}
		partlyStored = w.txn != firstTxn
		return err
	})

	if err != nil && partlyStored {
		return nil, fmt.Errorf("%w: %w", sink.ErrPartlyStored, err)
	}
	if err != nil {
		return nil, err
	}
	return results, nil
}

// insertOne gives r its initial state and adds r to the transaction. The writer keeps r.
func (s *Store) insertOne(
	ctx context.Context, w *writer, r *record, now time.Time,
) (sink.InsertResult, error) {
	existingRecord, lookupErr := s.findExistingRecord(w, r.Account, r.ID)
	if !isCorrupt(lookupErr) && !errors.Is(lookupErr, sink.ErrNotFound) {
		return sink.InsertResult{
			Outcome: sink.InsertAlreadyStored, State: existingRecord.State,
		}, lookupErr
	}

	outcome := sink.InsertStored
	keyOwner, claimsKey, err := s.resolveIdempotencyKey(w, &r.Record)
	if err != nil {
		return sink.InsertResult{}, err
	}
	r.State = sink.InitialStoredState(&r.Record, now)
	if !keyOwner.IsZero() {
		outcome = sink.InsertDuplicateKey
		original, err := w.readEnvelope(keyOwner)
		// If the original message cannot be read, assume that the payloads are the same.
		samePayload := err != nil || original.Fingerprint == r.Fingerprint
		r.MarkDuplicate(keyOwner, samePayload)
	}

	r.TrackRecipients()
	if r.Status != message.Scheduled {
		if err := w.markIfSuppressed(&r.Record); err != nil {
			return sink.InsertResult{}, err
		}
	}

	encoded := w.encodeMessage(r)
	if len(encoded.data) > MaxRecordBytes {
		outcome = sink.InsertQuarantined
		failOversizedRecord(&r.Record)
		s.logger.Error("message quarantined: it is too large for the store", "id", r.ID)
		encoded = w.encodeMessage(r)
	}

	size := len(encoded.data) + len(r.EndpointIDs)*maxDeliveryRecordBytes
	if r.Fallback != nil {
		size += r.Fallback.EncodedSizeHint()
	}
	if err := w.ensureTxnCapacity(ctx, size); err != nil {
		return sink.InsertResult{}, err
	}

	w.addMessage(encoded)
	w.insertedRecordsByID[r.ID] = r
	if isCorrupt(lookupErr) {
		// The store already has the message, but the stored copy is corrupt, so the copy from the
		// WAL replaces it. Keep the replacement out of the block that the batch's other messages
		// share. A block's Badger key is the range of message IDs in the block. The replacement's
		// ID could give the shared block the same range as an existing block with more messages,
		// and that existing block would be overwritten.
		w.unwrittenRecords = w.unwrittenRecords[:len(w.unwrittenRecords)-1]
		w.setKey(messageStateKey(r.ID), appendMutableState(nil, r))
		// If only the message's state is corrupt, findExistingRecord still returns the message's
		// ID. Without that ID, the block that holds the message is corrupt, so write a new block.
		if existingRecord.ID != r.ID {
			w.writeBlock([]encodedRecord{encoded})
		}
	}

	if claimsKey && outcome == sink.InsertStored {
		w.setKey(idempotencyIndexKey(r.Account, r.IdempotencyKey), r.ID[:])
	}
	err = w.applySideEffects(ctx, r, &message.State{Status: message.Accepted})
	return sink.InsertResult{Outcome: outcome, State: r.State}, err
}

// highestIDs holds an upper bound on the inserted IDs of each account and priority. A higher ID
// cannot be in the store yet, so it needs no lookup. That is the usual case, because the WAL
// returns such messages in ID order.
type highestIDs struct {
	atOpen    message.ID
	byAccount map[string]*[message.NumPriorities]message.ID
}

// raise makes id the new bound if it is higher, and reports whether it is.
func (h *highestIDs) raise(account string, id message.ID) bool {
	ids := h.byAccount[account]
	if ids == nil {
		ids = new([message.NumPriorities]message.ID)
		h.byAccount[strings.Clone(account)] = ids // account may share memory with the content
	}
	if id.Compare(h.atOpen) <= 0 || id.Compare(ids[id.Priority()]) <= 0 {
		return false
	}
	ids[id.Priority()] = id
	return true
}

// findExistingRecord returns the stored message with the given ID, or sink.ErrNotFound.
//
// If the message itself is intact but its stored state is corrupt, findExistingRecord returns an
// error together with a record whose ID is set.
func (s *Store) findExistingRecord(w *writer, account string, id message.ID) (record, error) {
	if s.highestIDs.raise(account, id) {
		return record{}, sink.ErrNotFound
	}
	r, err := w.readEnvelope(id)
	if isCorrupt(err) {
		s.logger.Error("Replacing a corrupt message with its copy from the WAL.",
			"err", err)
	}
	return r, err
}

// resolveIdempotencyKey checks whether r is a duplicate of another message with the same
// idempotency key. keyOwner is that message's ID, or zero if r is not a duplicate. Two messages
// with the same key are duplicates only if they were accepted less than IdempotencyTTL apart. The
// current time does not matter, so the result is the same no matter how late r is drained from the
// WAL.
//
// claimsKey reports whether the key should point to r from now on. claimsKey is false if r is a
// duplicate, or if a newer message already holds the key.
func (s *Store) resolveIdempotencyKey(
	w *writer, r *message.Record,
) (keyOwner message.ID, claimsKey bool, err error) {
	if r.IdempotencyKey == "" {
		return keyOwner, false, nil
	}
	keyOwner, err = w.messageIDForIdempotencyKey(idempotencyIndexKey(r.Account, r.IdempotencyKey))
	if err != nil || keyOwner.IsZero() {
		return keyOwner, true, err
	}
	sinceKeyOwner := r.AcceptedAt().Sub(keyOwner.Time())
	if keyOwner == r.ID || sinceKeyOwner.Abs() >= s.Settings().IdempotencyTTL {
		return message.ID{}, sinceKeyOwner >= 0, nil
	}
	return keyOwner, false, nil
}

// failOversizedRecord turns a record that is too large for the store into a failed record without
// content. The configured size limits normally reject such a message on submission, but the limits
// may have changed since this message was accepted.
func failOversizedRecord(r *message.Record) {
	const text = "the message exceeds the store's limit of %d bytes"
	r.Status = message.Failed
	r.FailedAt = r.StoredAt
	r.DuplicateOf = message.ID{}
	r.Error = &message.Failure{
		Code: "store_refused", Category: "store", Message: fmt.Sprintf(text, MaxRecordBytes),
	}
	r.Message = r.WithoutContent()
	r.HasFallback = false
	r.Attempts, r.RecipientStates = nil, nil
}
