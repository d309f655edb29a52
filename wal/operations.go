package wal

import (
	"context"
	"errors"
	"fmt"

	"forebay/wal/message"
)

type opKind uint8

const (
	opAppend      opKind = iota + 1 // writes a message, and its idempotency key if it has one
	opComplete                      // marks a message that the store has
	opUpdateState                   // writes a state beside a message
	opAdvance                       // has numbers and ids go on behind the given ones
	opPad                           // fills the memtable: see fillMemtable
	opPut                           // writes or deletes a block or state of another log: see copies.go
)

// op is one change, which is written in one transaction.
type op struct {
	kind       opKind
	priority   message.Priority
	id         message.ID // opAppend: set by the writer
	seq        uint64
	payload    []byte // the message, its state, or the value to put: none deletes the key
	block      *block // opComplete: where the message is; nil if it was complete before
	acceptedAt message.ClockReading
	key        []byte // opAppend: of the claim, if there is one; opPut: of the value

	reservation *reservation          // opAppend: of the idempotency key, if there is one
	callback    func(message.Receipt) // opAppend: of a caller of Submit

	// Set by the writer, or by the answer to a question:
	replayed bool  // id and accepted are those of an earlier message with the same idempotency key
	err      error // why nothing was written
}

func (o *op) markReplayed(id message.ID, accepted message.ClockReading) {
	o.id, o.acceptedAt, o.replayed = id, accepted, true
}

func (o *op) receipt() message.Receipt {
	if o.err != nil {
		return message.Receipt{Err: o.err}
	}
	at := o.acceptedAt.Time()
	return message.Receipt{ID: o.id, Seq: o.seq, AcceptedAt: at, Replayed: o.replayed}
}

// Append returns once the message is durable.
//
// If an earlier message of the account had the same IdempotencyKey, within Limits.IdempotencyTTL,
// nothing is written: the receipt is the earlier one if the fingerprints are equal, and otherwise
// the error is ErrIdempotencyMismatch. While the earlier message is still being written, it is
// ErrIdempotencyInProgress. Others may know the key, too: see SetRemoteKeyLookup.
//
// Other errors are ErrWALFull, ErrDiskStalled, ErrTooLarge, ErrFailed and ErrClosed. If ctx ends first, or
// the disk does not answer in time (ErrCommitTimeout), the outcome is unknown: the message may have
// been accepted.
func (l *Log) Append(ctx context.Context, m *message.Message) (message.Receipt, error) {
	var out [1]message.Receipt
	_ = l.AppendBatch(ctx, []*message.Message{m}, out[:]) // the receipt has the error, too
	return out[0], out[0].Err
}

// AppendBatch appends several messages, in order. It fills out, which must be as long as ms, with
// their receipts: some may have been accepted and others not. An error that concerns all of them is
// returned, too.
func (l *Log) AppendBatch(ctx context.Context, msgs []*message.Message, receipts []message.Receipt) error {
	r := newRequest(make([]op, 0, len(msgs)))
	msgIndexes := make([]int, 0, len(msgs)) // for each op, the index of its message
	for i, m := range msgs {
		var o op
		err := l.prepareAppend(&o, m)
		receipts[i] = message.Receipt{Err: err}
		if err == nil {
			r.ops = append(r.ops, o)
			r.needsKeyLookup = r.needsKeyLookup || l.queue.keys.needsRemoteLookup(&o)
			msgIndexes = append(msgIndexes, i)
		}
	}
	if len(r.ops) == 0 {
		return nil
	}
	err := l.queue.submit(ctx, r, l.stall.stalled())
	for j, i := range msgIndexes {
		if err != nil {
			receipts[i].Err = err
		} else {
			receipts[i] = r.ops[j].receipt()
		}
	}
	return err
}

// Submit is Append for callers without a goroutine to wait in. It returns at once, and keeps
// nothing of the message. It calls done once with the receipt, perhaps before it returns.
//
// Messages that come while the writer is busy form a group, whose callers are called one after the
// other. If done waits for something, it holds up the rest of its group, and nobody else.
func (l *Log) Submit(m *message.Message, done func(message.Receipt)) {
	o := op{callback: done}
	err := l.prepareAppend(&o, m)
	if err == nil {
		err = l.queue.addToBatch(&o, l.stall.stalled())
	}
	if err != nil {
		done(message.Receipt{Err: err})
	}
}

// maxIdempotencyKeyBytes is the most bytes of an account and an idempotency key together. MaxRecordSize leaves room for
// them.
const maxIdempotencyKeyBytes = 2048

// prepareAppend encodes the message into o, and reserves its idempotency key.
func (l *Log) prepareAppend(o *op, m *message.Message) error {
	switch {
	case l.failure.Load() != nil:
		return l.Err()
	case l.IsFull():
		return message.ErrWALFull
	case l.IsStalled():
		return message.ErrDiskStalled
	}
	o.kind, o.priority = opAppend, m.Priority
	o.payload = m.AppendEncoded(make([]byte, 0, m.SizeHint()))
	size, maxSize := recordHeaderSize+len(o.payload), MaxRecordSize(l.cfg.MemTableSize)
	if size > maxSize {
		return fmt.Errorf("%w: %d bytes, at most %d", message.ErrTooLarge, size, maxSize)
	}
	if m.IdempotencyKey == "" {
		return nil
	}
	return l.queue.keys.reserve(o, m.ScopedIdempotencyKey())
}

// Complete removes messages that the store has taken. The entries must come from Next. Completing
// twice is harmless.
func (l *Log) Complete(ctx context.Context, entries []message.Entry) error {
	if len(entries) == 0 {
		return nil
	}
	return l.queue.commitOps(ctx, l.prefetch.completionOps(entries)...)
}

// UpdateState writes a new state beside a message, such as that it is canceled. Next and Lookup return it
// with the message. The error is ErrNotFound if the message is complete or was never here, ErrWALFull,
// or ErrTooLarge (see MaxStateSize).
func (l *Log) UpdateState(ctx context.Context, id message.ID, state []byte) error {
	if len(state) > MaxStateSize {
		size := len(state)
		return fmt.Errorf("%w: message %s has a state of %d bytes", message.ErrTooLarge, id, size)
	}
	if l.IsFull() {
		return message.ErrWALFull
	}
	e, err := l.Lookup(id)
	if err != nil {
		return err
	}
	return l.queue.commitOps(ctx, op{kind: opUpdateState, id: id, seq: e.Seq, priority: id.Priority(), payload: state})
}

// SelfCheck is for a watchdog: it has the writer commit and sync, as for a message, and returns an
// error if that fails or does not happen before ctx ends. On a full disk it is enough that the
// writer answers.
func (l *Log) SelfCheck(ctx context.Context) error {
	if err := l.queue.commitOps(ctx); err != nil && !errors.Is(err, message.ErrWALFull) {
		return fmt.Errorf("write self-check: %w", err)
	}
	return nil
}

// SetStorePosition must be told how far the embedded store has come: by a number that rises with each
// change there. The next commit, which follows soon, writes it down: see StorePosition.
func (l *Log) SetStorePosition(position uint64) {
	l.contents.storePosition.Store(position)
	l.wakeMaintainer()
}

// AdvanceTo has the next message get a number and an id behind the given ones, if the log has not
// come that far. An older copy of a log must not issue numbers again that messages in the store
// have: an audit could not see if one of them is missing. The numbers in between count as complete.
func (l *Log) AdvanceTo(ctx context.Context, to message.SeqPosition) error {
	return l.queue.commitOps(ctx, op{kind: opAdvance, seq: to.Seq, id: to.ID})
}

func (o *op) entry() message.Entry {
	return message.Entry{ID: o.id, Seq: o.seq, Accepted: o.acceptedAt, Payload: o.payload}
}
