package wal

import (
	"bytes"
	"reflect"
	"testing"

	"forebay/wal/message"
)

// FuzzRecord passes arbitrary bytes to the decoder of every kind of WAL value. No decoder may
// panic, and encoding a decoded value must give the original bytes. Blocks are an exception,
// because they are compressed: a re-encoded block only has to contain the same records.
func FuzzRecord(f *testing.F) {
	id := message.NewID(1, 2, 7, message.Low, 3)
	f.Add([]byte{}, id[:])
	f.Add(encodeTestBlock(blockKey(id), message.Entry{ID: id, Seq: 8}, message.Entry{
		ID: id, Seq: 9, AcceptedAt: message.ClockReading{Wall: 5, Node: 6}, Payload: []byte("payload"),
	}), blockKey(id))
	f.Add(encodeValue([]byte("kacme\x00key"), idempotencyRecord{ID: id, ExpiresAt: 7}), []byte("kacme\x00key"))
	f.Add(encodeValue(checkpointKey, checkpoint{Seq: 1, ID: id, Time: message.ClockReading{Wall: 5, Node: 6}}),
		checkpointKey)
	f.Add(encodeValue(completionChunkKey(3), new(seqBitmap)[:]), completionChunkKey(3))
	f.Fuzz(func(t *testing.T, value, key []byte) {
		// Also try the input with a valid checksum, or the fuzzer would never get past that check.
		for _, v := range [][]byte{value, withValidHeader(value, key)} {
			if block, err := decodeBlock(nil, key, v); err == nil {
				var entries []message.Entry
				for _, r := range block {
					entries = append(entries, r.entry())
				}
				originalKey := blockKey(entries[len(entries)-1].ID) // differs from a replica's key
				if decoded, err := decodeBlock(nil, key, encodeTestBlock(originalKey, entries...)); err != nil ||
					!reflect.DeepEqual(decoded, block) {
					t.Errorf("%+v re-encoded and decoded: %+v, %v", block, decoded, err)
				}
			}
			var rec idempotencyRecord
			if decodeValue(v, key, &rec) == nil {
				checkSameBytes(t, "idempotency record", encodeValue(key, rec), v)
			}
			var cp checkpoint
			if decodeValue(v, key, &cp) == nil {
				checkSameBytes(t, "checkpoint", encodeValue(key, cp), v)
			}
			var b seqBitmap
			if decodeValue(v, key, b[:]) == nil {
				checkSameBytes(t, "bitmap", encodeValue(key, b[:]), v)
			}
		}
		if got, err := parseBlockKey(key); err == nil {
			checkSameBytes(t, "key", blockKey(got), key)
		}
	})
}

func withValidHeader(value, key []byte) []byte {
	if len(value) < valueHeaderSize {
		return value
	}
	v := bytes.Clone(value)
	writeValueHeader(v, key)
	return v
}

func checkSameBytes(t *testing.T, description string, got, want []byte) {
	t.Helper()
	if !bytes.Equal(got, want) {
		t.Errorf("%s: re-encoded as % x, want % x", description, got, want)
	}
}
