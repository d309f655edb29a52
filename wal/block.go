package wal

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/klauspost/compress/s2"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// Badger's work grows with the number of keys. So a commit writes all its messages of a lane as one
// value, a block, which holds a record for each of them, compressed together. The key sorts blocks
// by time, lane and id:
//
//	1 byte    a
//	8 bytes   span: the time in the ids in units of 4,096 ms
//	1 byte    lane
//	16 bytes  id of the last message
//
// A block never changes. It is deleted when all of its messages are complete; until then, the
// completions say which are.
//
// The time comes before the lane so that new keys lie behind all old ones. With the lane first, the
// keys of each memtable would lie between those of older blocks. Badger would then merge it with
// all of these, and rewrite a long backlog again and again while messages are accepted. For the
// same reason no other kind of key comes before this one.
const (
	// blockBytes is the size of a block's records, unless a single one is larger: to read one, all
	// are read.
	blockBytes = 64 << 10

	spanBits     = 12
	laneAt       = 1 + 8
	blockKeySize = laneAt + 1 + idSize
)

// block is what is remembered of a block while messages of it are in memory.
type block struct {
	last message.ID // its last message, from which its key follows
	left int        // messages that are not complete; the writer's, once Next has returned any
	size int        // in bytes
}

func blockKey(last message.ID) []byte {
	return append(laneKey(make([]byte, 0, blockKeySize), spanOf(last), last.Priority()), last[:]...)
}

// lastOf returns the ID inside a block's key.
func lastOf(key []byte) (message.ID, error) {
	if len(key) != blockKeySize {
		return message.ID{}, fmt.Errorf("%w: key % x is none of a block", errDamaged, key)
	}
	id := message.ID(key[laneAt+1:])
	if !id.Valid() || !bytes.Equal(key, blockKey(id)) {
		return message.ID{}, fmt.Errorf("%w: key % x holds no message id", errDamaged, key)
	}
	return id, nil
}

func spanOf(id message.ID) uint64 { return id.UnixMilli() >> spanBits }

// laneKey returns the beginning of the keys of a lane in a span.
func laneKey(dst []byte, span uint64, p message.Priority) []byte {
	dst = append(dst, prefixBlock)
	dst = binary.BigEndian.AppendUint64(dst, span)
	return append(dst, byte(p))
}

// record is one message in a block:
//
//	4 bytes   length of the payload
//	8 bytes   sequence number
//	16 bytes  id
//	8 bytes   wall clock at acceptance; Unix ms
//	8 bytes   timeline at acceptance; ms (log.go)
//	          payload
type record []byte

const (
	seqAt      = 4
	idAt       = seqAt + 8
	timesAt    = idAt + idSize
	recordHead = timesAt + 2*8
)

func appendRecord(dst []byte, e message.Entry) []byte {
	dst = binary.BigEndian.AppendUint32(dst, uint32(len(e.Payload)))
	dst = binary.BigEndian.AppendUint64(dst, e.Seq)
	dst = append(dst, e.ID[:]...)
	dst = binary.BigEndian.AppendUint64(dst, uint64(e.Accepted.Wall))
	dst = binary.BigEndian.AppendUint64(dst, uint64(e.Accepted.Node))
	return append(dst, e.Payload...)
}

func (r record) seq() uint64    { return binary.BigEndian.Uint64(r[seqAt:]) }
func (r record) id() message.ID { return message.ID(r[idAt:timesAt]) }

func (r record) accepted() message.ClockReading {
	wall, node := binary.BigEndian.Uint64(r[timesAt:]), binary.BigEndian.Uint64(r[timesAt+8:])
	return message.ClockReading{Wall: int64(wall), Node: message.Instant(node)}
}

// entry returns the message in the record. The payload shares the memory of the record.
func (r record) entry() message.Entry {
	return message.Entry{ID: r.id(), Seq: r.seq(), Accepted: r.accepted(), Payload: r[recordHead:]}
}

// pack makes the value of a block from its records, in the memory of dst if it fits there. It
// compresses them (S2): messages of the same time are much alike, and Badger writes each byte up to
// three times, which costs more.
func pack(dst, key, records []byte) []byte {
	size := sealSize + s2.MaxEncodedLen(len(records))
	value := slices.Grow(dst[:0], size)[:size]
	packed := s2.Encode(value[sealSize:], records)
	value = value[:sealSize+len(packed)]
	seal(value, key)
	return value
}

// records returns the records in the value of a block, in the memory of dst if they fit there, and
// never in that of value.
func records(dst, key, value []byte) (all []record, err error) {
	if isCopy(key) { // its checksum is that of the key in its own log
		key = blockKey(message.ID(key[laneAt+1:]))
	}
	last, err := lastOf(key)
	if err != nil {
		return nil, err
	}
	body, err := unseal(value, key)
	if err == nil {
		body, err = s2.Decode(dst[:cap(dst)], body)
	}
	if err == nil {
		all, err = splitRecords(body)
	}
	if err == nil && (len(all) == 0 || all[len(all)-1].id() != last) {
		err = fmt.Errorf("%w: it ends with another message", errDamaged)
	}
	if err != nil {
		return nil, fmt.Errorf("the block that ends with message %s: %w", last, err)
	}
	return all, nil
}

func splitRecords(rest []byte) (all []record, err error) {
	for len(rest) > 0 {
		end := recordHead
		if len(rest) >= recordHead {
			end += int(binary.BigEndian.Uint32(rest))
		}
		if end > len(rest) {
			return nil, fmt.Errorf("%w: it is cut short", errDamaged)
		}
		r := record(rest[:end:end])
		if r.seq() == 0 {
			return nil, fmt.Errorf("%w: a message has no number", errDamaged)
		}
		all = append(all, r)
		rest = rest[end:]
	}
	return all, nil
}

// allBlocks returns an iterator over the blocks of all lanes.
func allBlocks(txn *badger.Txn) *badger.Iterator {
	return txn.NewIterator(badger.IteratorOptions{Prefix: []byte{prefixBlock}})
}

// laneIterator walks over the blocks of one lane in order.
type laneIterator struct {
	*badger.Iterator
	lane message.Priority
	key  []byte
}

func newLaneIterator(txn *badger.Txn, p message.Priority) *laneIterator {
	return &laneIterator{Iterator: allBlocks(txn), lane: p}
}

// seek goes to the block that has the message, or else to the next one.
func (l *laneIterator) seek(id message.ID) {
	l.key = append(laneKey(l.key[:0], spanOf(id), l.lane), id[:]...)
	l.Seek(l.key)
	l.skip()
}

func (l *laneIterator) next() {
	l.Next()
	l.skip()
}

// skip passes over the blocks of other lanes.
func (l *laneIterator) skip() {
	for l.Valid() {
		key := l.Item().Key()
		if key[laneAt] == byte(l.lane) {
			return
		}
		span := binary.BigEndian.Uint64(key[1:])
		if key[laneAt] > byte(l.lane) {
			span++
		}
		l.key = laneKey(l.key[:0], span, l.lane)
		l.Seek(l.key)
	}
}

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

func (o *op) entry() message.Entry {
	return message.Entry{ID: o.id, Seq: o.seq, Accepted: o.accepted, Payload: o.payload}
}

// has reports whether there is a value under a key, with the changes of this transaction.
func (b *batch) has(key []byte) bool {
	value, err := get(b.txn, key)
	b.note(err)
	return value != nil
}

func (b *batch) set(key, value []byte) { b.note(b.txn.Set(key, value)) }
func (b *batch) delete(key []byte)     { b.note(b.txn.Delete(key)) }

// setFor writes a value that Badger drops after a while.
func (b *batch) setFor(ttl time.Duration, key, value []byte) {
	b.note(b.txn.SetEntry(badger.NewEntry(key, value).WithTTL(ttl)))
}

func (b *batch) note(err error) {
	if b.err == nil {
		b.err = err
	}
}

const (
	formatVersion = 12

	idSize = len(message.ID{})
)

// The first byte of every key says what it is.
const (
	prefixBlock = 'a' // must come before all others: see the top of this file
	prefixKey   = 'k'
	prefixState = 's'
	prefixMeta  = 'x'
)

var (
	keyHead  = []byte(badgerfile.CheckpointKey)
	keyTimes = []byte("xtimes")
)

// claimKey separates the account from the idempotency key by a NUL, which no account contains.
func claimKey(key message.IdempotencyKey) []byte {
	return []byte(string(prefixKey) + key.Account + "\x00" + key.Value)
}

func stateKey(id message.ID) []byte { return append([]byte{prefixState}, id[:]...) }

func chunkKey(chunk uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte{prefixMeta, 'c'}, chunk)
}

// padKey returns the key of one of the values with which fillMemtable fills a memtable.
func padKey(i uint64) []byte {
	if i == 0 {
		return []byte{prefixKey}
	}
	return binary.BigEndian.AppendUint64([]byte{prefixMeta, 'p'}, i)
}

// A value of ours on disk:
//
//	4 bytes  length of the content, big endian
//	4 bytes  CRC-32C of the key and the content
//	         content
const sealSize = 8

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

var errDamaged = badgerfile.ErrCorrupt // wrapped by all errors that mean damaged data

// seal writes length and checksum into the first sealSize bytes of a value, which are left free for
// them.
func seal(value, key []byte) {
	binary.BigEndian.PutUint32(value, uint32(len(value)-sealSize))
	binary.BigEndian.PutUint32(value[4:], checksum(key, value[sealSize:]))
}

func checksum(key, says []byte) uint32 {
	return crc32.Update(crc32.Checksum(key, castagnoli), castagnoli, says)
}

// unseal checks a value and returns its content.
func unseal(value, key []byte) ([]byte, error) {
	switch {
	case len(value) < sealSize || int(binary.BigEndian.Uint32(value)) != len(value)-sealSize:
		return nil, fmt.Errorf("%w: the value has %d bytes, which is not the length that it gives",
			errDamaged, len(value))
	case checksum(key, value[sealSize:]) != binary.BigEndian.Uint32(value[4:]):
		return nil, fmt.Errorf("%w: the checksum does not match", errDamaged)
	}
	return value[sealSize:], nil
}

// encode makes the value that is written under key. v consists of numbers, arrays and structs, or
// is a slice of these.
func encode(key []byte, v any) []byte {
	value, err := binary.Append(make([]byte, sealSize, 128), binary.BigEndian, v)
	if err != nil {
		panic(err) // v is of another kind
	}
	seal(value, key)
	return value
}

func decode(value, key []byte, v any) error {
	says, err := unseal(value, key)
	if err == nil && binary.Size(v) != len(says) {
		err = fmt.Errorf("%w: it has %d bytes", errDamaged, len(says))
	}
	if err == nil {
		_, err = binary.Decode(says, binary.BigEndian, v)
	}
	return err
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

// get returns the value under a key, or nil.
func get(txn *badger.Txn, key []byte) (value []byte, err error) {
	item, err := txn.Get(key)
	if errors.Is(err, badger.ErrKeyNotFound) {
		return nil, nil
	}
	if err == nil {
		value, err = item.ValueCopy(nil)
	}
	return value, err
}

type head struct {
	Seq   uint64     // last sequence number issued
	Done  uint64     // how many of them are complete
	ID    message.ID // last ID issued
	At    message.ClockReading
	Store uint64 // how far the embedded store had come: everything that is complete was in it then
}
