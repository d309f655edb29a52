package wal

import (
	"bytes"
	"reflect"
	"testing"

	"forebay/wal/message"
)

// FuzzRecord opens every kind of value: none may panic, and what opens is sealed
// again to the same bytes; a record, which may be packed by now, to one of the same.
func FuzzRecord(f *testing.F) {
	id := message.NewID(1, 2, 7, message.Low, 3)
	f.Add([]byte{}, id[:])
	f.Add(blockOf(blockKey(id), message.Entry{ID: id, Seq: 8}, message.Entry{ID: id, Seq: 9, Accepted: message.ClockReading{Wall: 5, Node: 6}, Payload: []byte("payload")}), blockKey(id))
	f.Add(encodeValue([]byte("kacme\x00key"), idempotencyRecord{ID: id, ExpiresAt: 7}), []byte("kacme\x00key"))
	f.Add(encodeValue(checkpointKey, checkpoint{Seq: 1, ID: id, Time: message.ClockReading{Wall: 5, Node: 6}}), checkpointKey)
	f.Add(encodeValue(chunkKey(3), new(bitmap)[:]), chunkKey(3))
	f.Fuzz(func(t *testing.T, value, key []byte) {
		// The sum is made right half of the time, or the fuzzer gets nowhere.
		for _, v := range [][]byte{value, resealed(value, key)} {
			if block, err := decodeBlock(nil, key, v); err == nil {
				var again []message.Entry
				for _, r := range block {
					again = append(again, r.entry())
				}
				if same, err := decodeBlock(nil, key, blockOf(key, again...)); err != nil || !reflect.DeepEqual(same, block) {
					t.Errorf("%+v, sealed again: %+v, %v", block, same, err)
				}
			}
			var c idempotencyRecord
			if decodeValue(v, key, &c) == nil {
				same(t, "claim", encodeValue(key, c), v)
			}
			var h checkpoint
			if decodeValue(v, key, &h) == nil {
				same(t, "head", encodeValue(key, h), v)
			}
			var b bitmap
			if decodeValue(v, key, b[:]) == nil {
				same(t, "bitmap", encodeValue(key, b[:]), v)
			}
		}
		if got, err := parseBlockKey(key); err == nil {
			same(t, "key", blockKey(got), key)
		}
	})
}

func resealed(value, salt []byte) []byte {
	if len(value) < valueHeaderSize {
		return value
	}
	v := bytes.Clone(value)
	writeValueHeader(v, salt)
	return v
}

func same(t *testing.T, what string, got, want []byte) {
	t.Helper()
	if !bytes.Equal(got, want) {
		t.Errorf("%s: sealed again % x, was % x", what, got, want)
	}
}
