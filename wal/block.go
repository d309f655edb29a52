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
	// maxBlockBytes is the size of a block's records, unless a single one is larger: to read one, all
	// are read.
	maxBlockBytes = 64 << 10

	timeBucketBits = 12
	priorityOffset = 1 + 8
	blockKeySize   = priorityOffset + 1 + idSize
)

// block is what is remembered of a block while messages of it are in memory.
type block struct {
	lastID     message.ID // its last message, from which its key follows
	incomplete int        // messages that are not complete; the writer's, once Next has returned any
	size       int        // in bytes
}

func blockKey(lastID message.ID) []byte {
	return append(priorityPrefix(make([]byte, 0, blockKeySize), timeBucketOf(lastID), lastID.Priority()), lastID[:]...)
}

// parseBlockKey returns the ID inside a block's key.
func parseBlockKey(key []byte) (message.ID, error) {
	if len(key) != blockKeySize {
		return message.ID{}, fmt.Errorf("%w: key % x is none of a block", errCorrupt, key)
	}
	id := message.ID(key[priorityOffset+1:])
	if !id.Valid() || !bytes.Equal(key, blockKey(id)) {
		return message.ID{}, fmt.Errorf("%w: key % x holds no message id", errCorrupt, key)
	}
	return id, nil
}

func timeBucketOf(id message.ID) uint64 { return id.UnixMilli() >> timeBucketBits }

// priorityPrefix returns the beginning of the keys of a lane in a span.
func priorityPrefix(dst []byte, bucket uint64, p message.Priority) []byte {
	dst = append(dst, prefixBlock)
	dst = binary.BigEndian.AppendUint64(dst, bucket)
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
	seqOffset        = 4
	idOffset         = seqOffset + 8
	timesOffset      = idOffset + idSize
	recordHeaderSize = timesOffset + 2*8
)

func appendRecord(dst []byte, e message.Entry) []byte {
	dst = binary.BigEndian.AppendUint32(dst, uint32(len(e.Payload)))
	dst = binary.BigEndian.AppendUint64(dst, e.Seq)
	dst = append(dst, e.ID[:]...)
	dst = binary.BigEndian.AppendUint64(dst, uint64(e.Accepted.Wall))
	dst = binary.BigEndian.AppendUint64(dst, uint64(e.Accepted.Node))
	return append(dst, e.Payload...)
}

func (r record) seq() uint64    { return binary.BigEndian.Uint64(r[seqOffset:]) }
func (r record) id() message.ID { return message.ID(r[idOffset:timesOffset]) }

func (r record) acceptedAt() message.ClockReading {
	wall, monotonic := binary.BigEndian.Uint64(r[timesOffset:]), binary.BigEndian.Uint64(r[timesOffset+8:])
	return message.ClockReading{Wall: int64(wall), Node: message.Instant(monotonic)}
}

// entry returns the message in the record. The payload shares the memory of the record.
func (r record) entry() message.Entry {
	return message.Entry{ID: r.id(), Seq: r.seq(), Accepted: r.acceptedAt(), Payload: r[recordHeaderSize:]}
}

// encodeBlock makes the value of a block from its records, in the memory of dst if it fits there. It
// compresses them (S2): messages of the same time are much alike, and Badger writes each byte up to
// three times, which costs more.
func encodeBlock(dst, key, records []byte) []byte {
	size := valueHeaderSize + s2.MaxEncodedLen(len(records))
	value := slices.Grow(dst[:0], size)[:size]
	compressed := s2.Encode(value[valueHeaderSize:], records)
	value = value[:valueHeaderSize+len(compressed)]
	writeValueHeader(value, key)
	return value
}

// decodeBlock returns the records in the value of a block, in the memory of dst if they fit there, and
// never in that of value.
func decodeBlock(dst, key, value []byte) (records []record, err error) {
	if isReplicaKey(key) { // its checksum is that of the key in its own log
		key = blockKey(message.ID(key[priorityOffset+1:]))
	}
	lastID, err := parseBlockKey(key)
	if err != nil {
		return nil, err
	}
	body, err := verifyValue(value, key)
	if err == nil {
		body, err = s2.Decode(dst[:cap(dst)], body)
	}
	if err == nil {
		records, err = splitRecords(body)
	}
	if err == nil && (len(records) == 0 || records[len(records)-1].id() != lastID) {
		err = fmt.Errorf("%w: it ends with another message", errCorrupt)
	}
	if err != nil {
		return nil, fmt.Errorf("the block that ends with message %s: %w", lastID, err)
	}
	return records, nil
}

func splitRecords(rest []byte) (recs []record, err error) {
	for len(rest) > 0 {
		end := recordHeaderSize
		if len(rest) >= recordHeaderSize {
			end += int(binary.BigEndian.Uint32(rest))
		}
		if end > len(rest) {
			return nil, fmt.Errorf("%w: it is cut short", errCorrupt)
		}
		r := record(rest[:end:end])
		if r.seq() == 0 {
			return nil, fmt.Errorf("%w: a message has no number", errCorrupt)
		}
		recs = append(recs, r)
		rest = rest[end:]
	}
	return recs, nil
}

// newBlockIterator returns an iterator over the blocks of all lanes.
func newBlockIterator(txn *badger.Txn) *badger.Iterator {
	return txn.NewIterator(badger.IteratorOptions{Prefix: []byte{prefixBlock}})
}

// priorityIterator walks over the blocks of one lane in order.
type priorityIterator struct {
	*badger.Iterator
	priority message.Priority
	key      []byte
}

func newPriorityIterator(txn *badger.Txn, p message.Priority) *priorityIterator {
	return &priorityIterator{Iterator: newBlockIterator(txn), priority: p}
}

// seek goes to the block that has the message, or else to the next one.
func (it *priorityIterator) seek(id message.ID) {
	it.key = append(priorityPrefix(it.key[:0], timeBucketOf(id), it.priority), id[:]...)
	it.Seek(it.key)
	it.skipOtherPriorities()
}

func (it *priorityIterator) next() {
	it.Next()
	it.skipOtherPriorities()
}

// skipOtherPriorities passes over the blocks of other lanes.
func (it *priorityIterator) skipOtherPriorities() {
	for it.Valid() {
		key := it.Item().Key()
		if key[priorityOffset] == byte(it.priority) {
			return
		}
		bucket := binary.BigEndian.Uint64(key[1:])
		if key[priorityOffset] > byte(it.priority) {
			bucket++
		}
		it.key = priorityPrefix(it.key[:0], bucket, it.priority)
		it.Seek(it.key)
	}
}
