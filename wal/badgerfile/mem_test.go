package badgerfile

import (
	"bytes"
	"hash/crc32"
	"testing"
)

// memFile makes a .mem file of whole transactions with three entries each, of which
// all but the first have a user meta byte.
func memFile(transactions int) []byte {
	data := make([]byte, memFileHeaderSize)
	for v := range uint64(transactions) {
		for i := range byte(3) {
			key := append([]byte{'a', i, byte(v)}, bytes.Repeat([]byte{0xff}, 7)...)
			entry := []byte{bitTxn, min(i, 1), byte(len(key) + 1), 5, 0}
			entry = append(append(append(entry, key...), ^byte(v+1)), "value"...)
			data = appendSum(data, entry)
		}
		last := append([]byte{bitFinTxn, 0, 19, 1, 0}, "!badger!txn"...)
		last = append(append(last, bytes.Repeat([]byte{0xff}, 7)...), ^byte(v+1), '0'+byte(v+1))
		data = appendSum(data, last)
	}
	return append(data, make([]byte, 4096)...)
}

func appendSum(data, entry []byte) []byte {
	sum := crc32.Checksum(entry, castagnoli)
	return append(append(data, entry...), byte(sum>>24), byte(sum>>16), byte(sum>>8), byte(sum))
}

// FuzzMem reads anything as a file of Badger's: it must end, without a panic.
func FuzzMem(f *testing.F) {
	f.Add([]byte{})
	f.Add(memFile(3))
	f.Add(memFile(3)[:200])
	f.Fuzz(func(t *testing.T, data []byte) {
		whole, readable := 0, 0
		_ = readMemFile(data, false, func(Entry) { whole++ })
		_ = readMemFile(data, true, func(Entry) { readable++ })
		if whole > readable {
			t.Fatalf("%d entries of whole transactions, %d in all", whole, readable)
		}
		_ = containsValidChange(data)
		_ = recoverCorruption(func() error { return checkTable(data) })
		_ = recoverCorruption(func() error { return readTable(data, nil, func(Entry) {}) })
	})
}

// TestTornAndDamagedLogFilesAreToldApart for every cut and every flipped bit: only the last
// transaction may be torn. Of one that is, nothing is read.
func TestTornAndDamagedLogFilesAreToldApart(t *testing.T) {
	whole := memFile(3)
	last := len(TrimTrailingZeros(memFile(2)))
	read := func(data []byte) (entries int, err error) {
		err = readMemFile(data, false, func(Entry) { entries++ })
		return entries, err
	}
	if n, err := read(whole); err != nil || n != 9 {
		t.Fatalf("%d entries, %v", n, err)
	}
	n := len(TrimTrailingZeros(whole))
	for at := memFileHeaderSize; at < n; at++ {
		for bit := range 8 {
			hurt := bytes.Clone(whole)
			hurt[at] ^= 1 << bit
			if entries, err := read(hurt); (err != nil) != (at < last) || at >= last && entries != 6 {
				t.Errorf("bit %d of byte %d of %d flipped: %d entries, %v", bit, at, n, entries, err)
			}
		}
	}
	for cut := last + 1; cut < n; cut++ {
		torn := append(bytes.Clone(whole[:cut]), make([]byte, len(whole)-cut)...)
		if entries, err := read(torn); err != nil || entries != 6 {
			t.Errorf("cut at %d of %d: %d entries, %v", cut, n, entries, err)
		}
	}
}

// TestOnlyTheDamagedEntryIsLost: reading resumes at the next entry, whatever its user meta byte.
func TestOnlyTheDamagedEntryIsLost(t *testing.T) {
	data := memFile(3)
	data[memFileHeaderSize+10] ^= 0xff // in the key of the first entry
	read := 0
	if err := readMemFile(data, true, func(Entry) { read++ }); err == nil || read != 8 {
		t.Errorf("read %d entries, %v; want 8 and an error", read, err)
	}
}
