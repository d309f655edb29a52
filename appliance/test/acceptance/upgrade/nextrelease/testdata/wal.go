package wal

import (
	"bytes"
	"slices"

	"github.com/klauspost/compress/s2"

	"forebay/wal/compat"
)

func decompressBlock(dst, content []byte) ([]byte, error) {
	if compressed, isNext := bytes.CutPrefix(content, []byte(nextBlockMarker)); isNext {
		return s2.Decode(dst, compressed)
	}
	return s2.Decode(dst, content)
}

// nextBlockMarker precedes the compressed records in the new encoding of a block. To the previous
// release such a block is corrupt, because S2 reads the first byte as a length of zero.
const nextBlockMarker = "\x00next_release_block"

func (l *Log) encodeBlock(dst, key, records []byte) []byte {
	value := encodeBlock(dst, key, records)
	if l.cfg.Format.Current() >= compat.Next {
		value = slices.Insert(value, valueHeaderSize, []byte(nextBlockMarker)...)
		writeValueHeader(value, key)
	}
	return value
}
