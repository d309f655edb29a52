package badgerfile

import (
	"bytes"
	"hash/crc32"
	"testing"
)

// buildMemTableFile returns the contents of a Badger .mem file with the given number of complete
// transactions. Each transaction has three entries. The second and third entry have a nonzero
// UserMeta byte.
func buildMemTableFile(transactions int) []byte {
	data := make([]byte, memFileHeaderSize)
	for v := range uint64(transactions) {
		for i := range byte(3) {
			key := append([]byte{'a', i, byte(v)}, bytes.Repeat([]byte{0xff}, 7)...)
			entry := []byte{metaBitTxn, min(i, 1), byte(len(key) + 1), 5, 0}
			entry = append(append(append(entry, key...), ^byte(v+1)), "value"...)
			data = appendWithChecksum(data, entry)
		}
		last := append([]byte{metaBitFinTxn, 0, 19, 1, 0}, "!badger!txn"...)
		last = append(append(last, bytes.Repeat([]byte{0xff}, 7)...), ^byte(v+1), '0'+byte(v+1))
		data = appendWithChecksum(data, last)
	}
	return append(data, make([]byte, 4096)...)
}

func appendWithChecksum(data, entry []byte) []byte {
	sum := crc32.Checksum(entry, castagnoli)
	return append(append(data, entry...), byte(sum>>24), byte(sum>>16), byte(sum>>8), byte(sum))
}

// FuzzFileParsers checks that the parsers of Badger's files terminate without a panic on any input.
func FuzzFileParsers(f *testing.F) {
	f.Add([]byte{})
	f.Add(buildMemTableFile(3))
	f.Add(buildMemTableFile(3)[:200])
	f.Fuzz(func(t *testing.T, data []byte) {
		committedEntries, salvageableCount := 0, 0
		_ = readMemTableFile(data, false, func(KeyVersion) { committedEntries++ })
		_ = readMemTableFile(data, true, func(KeyVersion) { salvageableCount++ })
		if committedEntries > salvageableCount {
			t.Fatalf("read %d entries from complete transactions, but only %d in salvage mode",
				committedEntries, salvageableCount)
		}
		_ = containsValidManifestChange(data)
		_ = catchCorruptionPanic(func() error { return checkTable(data) })
		_ = catchCorruptionPanic(func() error { return readTable(data, nil, func(KeyVersion) {}) })
	})
}

// TestTornWriteIsDistinguishedFromCorruption tries every bit flip in a Badger log file and every
// truncation of the file's last transaction. Only the last transaction may be treated as torn. No
// entries of a torn transaction may be returned.
func TestTornWriteIsDistinguishedFromCorruption(t *testing.T) {
	intact := buildMemTableFile(3)
	lastTxnOffset := len(TrimTrailingZeros(buildMemTableFile(2)))
	countEntries := func(data []byte) (entryCount int, err error) {
		err = readMemTableFile(data, false, func(KeyVersion) { entryCount++ })
		return entryCount, err
	}
	if n, err := countEntries(intact); err != nil || n != 9 {
		t.Fatalf("%d entries, %v", n, err)
	}
	n := len(TrimTrailingZeros(intact))
	for offset := memFileHeaderSize; offset < n; offset++ {
		for bit := range 8 {
			corruptedBytes := bytes.Clone(intact)
			corruptedBytes[offset] ^= 1 << bit
			if entryCount, err := countEntries(corruptedBytes); (err != nil) != (offset < lastTxnOffset) ||
				offset >= lastTxnOffset && entryCount != 6 {
				t.Errorf("bit %d of byte %d of %d flipped: %d entries, %v", bit, offset, n, entryCount, err)
			}
		}
	}
	for truncateOffset := lastTxnOffset + 1; truncateOffset < n; truncateOffset++ {
		tornData := append(bytes.Clone(intact[:truncateOffset]), make([]byte, len(intact)-truncateOffset)...)
		if entryCount, err := countEntries(tornData); err != nil || entryCount != 6 {
			t.Errorf("truncated at %d of %d: %d entries, %v", truncateOffset, n, entryCount, err)
		}
	}
}

// TestSalvageLosesOnlyTheCorruptEntry checks that readMemTableFile, in salvage mode, skips only the
// corrupt entry. Reading must resume at the very next entry, even if Badger's UserMeta byte is
// nonzero in that entry.
func TestSalvageLosesOnlyTheCorruptEntry(t *testing.T) {
	data := buildMemTableFile(3)
	data[memFileHeaderSize+10] ^= 0xff // corrupt a byte in the first entry's key
	readCount := 0
	if err := readMemTableFile(data, true, func(KeyVersion) { readCount++ }); err == nil || readCount != 8 {
		t.Errorf("read %d entries, %v; want 8 and an error", readCount, err)
	}
}
