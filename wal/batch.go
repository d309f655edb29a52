package wal

import (
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// batch is what is written in one transaction.
type batch struct {
	claimTTL time.Duration // how long new idempotency keys are valid
	txn      *badger.Txn
	now      message.ClockReading
	ops      []*op
	bytes    int64
	count    int64
	chunks   map[uint64]bool // those of the completions that have changed
	appended int             // how many new messages there are
	head     head
	blocks   []*newBlock
	open     [message.NumPriorities]*newBlock // the last one of each lane
	changes  []byte                           // for Config.Copy
	err      error                            // the first one: nothing may be committed then
}

// newBlock is a block to which messages are still added.
type newBlock struct {
	*block
	records []byte
	value   []byte // packed
	ops     []*op
}

// put adds a message to the last block of its lane, or to a new one.
func (b *batch) put(o *op, buffer func() []byte) {
	k := b.open[o.lane]
	if k == nil || len(k.records)+len(o.payload) > blockBytes || spanOf(k.last) != spanOf(o.id) {
		k = &newBlock{block: new(block), records: buffer()}
		b.open[o.lane] = k
		b.blocks = append(b.blocks, k)
	}
	k.records = appendRecord(k.records, o.entry())
	k.ops = append(k.ops, o)
	k.last = o.id
	k.left++
}

// has reports whether there is a value under a key, with the changes of this transaction.
func (b *batch) has(key []byte) bool {
	value, err := get(b.txn, key)
	b.note(err)
	return value != nil
}

func (b *batch) set(key, value []byte) { b.note(b.txn.Set(key, value)) }

func (b *batch) delete(key []byte) { b.note(b.txn.Delete(key)) }

// setFor writes a value that Badger drops after a while.
func (b *batch) setFor(ttl time.Duration, key, value []byte) {
	b.note(b.txn.SetEntry(badger.NewEntry(key, value).WithTTL(ttl)))
}

func (b *batch) note(err error) {
	if b.err == nil {
		b.err = err
	}
}
