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
