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
	err := s.change(ctx, "insert", func(w *writer) (err error) {
		if !s.look() {
			return s.down()
		}
		now := time.Now().UTC().Truncate(time.Millisecond)
		for i := 0; i < len(batch) && err == nil; i++ {
			results[i], err = s.insert(ctx, w, batch[i], now)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return results, nil
}

func (s *Store) insert(
	ctx context.Context, w *writer, r message.Record, now time.Time,
) (sink.InsertResult, error) {
	known, lost := s.known(w, r.ID)
	if !isDamaged(lost) && !errors.Is(lost, sink.ErrNotFound) {
		return sink.InsertResult{Outcome: sink.InsertExisting, State: known.State}, lost
	}
	outcome := sink.InsertNew
	holder, takes, err := s.claimant(w, &r)
	if err != nil {
		return sink.InsertResult{}, err
	}
	r.State = sink.InitialState(&r, now)
	if !holder.IsZero() {
		outcome = sink.InsertDuplicate
		first, err := w.read(holder)
		same := err != nil || first.Fingerprint == r.Fingerprint // a damaged message counts as that
		r.MarkDuplicate(holder, same)
	}
	if err := w.askList(&r); err != nil {
		return sink.InsertResult{}, err
	}
	t := w.prepare(r)
	if len(t.data) > MaxRecordBytes {
		outcome = sink.InsertQuarantined
		setAside(&r)
		s.log.Error("message set aside: it is too large for the store", "id", r.ID)
		t = w.prepare(r)
	}
	if err := w.room(ctx, len(t.data)+len(r.EndpointIDs)*deliveryBytes); err != nil {
		return sink.InsertResult{}, err
	}
	w.add(t)
	if isDamaged(lost) {
		// Together with others, it could overwrite a block that has still more messages.
		w.texts = w.texts[:len(w.texts)-1]
		w.set(stateKey(r.ID), appendStanding(nil, t.record))
		if known.ID != r.ID { // not only its state was damaged
			w.writeBlock([]text{t})
		}
	}
	if takes && outcome == sink.InsertNew {
		w.set(claimKey(r.Account, r.IdempotencyKey), r.ID[:])
	}
	err = w.follow(ctx, t.record, &message.State{Status: message.Accepted})
	return sink.InsertResult{Outcome: outcome, State: t.State}, err
}

// known returns the message if the store has it, or else sink.ErrNotFound. The log hands out each
// lane in order of ids. So a message is new if its id is the highest of its lane, and need not be
// looked for. If only its state is damaged, the record has its id.
func (s *Store) known(w *writer, id message.ID) (record, error) {
	if highest := &s.highest[id.Priority()]; id.Compare(*highest) > 0 {
		*highest = id
		return record{}, sink.ErrNotFound
	}
	r, err := w.read(id)
	if isDamaged(err) {
		s.log.Error("A damaged message is replaced by what the log still has of it.",
			"err", err)
	}
	return r, err
}

// claimant returns the message that has the idempotency key of r, or zero if r may be sent. A claim
// holds for messages whose ids are less than IdempotencyTTL apart in time. The clock does not
// matter, so a backlog that drains late has the same outcomes. takes says that r gets the claim: a
// message that comes very late does not take it from a newer one.
func (s *Store) claimant(
	w *writer, r *message.Record,
) (holder message.ID, takes bool, err error) {
	if r.IdempotencyKey == "" {
		return holder, false, nil
	}
	holder, err = w.claimed(claimKey(r.Account, r.IdempotencyKey))
	if err != nil || holder.IsZero() {
		return holder, true, err
	}
	apart := r.AcceptedAt().Sub(holder.Time())
	if holder == r.ID || apart.Abs() >= s.Tuning().IdempotencyTTL {
		return message.ID{}, apart >= 0, nil
	}
	return holder, false, nil
}

// setAside turns a record that is too large for the store into a failed one without texts. The
// configuration lets no such message in, but it may have been changed since this one was accepted.
func setAside(r *message.Record) {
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
