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

// keys has the idempotency keys of the messages that are on their way to the disk, and knows whom
// to ask about them. Once a message is written, its key is a claim in the database.
type keys struct {
	reserved sync.Map // of *reservation, by the key of the claim

	ask       func([]message.IdempotencyKey) []message.Receipt // see AskFirst; nil if nobody is asked
	questions chan struct{}                                    // has an element for each group that has asked
}

// reservation lasts from when a message comes until it is answered. Meanwhile, no other message
// with its key is written.
type reservation struct {
	key   message.IdempotencyKey
	state atomic.Int32
}

// The states of a reservation. It leaves pending once, for one of the others.
const (
	pending int32 = iota
	writing       // the writer has taken the message, which may not be synced yet
	yielded       // another message goes first: see reserve and Contest
)

// reserve gives an append the key. If another message has it, this one yields. It still gets the
// first answer if the key turns out to be known, as the other may be a repeat, too.
func (k *keys) reserve(o *op, key message.IdempotencyKey) error {
	onDisk := claimKey(key)
	if len(onDisk) > maxKey {
		return fmt.Errorf("%w: an idempotency key of %d bytes", message.ErrTooLarge, len(key.Value))
	}
	r := &reservation{key: key}
	if other, held := k.reserved.LoadOrStore(string(onDisk), r); held {
		if other.(*reservation).state.Load() == writing {
			return message.ErrIdempotencyInProgress
		}
		r.state.Store(yielded)
	}
	o.key, o.reservation = onDisk, r
	return nil
}

func (k *keys) release(o *op) {
	if o.reservation != nil {
		k.reserved.CompareAndDelete(string(o.key), o.reservation)
	}
}

// find returns nil if the key is not reserved.
func (k *keys) find(key message.IdempotencyKey) *reservation {
	value, _ := k.reserved.Load(string(claimKey(key)))
	r, _ := value.(*reservation)
	return r
}

// AskFirst is for a log whose clients may have sent the same message to another node. Before the
// log writes messages with idempotency keys, it calls ask with all keys of a group or batch. It
// must be called before the first append.
//
// ask must limit its time. It returns a receipt for each key, or none if nobody has answered. A
// receipt that is Replayed or has an error is the answer to the message, which is not written.
func (l *Log) AskFirst(ask func([]message.IdempotencyKey) []message.Receipt) {
	atOnce := runtime.GOMAXPROCS(0) + 2 // some work while others wait for an answer or the disk
	l.inbox.keys.ask = ask
	l.inbox.keys.questions = make(chan struct{}, atOnce)
}

// asksAbout reports whether others must be asked before an op is written.
func (k *keys) asksAbout(o *op) bool { return k.ask != nil && o.reservation != nil }

// askOthers answers the ops whose keys others know.
func (k *keys) askOthers(ops []op) (err error) {
	defer func() { // a panic costs these messages, and not the process
		if v := recover(); v != nil {
			err = fmt.Errorf("ask about idempotency keys: panic: %v\n%s", v, debug.Stack())
		}
	}()
	keyed := make([]*op, 0, len(ops))
	question := make([]message.IdempotencyKey, 0, len(ops))
	for i := range ops {
		if o := &ops[i]; k.asksAbout(o) {
			keyed = append(keyed, o)
			question = append(question, o.reservation.key)
		}
	}
	for i, r := range k.ask(question) {
		o := keyed[i]
		o.err = r.Err
		if r.Replayed {
			o.replay(r.ID, message.ClockReading{Wall: r.AcceptedAt.UnixMilli()})
		}
	}
	return nil
}

// Contest answers another node that asks about keys, with a receipt for each. If this log has a
// message with the key, the receipt is that of Repeat. If one is on its way, the error is
// ErrIdempotencyInProgress. With yield, a message that the writer has not taken yet gives way instead: it is
// that one which gets ErrIdempotencyInProgress. The zero receipt means that the other node may go on.
func (l *Log) Contest(keys []message.IdempotencyKey, yield bool) []message.Receipt {
	receipts := make([]message.Receipt, len(keys))
	for i, key := range keys { // reservations come first: when one ends, the claim is there
		r := l.inbox.keys.find(key)
		if r == nil {
			continue
		}
		if yield {
			r.state.CompareAndSwap(pending, yielded)
		}
		if r.state.Load() != yielded {
			receipts[i].Err = message.ErrIdempotencyInProgress
		}
	}
	// If the disk does not answer, this node knows as little as one that is away.
	_ = l.db.Read(l.stall.over(), func(txn *badger.Txn) error {
		for i, key := range keys {
			if r, found := l.repeat(txn, key); found {
				receipts[i] = r
			}
		}
		return nil
	})
	return receipts
}

// Repeat returns what Append would answer if an earlier message has the key. It asks nobody and
// writes nothing. If the disk does not answer, nothing is found.
func (l *Log) Repeat(key message.IdempotencyKey) (r message.Receipt, found bool) {
	if key.Value == "" {
		return r, false
	}
	_ = l.db.Read(l.stall.over(), func(txn *badger.Txn) error {
		r, found = l.repeat(txn, key)
		return nil
	})
	return r, found
}

func (l *Log) repeat(txn *badger.Txn, key message.IdempotencyKey) (r message.Receipt, found bool) {
	c, err := getClaim(txn, claimKey(key))
	if err != nil || c.Expiry <= l.Now().Node {
		return r, false
	}
	// A claim can be read from its commit on, but its message is durable only after the sync.
	reserved := l.inbox.keys.find(key)
	switch {
	case reserved != nil && reserved.state.Load() == writing:
		r.Err = message.ErrIdempotencyInProgress
	case l.Err() != nil:
		r.Err = l.Err()
	case c.Fingerprint != key.Fingerprint:
		r.Err = message.ErrIdempotencyMismatch
	default:
		r = message.Receipt{ID: c.ID, AcceptedAt: c.Accepted.Time(), Replayed: true}
	}
	return r, true
}

type claim struct {
	ID          message.ID
	Fingerprint message.Fingerprint
	Accepted    message.ClockReading
	Expiry      message.Instant
}

// getClaim returns the message that has used an idempotency key; the zero claim if none has.
func getClaim(txn *badger.Txn, key []byte) (c claim, err error) {
	value, err := get(txn, key)
	if value != nil {
		err = decode(value, key, &c)
	}
	return c, err
}
