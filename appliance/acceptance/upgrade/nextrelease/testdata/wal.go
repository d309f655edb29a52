package wal

import (
	"bytes"
	"slices"

	"github.com/klauspost/compress/s2"

	"forebay/wal/compat"
)

// nextBlockMarker precedes the compressed records in the new encoding of a block. To the previous
// release such a block is corrupt, because S2 reads the first byte as a length of zero.
var nextBlockMarker = []byte("\x00next_release_block")

func encodeBlock(dst, key, records []byte) []byte {
	value := encodePreviousBlock(dst, key, records)
	if compat.MayWriteNext() {
		value = slices.Insert(value, valueHeaderSize, nextBlockMarker...)
		writeValueHeader(value, key)
	}
	return value
}

func decompressBlock(dst, content []byte) ([]byte, error) {
	if compressed, isNext := bytes.CutPrefix(content, nextBlockMarker); isNext {
		return s2.Decode(dst, compressed)
	}
	return s2.Decode(dst, content)
}
