package wal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/badgerfile"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// formatVersion is the format version that introduced the WAL's newest encoding of keys and values.
// It is the tag in the file HIGHWATER and in the header of a WAL backup.
//
// A new field of a message or of its state does not count as a new encoding.
//
// To change an encoding, follow the rules in package compat. Keep writing the old encoding and the
// old tag until the node runs at the new version. A WAL then holds values in both encodings, and
// values have no tag of their own, so the new encoding needs a new key prefix or another marker.
const formatVersion = compat.V1

// readableFormats holds the tags that this release can read. The range can begin before
// compat.Supported, because finalizing an upgrade does not rewrite the WAL.
var readableFormats = compat.Range{Oldest: compat.V1, Newest: formatVersion}

const messageIDSize = len(message.ID{})

// The first byte of a key identifies the kind of value.
const (
	keyPrefixBlock        = 'a' // must sort before all other prefixes; see block.go
	keyPrefixIdempotency  = 'k'
	keyPrefixRetained     = 'r'
	keyPrefixMessageState = 's'
	keyPrefixMeta         = 'x'
)

var (
	checkpointKey = []byte(badgerfile.CheckpointKey)
	timeIndexKey  = []byte("xtimes")
)

// idempotencyRecordKey returns the database key for an idempotency key. The separator is a NUL
// byte, which cannot occur in an account ID.
func idempotencyRecordKey(key message.IdempotencyKey) []byte {
	return []byte(string(keyPrefixIdempotency) + key.Account + "\x00" + key.Value)
}

func messageStateKey(id message.ID) []byte {
	return append([]byte{keyPrefixMessageState}, id[:]...)
}

func completionChunkKey(chunk uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte{keyPrefixMeta, 'c'}, chunk)
}

// memtablePaddingKey returns the key of the i-th padding value written by fillMemtable.
func memtablePaddingKey(i uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte{keyPrefixMeta, 'p'}, i)
}

// valueHeaderSize is the size of the header that precedes the content of every checksummed value:
//
//	4 bytes  length of the content, big-endian
//	4 bytes  CRC-32C of the key and the content
const valueHeaderSize = 8

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

var errCorrupt = badgerfile.ErrCorrupt // wrapped by every error that reports corrupt data

// writeValueHeader fills in the length and checksum. The caller must have reserved the first
// valueHeaderSize bytes of value for them.
func writeValueHeader(value, key []byte) {
	binary.BigEndian.PutUint32(value, uint32(len(value)-valueHeaderSize))
	binary.BigEndian.PutUint32(value[4:], checksum(key, value[valueHeaderSize:]))
}

func checksum(key, content []byte) uint32 {
	return crc32.Update(crc32.Checksum(key, castagnoli), castagnoli, content)
}

// verifyAndStripChecksum checks the length and checksum of a stored value, and returns the data
// that the value contains.
func verifyAndStripChecksum(value, key []byte) ([]byte, error) {
	switch {
	case len(value) < valueHeaderSize ||
		int(binary.BigEndian.Uint32(value)) != len(value)-valueHeaderSize:
		return nil, fmt.Errorf("%w: value of %d bytes does not match the length in its header",
			errCorrupt, len(value))
	case checksum(key, value[valueHeaderSize:]) != binary.BigEndian.Uint32(value[4:]):
		return nil, fmt.Errorf("%w: checksum mismatch", errCorrupt)
	}
	return value[valueHeaderSize:], nil
}

// encodeValue returns the checksummed value to store under key. v must be a fixed-size value or a
// slice of such values, as encoding/binary requires.
func encodeValue(key []byte, v any) []byte {
	value, err := binary.Append(make([]byte, valueHeaderSize, 128), binary.BigEndian, v)
	if err != nil {
		panic(err) // this happens only if encoding/binary does not support the type of v
	}
	writeValueHeader(value, key)
	return value
}

func decodeValue(value, key []byte, v any) error {
	content, err := verifyAndStripChecksum(value, key)
	if err == nil && binary.Size(v) != len(content) {
		err = fmt.Errorf("%w: unexpected content size of %d bytes", errCorrupt, len(content))
	}
	if err == nil {
		_, err = binary.Decode(content, binary.BigEndian, v)
	}
	return err
}

// getValue returns a copy of the value stored under key, or nil if the key does not exist.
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

// checkpoint records the WAL's counters and clock as of one commit. Every transaction rewrites it.
type checkpoint struct {
	Seq            uint64     // last sequence number issued
	CompletedCount uint64     // number of messages that no longer need to be drained
	ID             message.ID // last ID issued
	Time           message.ClockReading
	// StorePosition is the embedded store's change counter, as passed to Log.SetStoreChangeCounter.
	// The embedded store at this position contains every message that the WAL has marked as
	// drained.
	StorePosition uint64
}
