package embedded

import (
	"context"
	"errors"
	"fmt"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// Insert implements sink.Store. A batch is one transaction with one sync, or several if it is
// larger than Badger's limit of about 2 MiB.
func (s *Store) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	results := make([]sink.InsertResult, len(batch))
	err := s.update(ctx, "insert", func(w *writer) (err error) {
		if !s.checkCapacity() {
			return s.unavailableError()
		}
		now := time.Now().UTC().Truncate(time.Millisecond)
		for i := 0; i < len(batch) && err == nil; i++ {
			results[i], err = s.insertOne(ctx, w, batch[i], now)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return results, nil
}

func (s *Store) insertOne(
	ctx context.Context, w *writer, r message.Record, now time.Time,
) (sink.InsertResult, error) {
	existing, lookupErr := s.findExisting(w, r.ID)
	if !isCorrupt(lookupErr) && !errors.Is(lookupErr, sink.ErrNotFound) {
		return sink.InsertResult{Outcome: sink.InsertExisting, State: existing.State}, lookupErr
	}
	outcome := sink.InsertNew
	keyOwner, takesKey, err := s.resolveIdempotencyKey(w, &r)
	if err != nil {
		return sink.InsertResult{}, err
	}
	r.State = sink.InitialState(&r, now)
	if !keyOwner.IsZero() {
		outcome = sink.InsertDuplicate
		original, err := w.readMessage(keyOwner)
		samePayload := err != nil || original.Fingerprint == r.Fingerprint // a damaged message counts as that
		r.MarkDuplicate(keyOwner, samePayload)
	}
	if err := w.checkSuppressions(&r); err != nil {
		return sink.InsertResult{}, err
	}
	encoded := w.encodeMessage(r)
	if len(encoded.data) > MaxRecordBytes {
		outcome = sink.InsertQuarantined
		failOversized(&r)
		s.logger.Error("message set aside: it is too large for the store", "id", r.ID)
		encoded = w.encodeMessage(r)
	}
	if err := w.ensureCapacity(ctx, len(encoded.data)+len(r.EndpointIDs)*maxDeliveryBytes); err != nil {
		return sink.InsertResult{}, err
	}
	w.addMessage(encoded)
	if isCorrupt(lookupErr) {
		// Together with others, it could overwrite a block that has still more messages.
		w.unwritten = w.unwritten[:len(w.unwritten)-1]
		w.set(stateKey(r.ID), appendMutableState(nil, encoded.record))
		if existing.ID != r.ID { // not only its state was damaged
			w.writeBlock([]encodedRecord{encoded})
		}
	}
	if takesKey && outcome == sink.InsertNew {
		w.set(idempotencyKey(r.Account, r.IdempotencyKey), r.ID[:])
	}
	err = w.applySideEffects(ctx, encoded.record, &message.State{Status: message.Accepted})
	return sink.InsertResult{Outcome: outcome, State: encoded.State}, err
}

// findExisting returns the message if the store has it, or else sink.ErrNotFound. The log hands out each
// lane in order of ids. So a message is new if its id is the highest of its lane, and need not be
// looked for. If only its state is damaged, the record has its id.
func (s *Store) findExisting(w *writer, id message.ID) (record, error) {
	if highest := &s.highestID[id.Priority()]; id.Compare(*highest) > 0 {
		*highest = id
		return record{}, sink.ErrNotFound
	}
	r, err := w.readMessage(id)
	if isCorrupt(err) {
		s.logger.Error("A damaged message is replaced by what the log still has of it.",
			"err", err)
	}
	return r, err
}

// resolveIdempotencyKey returns the message that has the idempotency key of r, or zero if r may be sent. A claim
// holds for messages whose ids are less than IdempotencyTTL apart in time. The clock does not
// matter, so a backlog that drains late has the same outcomes. takes says that r gets the claim: a
// message that comes very late does not take it from a newer one.
func (s *Store) resolveIdempotencyKey(
	w *writer, r *message.Record,
) (keyOwner message.ID, takesKey bool, err error) {
	if r.IdempotencyKey == "" {
		return keyOwner, false, nil
	}
	keyOwner, err = w.idempotencyKeyOwner(idempotencyKey(r.Account, r.IdempotencyKey))
	if err != nil || keyOwner.IsZero() {
		return keyOwner, true, err
	}
	gap := r.AcceptedAt().Sub(keyOwner.Time())
	if keyOwner == r.ID || gap.Abs() >= s.Settings().IdempotencyTTL {
		return message.ID{}, gap >= 0, nil
	}
	return keyOwner, false, nil
}

// failOversized turns a record that is too large for the store into a failed one without texts. The
// configuration lets no such message in, but it may have been changed since this one was accepted.
func failOversized(r *message.Record) {
	const text = "the message is too long for the store, which takes %d bytes"
	r.Status = message.Failed
	r.FailedAt = r.StoredAt
	r.DuplicateOf = message.ID{}
	r.Error = &message.Failure{
		Code: "store_refused", Category: "store", Message: fmt.Sprintf(text, MaxRecordBytes),
	}
	r.Message = r.WithoutContent()
	r.Attempts = nil
}
