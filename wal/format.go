package wal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

const (
	formatVersion = 12

	idSize = len(message.ID{})
)

// The first byte of every key says what it is.
const (
	prefixBlock       = 'a' // must come before all others: see the top of this file
	prefixIdempotency = 'k'
	prefixState       = 's'
	prefixMeta        = 'x'
)

var (
	checkpointKey = []byte(badgerfile.CheckpointKey)
	timeIndexKey  = []byte("xtimes")
)

// idempotencyRecordKey separates the account from the idempotency key by a NUL, which no account contains.
func idempotencyRecordKey(key message.IdempotencyKey) []byte {
	return []byte(string(prefixIdempotency) + key.Account + "\x00" + key.Value)
}

func stateKey(id message.ID) []byte { return append([]byte{prefixState}, id[:]...) }

func chunkKey(chunk uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte{prefixMeta, 'c'}, chunk)
}

// paddingKey returns the key of one of the values with which fillMemtable fills a memtable.
func paddingKey(i uint64) []byte {
	if i == 0 {
		return []byte{prefixIdempotency}
	}
	return binary.BigEndian.AppendUint64([]byte{prefixMeta, 'p'}, i)
}

// A value of ours on disk:
//
//	4 bytes  length of the content, big endian
//	4 bytes  CRC-32C of the key and the content
//	         content
const valueHeaderSize = 8

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

var errCorrupt = badgerfile.ErrCorrupt // wrapped by all errors that mean damaged data

// writeValueHeader writes length and checksum into the first valueHeaderSize bytes of a value, which are left free for
// them.
func writeValueHeader(value, key []byte) {
	binary.BigEndian.PutUint32(value, uint32(len(value)-valueHeaderSize))
	binary.BigEndian.PutUint32(value[4:], checksum(key, value[valueHeaderSize:]))
}

func checksum(key, content []byte) uint32 {
	return crc32.Update(crc32.Checksum(key, castagnoli), castagnoli, content)
}

// verifyValue checks a value and returns its content.
func verifyValue(value, key []byte) ([]byte, error) {
	switch {
	case len(value) < valueHeaderSize || int(binary.BigEndian.Uint32(value)) != len(value)-valueHeaderSize:
		return nil, fmt.Errorf("%w: the value has %d bytes, which is not the length that it gives",
			errCorrupt, len(value))
	case checksum(key, value[valueHeaderSize:]) != binary.BigEndian.Uint32(value[4:]):
		return nil, fmt.Errorf("%w: the checksum does not match", errCorrupt)
	}
	return value[valueHeaderSize:], nil
}

// encodeValue makes the value that is written under key. v consists of numbers, arrays and structs, or
// is a slice of these.
func encodeValue(key []byte, v any) []byte {
	value, err := binary.Append(make([]byte, valueHeaderSize, 128), binary.BigEndian, v)
	if err != nil {
		panic(err) // v is of another kind
	}
	writeValueHeader(value, key)
	return value
}

func decodeValue(value, key []byte, v any) error {
	content, err := verifyValue(value, key)
	if err == nil && binary.Size(v) != len(content) {
		err = fmt.Errorf("%w: it has %d bytes", errCorrupt, len(content))
	}
	if err == nil {
		_, err = binary.Decode(content, binary.BigEndian, v)
	}
	return err
}

// getValue returns the value under a key, or nil.
func getValue(txn *badger.Txn, key []byte) (value []byte, err error) {
	item, err := txn.Get(key)
	if errors.Is(err, badger.ErrKeyNotFound) {
		return nil, nil
	}
	if err == nil {
		value, err = item.ValueCopy(nil)
	}
	return value, err
}

type checkpoint struct {
	Seq           uint64     // last sequence number issued
	Completed     uint64     // how many of them are complete
	ID            message.ID // last ID issued
	Time          message.ClockReading
	StorePosition uint64 // how far the embedded store had come: everything that is complete was in it then
}
