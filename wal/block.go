package wal

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/dgraph-io/badger/v4"
	"github.com/klauspost/compress/s2"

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
