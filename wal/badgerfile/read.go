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

// HeadKey is written by each transaction of ours, with how far the database has come.
const HeadKey = "xhead"

// Entry is one version of one key as it stands in a file.
type Entry struct {
	Key       []byte // without version
	Version   uint64
	Value     []byte
	ExpiresAt uint64 // Unix time; 0 means never
	Deleted   bool
}

// Read calls fn for all versions of all keys from a given one on, in a database that no process has
// open, as Badger would find them. With all, it calls fn for everything that can still be read,
// also in damaged files, in tables that the manifest does not name, and of unfinished transactions.
// An entry is valid during the call.
func Read(dir string, from []byte, all bool, fn func(Entry)) error {
	tables, err := manifestTables(dir)
	if err != nil && !all && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	names, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	ours := func(e Entry) {
		badgers := len(e.Key) == 0 || e.Key[0] == '!'
		if !badgers && bytes.Compare(e.Key, from) >= 0 {
			fn(e)
		}
	}
	for _, f := range names {
		id, isTable := table.ParseFileID(f.Name())
		wanted := filepath.Ext(f.Name()) == ".mem"
		if isTable {
			wanted = all || tables[id]
		}
		if !wanted {
			continue
		}
		err := mapped(filepath.Join(dir, f.Name()), func(data []byte) error {
			if isTable {
				return readTable(data, from, ours)
			}
			return readMem(data, all, ours)
		})
		if err != nil && !all {
			return fmt.Errorf("read %s: %w", f.Name(), err)
		}
	}
	return nil
}

// mapped calls read with the content of a file. Only what read looks at is read from the disk.
func mapped(path string, read func(data []byte) error) error {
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
	return guard(func() error { return read(data) })
}

// guard turns a panic over a damaged table, or over a page that the disk does not give, into an
// error.
func guard(do func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("%w: its index or a block cannot be read", ErrDamaged)
		}
	}()
	return do()
}

func openTable(data []byte) (*table.Table, error) {
	t, err := table.OpenInMemoryTable(data, 1, &table.Options{})
	if err != nil {
		return nil, fmt.Errorf("%w: its index can't be read", ErrDamaged)
	}
	return t, nil
}

// checkTable checks the sums of a table's index and of every block.
func checkTable(data []byte) error {
	t, err := openTable(data)
	if err == nil && t.VerifyChecksum() != nil {
		err = fmt.Errorf("%w: the checksum of a block does not match", ErrDamaged)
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
		err = errors.Join(err, guard(func() error { return readBlock(t, start, next, fn) }))
	}
	return err
}

// entryOf takes a key with its version, as it stands in a file.
func entryOf(key, value []byte, expiresAt uint64, meta byte) Entry {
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
		fn(entryOf(key, v.Value, v.ExpiresAt, v.Meta))
	}
	return nil
}

const (
	memHeader = 20 // bytes at the beginning of a .mem file: key id, base IV

	bitDelete = 1 << 0 // of an entry's meta byte
	bitTxn    = 1 << 6 // part of a transaction
	bitFinTxn = 1 << 7 // ends a transaction

	maxKeyBytes   = 1 << 16 // Badger's own limit
	maxValueBytes = 1 << 21 // twice the largest of ours
)

// readMem calls fn for the entries of a log file's whole transactions; with all, for every whole
// entry. A .mem file is a row of transactions, followed by zeros. Each is synced before the next
// begins. So if the last one is not whole, a kill or a power cut has torn it, and it was never
// acknowledged. If one before it is not whole, it was damaged later. Badger takes that for torn,
// too, and drops it and all that follows.
func readMem(data []byte, all bool, fn func(Entry)) (err error) {
	data = data[:min(len(data), len(TrimZeros(data))+crc32.Size)] // a sum may end in zeros
	var txn []Entry
	var version uint64 // of the current transaction; 0 between two
	var broken int     // the first place where there is no whole entry; 0 if there is none
	for at := memHeader; at < len(data); {
		e, last, size := memEntry(data[at:])
		if size == 0 {
			if broken == 0 {
				broken = at
			}
			at = resync(data, at+1)
			continue
		}
		at += size
		if version != 0 && e.Version != version && err == nil {
			err = fmt.Errorf("%w: at byte %d an entry does not match its checksum; "+
				"Badger would drop it and all after it", ErrDamaged, max(broken, memHeader))
		}
		version = e.Version
		switch {
		case !last && all:
			fn(e)
		case !last:
			txn = append(txn, e)
		case broken == 0:
			for _, e := range txn {
				fn(e)
			}
			txn, version = txn[:0], 0
		}
	}
	return err
}

// resync returns where the next whole entry begins, at from or after it; len(data) if there is
// none.
func resync(data []byte, from int) int {
	for at := from; at+2 < len(data); at++ {
		switch data[at] {
		case bitTxn, bitTxn | bitDelete, bitFinTxn:
			const most = 1 // the highest user meta byte that is written
			if _, _, size := memEntry(data[at:]); data[at+1] <= most && size > 0 {
				return at
			}
		}
	}
	return len(data)
}

// memEntry reads an entry. size is 0 if there is no whole one. last means that the entry, which is
// Badger's own, ends a transaction.
//
//	1 byte   meta
//	1 byte   user meta
//	uvarint  key length, value length, expiry
//	         key, value
//	4 bytes  CRC-32C of all that
func memEntry(b []byte) (e Entry, last bool, size int) {
	at := 2
	var n [3]uint64
	for i := range n {
		v, w := binary.Uvarint(b[min(at, len(b)):])
		if w <= 0 {
			return e, false, 0
		}
		n[i], at = v, at+w
	}
	keySize, valueSize, expiresAt := n[0], n[1], n[2]
	if keySize < 8 || keySize > maxKeyBytes || valueSize > maxValueBytes {
		return e, false, 0
	}
	valueAt := at + int(keySize)
	sumAt := valueAt + int(valueSize)
	size = sumAt + crc32.Size
	if size > len(b) {
		return e, false, 0
	}
	if crc32.Checksum(b[:sumAt], castagnoli) != binary.BigEndian.Uint32(b[sumAt:]) {
		return e, false, 0
	}
	meta := b[0]
	return entryOf(b[at:valueAt], b[valueAt:sumAt], expiresAt, meta), meta&bitFinTxn != 0, size
}

var zeros [4096]byte

// TrimZeros cuts off the zeros at the end, of which Badger's log files mostly consist.
func TrimZeros(data []byte) []byte {
	for len(data) >= len(zeros) && bytes.Equal(data[len(data)-len(zeros):], zeros[:]) {
		data = data[:len(data)-len(zeros)]
	}
	return bytes.TrimRight(data, "\x00")
}
