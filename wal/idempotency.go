package wal

import (
	"fmt"
	"runtime"
	"runtime/debug"
	"sync"
	"sync/atomic"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// keyReservations has the idempotency keys of the messages that are on their way to the disk, and knows whom
// to ask about them. Once a message is written, its key is a claim in the database.
type keyReservations struct {
	reserved sync.Map // of *reservation, by the key of the claim

	remoteLookup func([]message.IdempotencyKey) []message.Receipt // see SetRemoteKeyLookup; nil if nobody is asked
	lookupSlots  chan struct{}                                    // has an element for each group that has asked
}

// reservation lasts from when a message comes until it is answered. Meanwhile, no other message
// with its key is written.
type reservation struct {
	key   message.IdempotencyKey
	state atomic.Int32
}

// The states of a reservation. It leaves pending once, for one of the others.
const (
	reservationPending int32 = iota
	reservationWriting       // the writer has taken the message, which may not be synced yet
	reservationYielded       // another message goes first: see reserve and Contest
)

// reserve gives an append the key. If another message has it, this one yields. It still gets the
// first answer if the key turns out to be known, as the other may be a repeat, too.
func (k *keyReservations) reserve(o *op, key message.IdempotencyKey) error {
	dbKey := idempotencyRecordKey(key)
	if len(dbKey) > maxIdempotencyKeyBytes {
		return fmt.Errorf("%w: an idempotency key of %d bytes", message.ErrTooLarge, len(key.Value))
	}
	r := &reservation{key: key}
	if other, loaded := k.reserved.LoadOrStore(string(dbKey), r); loaded {
		if other.(*reservation).state.Load() == reservationWriting {
			return message.ErrIdempotencyInProgress
		}
		r.state.Store(reservationYielded)
	}
	o.key, o.reservation = dbKey, r
	return nil
}

func (k *keyReservations) release(o *op) {
	if o.reservation != nil {
		k.reserved.CompareAndDelete(string(o.key), o.reservation)
	}
}

// find returns nil if the key is not reserved.
func (k *keyReservations) find(key message.IdempotencyKey) *reservation {
	value, _ := k.reserved.Load(string(idempotencyRecordKey(key)))
	r, _ := value.(*reservation)
	return r
}

// SetRemoteKeyLookup is for a log whose clients may have sent the same message to another node. Before the
// log writes messages with idempotency keys, it calls ask with all keys of a group or batch. It
// must be called before the first append.
//
// ask must limit its time. It returns a receipt for each key, or none if nobody has answered. A
// receipt that is Replayed or has an error is the answer to the message, which is not written.
func (l *Log) SetRemoteKeyLookup(lookup func([]message.IdempotencyKey) []message.Receipt) {
	maxConcurrent := runtime.GOMAXPROCS(0) + 2 // some work while others wait for an answer or the disk
	l.queue.keys.remoteLookup = lookup
	l.queue.keys.lookupSlots = make(chan struct{}, maxConcurrent)
}

// needsRemoteLookup reports whether others must be asked before an op is written.
func (k *keyReservations) needsRemoteLookup(o *op) bool {
	return k.remoteLookup != nil && o.reservation != nil
}

// lookupRemote answers the ops whose keys others know.
func (k *keyReservations) lookupRemote(ops []op) (err error) {
	defer func() { // a panic costs these messages, and not the process
		if v := recover(); v != nil {
			err = fmt.Errorf("ask about idempotency keys: panic: %v\n%s", v, debug.Stack())
		}
	}()
	keyedOps := make([]*op, 0, len(ops))
	lookupKeys := make([]message.IdempotencyKey, 0, len(ops))
	for i := range ops {
		if o := &ops[i]; k.needsRemoteLookup(o) {
			keyedOps = append(keyedOps, o)
			lookupKeys = append(lookupKeys, o.reservation.key)
		}
	}
	for i, r := range k.remoteLookup(lookupKeys) {
		o := keyedOps[i]
		o.err = r.Err
		if r.Replayed {
			o.markReplayed(r.ID, message.ClockReading{Wall: r.AcceptedAt.UnixMilli()})
		}
	}
	return nil
}

// CheckKeyConflicts answers another node that asks about keys, with a receipt for each. If this log has a
// message with the key, the receipt is that of Repeat. If one is on its way, the error is
// ErrIdempotencyInProgress. With yield, a message that the writer has not taken yet gives way instead: it is
// that one which gets ErrIdempotencyInProgress. The zero receipt means that the other node may go on.
func (l *Log) CheckKeyConflicts(keys []message.IdempotencyKey, yield bool) []message.Receipt {
	receipts := make([]message.Receipt, len(keys))
	for i, key := range keys { // reservations come first: when one ends, the claim is there
		r := l.queue.keys.find(key)
		if r == nil {
			continue
		}
		if yield {
			r.state.CompareAndSwap(reservationPending, reservationYielded)
		}
		if r.state.Load() != reservationYielded {
			receipts[i].Err = message.ErrIdempotencyInProgress
		}
	}
	// If the disk does not answer, this node knows as little as one that is away.
	_ = l.db.Read(l.stall.stalled(), func(txn *badger.Txn) error {
		for i, key := range keys {
			if r, found := l.lookupKeyInTxn(txn, key); found {
				receipts[i] = r
			}
		}
		return nil
	})
	return receipts
}

// LookupIdempotencyKey returns what Append would answer if an earlier message has the key. It asks nobody and
// writes nothing. If the disk does not answer, nothing is found.
func (l *Log) LookupIdempotencyKey(key message.IdempotencyKey) (r message.Receipt, found bool) {
	if key.Value == "" {
		return r, false
	}
	_ = l.db.Read(l.stall.stalled(), func(txn *badger.Txn) error {
		r, found = l.lookupKeyInTxn(txn, key)
		return nil
	})
	return r, found
}

func (l *Log) lookupKeyInTxn(txn *badger.Txn, key message.IdempotencyKey) (r message.Receipt, found bool) {
	rec, err := getIdempotencyRecord(txn, idempotencyRecordKey(key))
	if err != nil || rec.ExpiresAt <= l.Now().Node {
		return r, false
	}
	// A claim can be read from its commit on, but its message is durable only after the sync.
	reserved := l.queue.keys.find(key)
	switch {
	case reserved != nil && reserved.state.Load() == reservationWriting:
		r.Err = message.ErrIdempotencyInProgress
	case l.Err() != nil:
		r.Err = l.Err()
	case rec.Fingerprint != key.Fingerprint:
		r.Err = message.ErrIdempotencyMismatch
	default:
		r = message.Receipt{ID: rec.ID, AcceptedAt: rec.AcceptedAt.Time(), Replayed: true}
	}
	return r, true
}

type idempotencyRecord struct {
	ID          message.ID
	Fingerprint message.Fingerprint
	AcceptedAt  message.ClockReading
	ExpiresAt   message.Instant
}

// getIdempotencyRecord returns the message that has used an idempotency key; the zero claim if none has.
func getIdempotencyRecord(txn *badger.Txn, key []byte) (rec idempotencyRecord, err error) {
	value, err := getValue(txn, key)
	if value != nil {
		err = decodeValue(value, key, &rec)
	}
	return rec, err
}
