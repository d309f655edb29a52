package badgerfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"

	"github.com/dgraph-io/badger/v4/table"
	"github.com/dgraph-io/badger/v4/y"
	"golang.org/x/sys/unix"
)

// CheckpointKey is written by each transaction of ours, with how far the database has come.
const CheckpointKey = "xhead"

// Entry is one version of one key as it stands in a file.
type Entry struct {
	Key       []byte // without version
	Version   uint64
	Value     []byte
	ExpiresAt uint64 // Unix time; 0 means never
	Deleted   bool
}

// ScanFiles calls fn for all versions of all keys from a given one on, in a database that no process has
// open, as Badger would find them. With all, it calls fn for everything that can still be read,
// also in damaged files, in tables that the manifest does not name, and of unfinished transactions.
// An entry is valid during the call.
func ScanFiles(dir string, from []byte, salvage bool, fn func(Entry)) error {
	tables, err := readManifestTables(dir)
	if err != nil && !salvage && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	files, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	visit := func(e Entry) {
		isInternal := len(e.Key) == 0 || e.Key[0] == '!'
		if !isInternal && bytes.Compare(e.Key, from) >= 0 {
			fn(e)
		}
	}
	for _, f := range files {
		id, isTable := table.ParseFileID(f.Name())
		wanted := filepath.Ext(f.Name()) == ".mem"
		if isTable {
			wanted = salvage || tables[id]
		}
		if !wanted {
			continue
		}
		err := withMappedFile(filepath.Join(dir, f.Name()), func(data []byte) error {
			if isTable {
				return readTable(data, from, visit)
			}
			return readMemFile(data, salvage, visit)
		})
		if err != nil && !salvage {
			return fmt.Errorf("read %s: %w", f.Name(), err)
		}
	}
	return nil
}

// withMappedFile calls read with the content of a file. Only what read looks at is read from the disk.
func withMappedFile(path string, read func(data []byte) error) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	var data []byte
	if info.Size() > 0 { // an empty file can't be mapped
		data, err = unix.Mmap(int(f.Fd()), 0, int(info.Size()), unix.PROT_READ, unix.MAP_SHARED)
		if err != nil {
			return fmt.Errorf("map %s: %w", path, err)
		}
		defer unix.Munmap(data)
	}
	return recoverCorruption(func() error { return read(data) })
}

// recoverCorruption turns a panic over a damaged table, or over a page that the disk does not give, into an
// error.
func recoverCorruption(fn func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("%w: its index or a block cannot be read", ErrCorrupt)
		}
	}()
	return fn()
}

func openTable(data []byte) (*table.Table, error) {
	t, err := table.OpenInMemoryTable(data, 1, &table.Options{})
	if err != nil {
		return nil, fmt.Errorf("%w: its index can't be read", ErrCorrupt)
	}
	return t, nil
}

// checkTable checks the sums of a table's index and of every block.
func checkTable(data []byte) error {
	t, err := openTable(data)
	if err == nil && t.VerifyChecksum() != nil {
		err = fmt.Errorf("%w: the checksum of a block does not match", ErrCorrupt)
	}
	return err
}

// readTable reads a table's entries from a key on. It skips blocks that can't be read.
func readTable(data, from []byte, fn func(Entry)) error {
	t, err := openTable(data)
	if err != nil {
		return err
	}
	// Each block is read by itself, so that a bad one hides no other.
	starts := t.KeySplits(1<<30, nil)
	for i, start := range starts {
		next := ""
		if i+1 < len(starts) {
			next = starts[i+1]
			if bytes.Compare(y.ParseKey([]byte(next)), from) < 0 {
				continue
			}
		}
		err = errors.Join(err, recoverCorruption(func() error { return readBlock(t, start, next, fn) }))
	}
	return err
}

// newEntry takes a key with its version, as it stands in a file.
func newEntry(key, value []byte, expiresAt uint64, meta byte) Entry {
	return Entry{
		Key:       y.ParseKey(key),
		Version:   y.ParseTs(key),
		Value:     value,
		ExpiresAt: expiresAt,
		Deleted:   meta&bitDelete != 0,
	}
}

// readBlock reads from one block's first key to the next block's. next is empty for the last block.
func readBlock(t *table.Table, from, next string, fn func(Entry)) error {
	it := t.NewIterator(0)
	defer it.Close()
	for it.Seek([]byte(from)); it.Valid(); it.Next() {
		key, v := it.Key(), it.Value()
		if next != "" && y.CompareKeys(key, []byte(next)) >= 0 {
			break
		}
		fn(newEntry(key, v.Value, v.ExpiresAt, v.Meta))
	}
	return nil
}

const (
	memFileHeaderSize = 20 // bytes at the beginning of a .mem file: key id, base IV

	bitDelete = 1 << 0 // of an entry's meta byte
	bitTxn    = 1 << 6 // part of a transaction
	bitFinTxn = 1 << 7 // ends a transaction

	maxKeyBytes   = 1 << 16 // Badger's own limit
	maxValueBytes = 1 << 21 // twice the largest of ours
)

// readMemFile calls fn for the entries of a log file's whole transactions; with all, for every whole
// entry. A .mem file is a row of transactions, followed by zeros. Each is synced before the next
// begins. So if the last one is not whole, a kill or a power cut has torn it, and it was never
// acknowledged. If one before it is not whole, it was damaged later. Badger takes that for torn,
// too, and drops it and all that follows.
func readMemFile(data []byte, salvage bool, fn func(Entry)) (err error) {
	data = data[:min(len(data), len(TrimTrailingZeros(data))+crc32.Size)] // a sum may end in zeros
	var txn []Entry
	var version uint64     // of the current transaction; 0 between two
	var firstBadOffset int // the first place where there is no whole entry; 0 if there is none
	for offset := memFileHeaderSize; offset < len(data); {
		e, endsTxn, size := parseMemEntry(data[offset:])
		if size == 0 {
			if firstBadOffset == 0 {
				firstBadOffset = offset
			}
			offset = findNextEntry(data, offset+1)
			continue
		}
		offset += size
		if version != 0 && e.Version != version && err == nil {
			err = fmt.Errorf("%w: at byte %d an entry does not match its checksum; "+
				"Badger would drop it and all after it", ErrCorrupt, max(firstBadOffset, memFileHeaderSize))
		}
		version = e.Version
		switch {
		case !endsTxn && salvage:
			fn(e)
		case !endsTxn:
			txn = append(txn, e)
		case firstBadOffset == 0:
			for _, e := range txn {
				fn(e)
			}
			txn, version = txn[:0], 0
		}
	}
	return err
}

// findNextEntry returns where the next whole entry begins, at from or after it; len(data) if there is
// none.
func findNextEntry(data []byte, from int) int {
	for offset := from; offset+2 < len(data); offset++ {
		switch data[offset] {
		case bitTxn, bitTxn | bitDelete, bitFinTxn:
			const maxUserMeta = 1 // the highest user meta byte that is written
			if _, _, size := parseMemEntry(data[offset:]); data[offset+1] <= maxUserMeta && size > 0 {
				return offset
			}
		}
	}
	return len(data)
}

// parseMemEntry reads an entry. size is 0 if there is no whole one. last means that the entry, which is
// Badger's own, ends a transaction.
//
//	1 byte   meta
//	1 byte   user meta
//	uvarint  key length, value length, expiry
//	         key, value
//	4 bytes  CRC-32C of all that
func parseMemEntry(b []byte) (e Entry, endsTxn bool, size int) {
	offset := 2
	var header [3]uint64
	for i := range header {
		v, width := binary.Uvarint(b[min(offset, len(b)):])
		if width <= 0 {
			return e, false, 0
		}
		header[i], offset = v, offset+width
	}
	keySize, valueSize, expiresAt := header[0], header[1], header[2]
	if keySize < 8 || keySize > maxKeyBytes || valueSize > maxValueBytes {
		return e, false, 0
	}
	valueOffset := offset + int(keySize)
	checksumOffset := valueOffset + int(valueSize)
	size = checksumOffset + crc32.Size
	if size > len(b) {
		return e, false, 0
	}
	if crc32.Checksum(b[:checksumOffset], castagnoli) != binary.BigEndian.Uint32(b[checksumOffset:]) {
		return e, false, 0
	}
	meta := b[0]
	return newEntry(b[offset:valueOffset], b[valueOffset:checksumOffset], expiresAt, meta), meta&bitFinTxn != 0, size
}

var zeros [4096]byte

// TrimTrailingZeros cuts off the zeros at the end, of which Badger's log files mostly consist.
func TrimTrailingZeros(data []byte) []byte {
	for len(data) >= len(zeros) && bytes.Equal(data[len(data)-len(zeros):], zeros[:]) {
		data = data[:len(data)-len(zeros)]
	}
	return bytes.TrimRight(data, "\x00")
}
