package wal

import (
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// batch is what is written in one transaction.
type batch struct {
	idempotencyTTL time.Duration // how long new idempotency keys are valid
	txn            *badger.Txn
	now            message.ClockReading
	ops            []*op
	bytes          int64
	entryCount     int64
	dirtyChunks    map[uint64]bool // those of the completions that have changed
	appendCount    int             // how many new messages there are
	checkpoint     checkpoint
	blocks         []*blockBuilder
	openBlocks     [message.NumPriorities]*blockBuilder // the last one of each lane
	replicaChanges []byte                               // for Config.Copy
	err            error                                // the first one: nothing may be committed then
}

// blockBuilder is a block to which messages are still added.
type blockBuilder struct {
	*block
	records []byte
	value   []byte // packed
	ops     []*op
}

// addMessage adds a message to the last block of its lane, or to a new one.
func (b *batch) addMessage(o *op, getBuffer func() []byte) {
	blk := b.openBlocks[o.priority]
	if blk == nil || len(blk.records)+len(o.payload) > maxBlockBytes || timeBucketOf(blk.lastID) != timeBucketOf(o.id) {
		blk = &blockBuilder{block: new(block), records: getBuffer()}
		b.openBlocks[o.priority] = blk
		b.blocks = append(b.blocks, blk)
	}
	blk.records = appendRecord(blk.records, o.entry())
	blk.ops = append(blk.ops, o)
	blk.lastID = o.id
	blk.incomplete++
}

// has reports whether there is a value under a key, with the changes of this transaction.
func (b *batch) has(key []byte) bool {
	value, err := getValue(b.txn, key)
	b.recordError(err)
	return value != nil
}

func (b *batch) set(key, value []byte) { b.recordError(b.txn.Set(key, value)) }

func (b *batch) delete(key []byte) { b.recordError(b.txn.Delete(key)) }

// setWithTTL writes a value that Badger drops after a while.
func (b *batch) setWithTTL(ttl time.Duration, key, value []byte) {
	b.recordError(b.txn.SetEntry(badger.NewEntry(key, value).WithTTL(ttl)))
}

func (b *batch) recordError(err error) {
	if b.err == nil {
		b.err = err
	}
}
