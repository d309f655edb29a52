package wal

import (
	"context"
	"errors"
	"fmt"

	"forebay/wal/compat"
	"forebay/wal/message"
)

type opKind uint8

const (
	opAppend          opKind = iota + 1 // writes a message, and its idempotency key if it has one
	opMarkDrained                       // marks a message as drained to the store
	opAdvanceSequence                   // skips sequence numbers and IDs; see AdvanceSequenceTo
	// Writes filler bytes to force a memtable flush; see fillMemtable.
	opPadMemtable
	// opPutOrDeleteKey writes or deletes one Badger key (see putOrDeleteKey). It has two uses:
	//
	//   - Writing or deleting a replica of another node's data.
	//   - Deleting a block of messages that are already in the store. Such blocks stay on disk if
	//     Config.RetainCompleted is set.
	opPutOrDeleteKey
	opRetainReplica // records that the store has the messages of a replica; id names the block
)

// op is a single change to the WAL. It is never split across transactions.
type op struct {
	kind     opKind
	priority message.Priority
	id       message.ID // for opAppend, the writer assigns the ID
	seq      uint64
	// payload is the encoded message, state or value to write. For opPutOrDeleteKey, an empty
	// payload means that the key is deleted.
	payload []byte
	// For opMarkDrained, block is the block that holds the message, or nil if the message was
	// already marked as drained.
	block      *block
	acceptedAt message.ClockReading
	// badgerKey is a Badger key. For opAppend, it is the key of the idempotency record. For
	// opPutOrDeleteKey, it is the key under which payload is stored.
	badgerKey []byte

	reservation *keyReservation       // set only for an opAppend that has an idempotency key
	callback    func(message.Receipt) // set only for an opAppend
	// followsPrevious makes a temporary error of the previous op fail this op too; see
	// AppendOrdered.
	followsPrevious bool

	// The remaining fields hold the op's results. They are set by the writer, or from the answer of
	// the RemoteIdempotencyLookup.
	//
	// isIdempotentReplay means that an earlier message has the same idempotency key. The fields id
	// and acceptedAt then describe that earlier message.
	isIdempotentReplay bool
	isUnreplicated     bool  // the earlier message is not in this WAL, and has no replica
	err                error // why the op was not written
}

func (o *op) markIdempotentReplay(id message.ID, acceptedAt message.ClockReading) {
	o.id, o.acceptedAt, o.isIdempotentReplay = id, acceptedAt, true
}

func (o *op) receipt() message.Receipt {
	if o.err != nil {
		return message.Receipt{Err: o.err}
	}
	at := o.acceptedAt.Time()
	return message.Receipt{
		ID:                 o.id,
		Seq:                o.seq,
		AcceptedAt:         at,
		IsIdempotentReplay: o.isIdempotentReplay,
		Unreplicated:       o.isUnreplicated,
	}
}

// Append writes m to the WAL and returns once it is durable.
//
// If the account used the same IdempotencyKey within Limits.IdempotencyTTL, nothing is written.
// Append then returns the earlier message's receipt if the fingerprints match, and
// ErrIdempotencyMismatch if they differ. While the earlier message is still being written, the
// error is ErrIdempotencyInProgress. The earlier message may also be outside this WAL; see
// RemoteIdempotencyLookup.
//
// Other errors are ErrWALFull, ErrDiskStalled, ErrTooLarge, ErrFailed, ErrClosed and
// compat.ErrNotFinalized. If ctx is done first, or the commit times out (ErrCommitTimeout), the
// outcome is unknown: the message may have been accepted.
func (l *Log) Append(ctx context.Context, m *message.Message) (message.Receipt, error) {
	var out [1]message.Receipt
	err := l.AppendBatch(ctx, []*message.Message{m}, out[:])
	return out[0], err
}

// AppendBatch appends msgs in order and stores the result for msgs[i] in receipts[i]. The two
// slices must have the same length. Some messages may be accepted while others are rejected.
// AppendBatch returns the first error in receipts.
func (l *Log) AppendBatch(
	ctx context.Context, msgs []*message.Message, receipts []message.Receipt,
) error {
	return l.appendMessages(ctx, msgs, receipts, false)
}

// AppendOrdered is like AppendBatch, but stops writing at the first message that fails with a
// temporary error, such as ErrIdempotencyInProgress. All later messages fail too. The messages
// therefore stay in order if the caller retries the failed ones.
func (l *Log) AppendOrdered(
	ctx context.Context, msgs []*message.Message, receipts []message.Receipt,
) error {
	return l.appendMessages(ctx, msgs, receipts, true)
}

// isTemporaryAppendError reports whether a retry of the same message may succeed after err.
func isTemporaryAppendError(err error) bool {
	return err != nil && !errors.Is(err, compat.ErrNotFinalized) &&
		!errors.Is(err, message.ErrTooLarge) && !errors.Is(err, message.ErrIdempotencyMismatch)
}

func (l *Log) appendMessages(
	ctx context.Context, msgs []*message.Message, receipts []message.Receipt, ordered bool,
) error {
	ops := make([]op, 0, len(msgs))
	// The callbacks may run after ctx is done, so they must not touch receipts.
	results, done := make([]message.Receipt, 0, len(msgs)), make(chan struct{})
	callback := func(r message.Receipt) {
		results = append(results, r)
		if len(results) == len(ops) {
			close(done)
		}
	}

	msgIndexes := make([]int, 0, len(msgs)) // for each op, the index of its message
	for i, m := range msgs {
		if ordered && i > 0 && isTemporaryAppendError(receipts[i-1].Err) {
			receipts[i] = receipts[i-1]
			continue
		}
		o := op{callback: callback, followsPrevious: ordered && len(ops) > 0}
		err := l.prepareAppend(&o, m)
		receipts[i] = message.Receipt{Err: err}
		if err == nil {
			ops = append(ops, o)
			msgIndexes = append(msgIndexes, i)
		}
	}
	if len(ops) == 0 {
		return firstError(receipts)
	}

	err := l.queue.addToPendingBatch(l.stallDetector.commitTimeoutSignal(), ops...)
	if err == nil {
		select {
		case <-done:
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
	}

	for j, i := range msgIndexes {
		if err != nil {
			receipts[i].Err = err
		} else {
			receipts[i] = results[j]
		}
	}
	return firstError(receipts)
}

func firstError(receipts []message.Receipt) error {
	for _, r := range receipts {
		if r.Err != nil {
			return r.Err
		}
	}
	return nil
}

// Submit is the asynchronous form of Append, for callers that must not block. It returns
// immediately and does not retain m. done is called exactly once with the receipt, possibly before
// Submit returns.
//
// Messages that arrive while the writer is busy form one batch, whichever method appends them. The
// callbacks of a batch run one after another. A callback that blocks therefore delays the remaining
// receipts of its batch, but no others.
func (l *Log) Submit(m *message.Message, done func(message.Receipt)) {
	o := op{callback: done}
	err := l.prepareAppend(&o, m)
	if err == nil {
		err = l.queue.addToPendingBatch(l.stallDetector.commitTimeoutSignal(), o)
	}
	if err != nil {
		done(message.Receipt{Err: err})
	}
}

// maxIdempotencyKeyBytes limits the combined length of an account ID and an idempotency key.
// MaxRecordSize is chosen so that the largest message and the longest key fit into one transaction
// together.
const maxIdempotencyKeyBytes = 2048

// CheckAccepting returns the error with which the WAL currently rejects every append, or nil. The
// error is ErrFailed, ErrWALFull or ErrDiskStalled.
func (l *Log) CheckAccepting() error {
	switch {
	case l.fatalErr.Load() != nil:
		return l.Err()
	case l.IsFull():
		return message.ErrWALFull
	case l.IsStalled():
		return message.ErrDiskStalled
	}
	return nil
}

// prepareAppend encodes m into o and reserves m's idempotency key.
func (l *Log) prepareAppend(o *op, m *message.Message) error {
	if err := l.CheckAccepting(); err != nil {
		return err
	}
	if err := l.cfg.Format.CheckFields(m); err != nil {
		return err
	}
	o.kind, o.priority = opAppend, m.Priority
	o.payload = m.AppendEncoded(make([]byte, 0, m.EncodedSizeHint()))
	size, maxSize := recordHeaderSize+len(o.payload), MaxRecordSize(l.cfg.MemTableSize)
	if size > maxSize {
		return fmt.Errorf("%w: %d bytes, limit is %d", message.ErrTooLarge, size, maxSize)
	}
	if m.IdempotencyKey == "" {
		return nil
	}
	return l.queue.idempotencyReservations.reserve(o, m.ScopedIdempotencyKey())
}

// Complete removes messages from the WAL after the store has committed them. The entries must come
// from NextBatch or NextExpressBatch. Complete is idempotent.
func (l *Log) Complete(ctx context.Context, entries []message.Entry) error {
	if len(entries) == 0 {
		return nil
	}
	return l.queue.commitOps(ctx, l.prefetch.completionOps(entries)...)
}

// CheckWriterAlive is a liveness check for the watchdog. It makes the writer commit and sync a
// transaction, and returns an error if that fails or does not finish before ctx is done. ErrWALFull
// counts as success, because it shows that the writer is still running.
func (l *Log) CheckWriterAlive(ctx context.Context) error {
	if err := l.queue.commitOps(ctx); err != nil && !errors.Is(err, message.ErrWALFull) {
		return fmt.Errorf("write self-check: %w", err)
	}
	return nil
}

// SetStoreChangeCounter records the embedded store's position, a counter that increases with every
// change to that store. The WAL's next commit, which follows shortly, saves the position to disk.
// See StorePosition.
func (l *Log) SetStoreChangeCounter(position uint64) {
	l.contentSummary.storeChangeCounter.Store(position)
	l.triggerMaintenance()
}

// AdvanceSequenceTo ensures that the next message gets a sequence number above to.Seq and an ID
// above to.ID. The skipped sequence numbers count as already drained to the store.
//
// AdvanceSequenceTo is needed after the WAL is restored from an older backup. Otherwise a new
// message could get the same sequence number as a message in the store, and `forebay verify` could
// no longer detect the loss of either message.
func (l *Log) AdvanceSequenceTo(ctx context.Context, to message.SeqPosition) error {
	return l.queue.commitOps(ctx, op{kind: opAdvanceSequence, seq: to.Seq, id: to.ID})
}

func (o *op) toEntry() message.Entry {
	return message.Entry{ID: o.id, Seq: o.seq, AcceptedAt: o.acceptedAt, Payload: o.payload}
}
