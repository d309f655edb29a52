package wal

import (
	"encoding/binary"
	"fmt"
	"runtime"
	"runtime/debug"
	"sync"
	"sync/atomic"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// idempotencyReservations tracks the idempotency keys of messages that are not yet durable. It also
// passes those keys to the RemoteIdempotencyLookup. Once a message is written, its key is saved
// as an idempotencyRecord in the WAL's Badger database.
type idempotencyReservations struct {
	mu    sync.Mutex // guards byKey
	byKey map[accountAndKey]*keyReservation

	remoteLookup RemoteIdempotencyLookup // may be nil
	// remoteLookupSlots is a semaphore that limits how many batches use remoteLookup at once. A
	// batch holds a slot from the start of its lookup until the batch has been committed. Critical
	// batches use criticalLookupSlots instead, so that they do not wait behind a backlog.
	remoteLookupSlots, criticalLookupSlots chan struct{}
}

type accountAndKey struct{ account, key string }

// keyReservation reserves an idempotency key for a message, from the message's arrival until the
// end of its append. No other message with the same key is written during that time.
type keyReservation struct {
	key   message.IdempotencyKey
	state atomic.Int32
}

// The states of a reservation. A reservation starts as pending and changes state at most once.
const (
	reservationStatePending int32 = iota
	// The writer has taken the message, but may not have synced it to disk yet.
	reservationStateWriting
	reservationStateSuperseded // a concurrent append with the same key takes precedence
)

// reserve reserves an idempotency key for the append operation o. If another append already holds
// the key, there are two cases:
//
//   - The other append is being written. reserve returns ErrIdempotencyInProgress.
//   - The other append is not being written yet. reserve sets o's reservation to
//     reservationStateSuperseded, so that o is never written, and returns nil.
//
// The second case is not an error yet, because both appends may be retries of a message that is
// already stored. If they are, o must get the stored message's receipt rather than an error.
func (k *idempotencyReservations) reserve(o *op, key message.IdempotencyKey) error {
	badgerKey := idempotencyRecordKey(key)
	if len(badgerKey) > maxIdempotencyKeyBytes {
		return fmt.Errorf("%w: idempotency key has %d bytes", message.ErrTooLarge, len(key.Value))
	}
	r := &keyReservation{key: key}
	name := accountAndKey{key.Account, key.Value}
	k.mu.Lock()
	defer k.mu.Unlock()
	switch existing := k.byKey[name]; {
	case existing == nil:
		k.byKey[name] = r
	case existing.state.Load() == reservationStateWriting:
		return message.ErrIdempotencyInProgress
	default:
		r.state.Store(reservationStateSuperseded)
	}
	o.badgerKey, o.reservation = badgerKey, r
	return nil
}

func (k *idempotencyReservations) release(o *op) {
	if o.reservation == nil {
		return
	}
	name := accountAndKey{o.reservation.key.Account, o.reservation.key.Value}
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.byKey[name] == o.reservation {
		delete(k.byKey, name)
	}
}

// find returns the reservation for key, or nil if there is none.
func (k *idempotencyReservations) find(key message.IdempotencyKey) *keyReservation {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.byKey[accountAndKey{key.Account, key.Value}]
}

// RemoteIdempotencyLookup finds idempotency keys that were used outside this WAL. Where it looks
// and how long it waits is up to the implementation, which must enforce its own timeout.
//
// It returns one receipt per key, or none if it has no answer. If a receipt has IsIdempotentReplay
// or Err set, the message is not written, and the append returns that receipt.
type RemoteIdempotencyLookup func([]message.IdempotencyKey) []message.Receipt

// SetRemoteIdempotencyLookup makes the WAL call lookup once before it writes a batch, with all of
// the batch's idempotency keys. It must be called before the first append.
func (l *Log) SetRemoteIdempotencyLookup(lookup RemoteIdempotencyLookup) {
	// Allow slightly more concurrent lookups than there are CPUs, because a lookup uses no CPU
	// while it waits for the network or the disk.
	maxConcurrent := runtime.GOMAXPROCS(0) + 2
	l.queue.idempotencyReservations.remoteLookup = lookup
	l.queue.idempotencyReservations.remoteLookupSlots = make(chan struct{}, maxConcurrent)
	l.queue.idempotencyReservations.criticalLookupSlots = make(chan struct{}, maxConcurrent)
}

// needsRemoteLookup reports whether o's idempotency key must go to remoteLookup before o is
// written.
func (k *idempotencyReservations) needsRemoteLookup(o *op) bool {
	return k.remoteLookup != nil && o.reservation != nil
}

// applyRemoteLookup asks remoteLookup whether the idempotency keys of ops are already in use. If an
// op's key is in use, the op is either marked as a repeat of the earlier message or given the error
// that the lookup reported.
func (k *idempotencyReservations) applyRemoteLookup(ops []op) (err error) {
	defer func() { // A panic must fail only these ops, not crash the process.
		if v := recover(); v != nil {
			err = fmt.Errorf("look up idempotency keys: panic: %v\n%s", v, debug.Stack())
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
		if r.IsIdempotentReplay {
			o.markIdempotentReplay(r.ID, message.ClockReading{Wall: r.AcceptedAt.UnixMilli()})
			o.isUnreplicated = r.Unreplicated
		}
	}
	return nil
}

// CheckIdempotencyKeyConflicts tells another node whether the given idempotency keys are in use on
// this node. It returns one receipt per key:
//
//   - If this WAL has a message with the key, the receipt is the one that LookupIdempotencyKey
//     returns.
//   - If a message with the key is still being appended, the receipt's error is
//     ErrIdempotencyInProgress.
//   - Otherwise the receipt is zero, which means that the other node may write its message.
func (l *Log) CheckIdempotencyKeyConflicts(keys []message.IdempotencyKey) []message.Receipt {
	receipts := make([]message.Receipt, len(keys))
	// Check the in-memory key reservations first and the Badger database second. An append writes
	// its key to Badger before releasing its reservation, so one of the two checks always finds the
	// key of a concurrent append.
	for i, key := range keys {
		r := l.queue.idempotencyReservations.find(key)
		if r != nil {
			receipts[i].Err = message.ErrIdempotencyInProgress
		}
	}
	// Ignore the read error. If the disk hangs, the result simply omits the idempotency keys that
	// are on disk. The requesting node then proceeds as if this node were unreachable.
	_ = l.db.Read(l.stallDetector.commitTimeoutSignal(), func(txn *badger.Txn) error {
		for i, key := range keys {
			if r, found := l.lookupReceiptInTxn(txn, key); found {
				receipts[i] = r
			}
		}
		return nil
	})
	return receipts
}

// LookupIdempotencyKey looks for an earlier message with the given key. If there is one, r is the
// receipt that Append would return if the message were submitted again. The lookup does not contact
// other nodes and writes nothing. If the disk hangs, the lookup times out and reports the key as
// not found.
func (l *Log) LookupIdempotencyKey(key message.IdempotencyKey) (r message.Receipt, found bool) {
	if key.Value == "" {
		return r, false
	}
	_ = l.db.Read(l.stallDetector.commitTimeoutSignal(), func(txn *badger.Txn) error {
		r, found = l.lookupReceiptInTxn(txn, key)
		return nil
	})
	return r, found
}

func (l *Log) lookupReceiptInTxn(
	txn *badger.Txn, key message.IdempotencyKey,
) (r message.Receipt, found bool) {
	rec, err := getIdempotencyRecord(txn, idempotencyRecordKey(key))
	if err != nil || rec.ExpiresAt <= l.Now().Node {
		return r, false
	}
	// The idempotency key's record is visible as soon as Badger has committed it, but the message
	// is durable only after the following disk sync. Until that sync, the key is still reserved,
	// and the message must not be reported as accepted.
	reservation := l.queue.idempotencyReservations.find(key)
	switch {
	case reservation != nil && reservation.state.Load() == reservationStateWriting:
		r.Err = message.ErrIdempotencyInProgress
	case l.Err() != nil:
		r.Err = l.Err()
	case rec.Fingerprint != key.Fingerprint:
		r.Err = message.ErrIdempotencyMismatch
	default:
		r = message.Receipt{ID: rec.ID, AcceptedAt: rec.AcceptedAt.Time(), IsIdempotentReplay: true}
	}
	return r, true
}

// idempotencyRecord is the stored value of an idempotency key. It describes the first message that
// used the key.
type idempotencyRecord struct {
	ID          message.ID
	Fingerprint message.Fingerprint
	AcceptedAt  message.ClockReading
	ExpiresAt   message.NodeInstant
}

// encode returns the same bytes as encodeValue(key, rec), without the cost of reflection.
func (rec idempotencyRecord) encode(key []byte) []byte {
	value := make([]byte, valueHeaderSize, valueHeaderSize+len(rec.ID)+len(rec.Fingerprint)+3*8)
	value = append(value, rec.ID[:]...)
	value = append(value, rec.Fingerprint[:]...)
	value = binary.BigEndian.AppendUint64(value, uint64(rec.AcceptedAt.Wall))
	value = binary.BigEndian.AppendUint64(value, uint64(rec.AcceptedAt.Node))
	value = binary.BigEndian.AppendUint64(value, uint64(rec.ExpiresAt))
	writeValueHeader(value, key)
	return value
}

// getIdempotencyRecord returns the record stored under key, or the zero record if there is none.
func getIdempotencyRecord(txn *badger.Txn, key []byte) (idempotencyRecord, error) {
	value, err := getValue(txn, key)
	if value == nil {
		return idempotencyRecord{}, err
	}
	var rec idempotencyRecord
	err = decodeValue(value, key, &rec)
	return rec, err
}
