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

// CheckpointKey is the Badger key of the checkpoint, which records how far a database has
// progressed. Both the WAL and the embedded store write their checkpoint in every transaction.
const CheckpointKey = "xhead"

// KeyVersion is one version of one key, as stored in a Badger file.
type KeyVersion struct {
	Key       []byte // the key, without the version number that Badger appends
	Version   uint64
	Value     []byte
	ExpiresAt uint64 // Unix time; 0 means never
	Deleted   bool
}

// ScanFiles reads the files of a Badger database. No process may have the database open. ScanFiles
// calls fn for every entry that Badger would see, including old versions. It skips keys lower than
// the "from" argument. A KeyVersion's slices are valid only during the call to fn.
//
// If salvage is true, ScanFiles calls fn for everything that is still readable. That includes
// entries in corrupt files, in tables missing from the manifest, and in incomplete transactions.
func ScanFiles(dir string, from []byte, salvage bool, fn func(KeyVersion)) error {
	return ScanRange(dir, from, nil, salvage, fn)
}

// ScanRange is like ScanFiles, but also skips the keys from "to" on, unless "to" is nil.
func ScanRange(dir string, from, to []byte, salvage bool, fn func(KeyVersion)) error {
	tables, err := readManifestTables(dir)
	if err != nil && !salvage && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	files, err := os.ReadDir(dir)
	if err != nil {
		return err
	}

	visit := func(e KeyVersion) {
		isInternal := len(e.Key) == 0 || e.Key[0] == '!'
		if !isInternal && bytes.Compare(e.Key, from) >= 0 && isBefore(e.Key, to) {
			fn(e)
		}
	}

	for _, f := range files {
		id, isTable := table.ParseFileID(f.Name())
		shouldScan := filepath.Ext(f.Name()) == ".mem"
		if isTable {
			shouldScan = salvage || tables[id]
		}
		if !shouldScan {
			continue
		}

		err := withMappedFile(filepath.Join(dir, f.Name()), func(data []byte) error {
			if isTable {
				return readTableRange(data, from, to, visit)
			}
			return readMemTableFile(data, salvage, visit)
		})
		if err != nil && !salvage {
			return fmt.Errorf("read %s: %w", f.Name(), err)
		}
	}
	return nil
}

// withMappedFile maps a file into memory and passes its contents to the given function. Pages are
// loaded from disk only when the function accesses them.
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
	if info.Size() > 0 { // an empty file cannot be mapped
		data, err = unix.Mmap(int(f.Fd()), 0, int(info.Size()), unix.PROT_READ, unix.MAP_SHARED)
		if err != nil {
			return fmt.Errorf("map %s: %w", path, err)
		}
		defer unix.Munmap(data)
	}
	return catchCorruptionPanic(func() error { return read(data) })
}

// catchCorruptionPanic calls fn and converts a panic into an error that wraps ErrCorrupt. Such a
// panic is caused by a corrupt table or by an I/O error on a mapped page.
func catchCorruptionPanic(fn func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("%w: cannot read the index or a block", ErrCorrupt)
		}
	}()
	return fn()
}

func openTable(data []byte) (*table.Table, error) {
	t, err := table.OpenInMemoryTable(data, 1, &table.Options{})
	if err != nil {
		return nil, fmt.Errorf("%w: cannot read the table index", ErrCorrupt)
	}
	return t, nil
}

// checkTable verifies the checksums of a table's index and of all its blocks.
func checkTable(data []byte) error {
	t, err := openTable(data)
	if err == nil && t.VerifyChecksum() != nil {
		err = fmt.Errorf("%w: block checksum mismatch", ErrCorrupt)
	}
	return err
}

// readTable calls fn for each entry in a table. It skips a block if all of the block's keys sort
// before startKey. It also skips unreadable blocks, and returns the errors for those blocks.
func readTable(data, startKey []byte, fn func(KeyVersion)) error {
	return readTableRange(data, startKey, nil, fn)
}

// isBefore reports whether key sorts before end. A nil end sorts after all keys.
func isBefore(key, end []byte) bool { return end == nil || bytes.Compare(key, end) < 0 }

// readTableRange is like readTable, but also skips the blocks that do not start before endKey.
func readTableRange(data, startKey, endKey []byte, fn func(KeyVersion)) error {
	t, err := openTable(data)
	if err != nil {
		return err
	}
	// Read each block separately, so that a corrupt block does not hide the blocks after it.
	blockStartKeys := t.KeySplits(1<<30, nil)
	for i, start := range blockStartKeys {
		if !isBefore(y.ParseKey([]byte(start)), endKey) {
			break
		}
		nextStartKey := ""
		if i+1 < len(blockStartKeys) {
			nextStartKey = blockStartKeys[i+1]
			if bytes.Compare(y.ParseKey([]byte(nextStartKey)), startKey) < 0 {
				continue
			}
		}
		blockErr := catchCorruptionPanic(func() error {
			return readTableBlock(t, start, nextStartKey, fn)
		})
		err = errors.Join(err, blockErr)
	}
	return err
}

// newKeyVersion builds a KeyVersion from its on-disk fields. key includes the version suffix.
func newKeyVersion(key, value []byte, expiresAt uint64, meta byte) KeyVersion {
	return KeyVersion{
		Key:       y.ParseKey(key),
		Version:   y.ParseTs(key),
		Value:     value,
		ExpiresAt: expiresAt,
		Deleted:   meta&metaBitDelete != 0,
	}
}

// readTableBlock calls fn for the entries of one block. firstKey is the block's first
// key. nextBlockKey is the first key of the following block, or "" for the last block.
func readTableBlock(t *table.Table, firstKey, nextBlockKey string, fn func(KeyVersion)) error {
	it := t.NewIterator(0)
	defer it.Close()
	for it.Seek([]byte(firstKey)); it.Valid(); it.Next() {
		key, v := it.Key(), it.Value()
		if nextBlockKey != "" && y.CompareKeys(key, []byte(nextBlockKey)) >= 0 {
			break
		}
		fn(newKeyVersion(key, v.Value, v.ExpiresAt, v.Meta))
	}
	return nil
}

const (
	memFileHeaderSize = 20 // size in bytes of Badger's header: an encryption key ID and a base IV

	metaBitDelete = 1 << 0 // set in an entry's meta byte if the entry is a deletion
	metaBitTxn    = 1 << 6 // set in an entry's meta byte if the entry is part of a transaction
	metaBitFinTxn = 1 << 7 // set in an entry's meta byte if the entry is a commit marker

	maxKeyBytes   = 1 << 16 // Badger's limit on the size of a key
	maxValueBytes = 1 << 21 // twice the largest value that Forebay writes
)

// readMemTableFile calls fn for each entry of each complete transaction in a memtable's log file
// (*.mem). If salvage is true, it calls fn for every intact entry instead.
//
// The file is a sequence of transactions followed by zeros. Each transaction is synced before the
// next begins, so a crash or power failure can tear only the last one. A torn transaction was never
// acknowledged. If an earlier transaction is incomplete, the file is corrupt, and readMemTableFile
// returns ErrCorrupt. Badger would mistake such corruption for a torn write, and drop the
// transaction and everything after it.
func readMemTableFile(data []byte, salvage bool, fn func(KeyVersion)) (err error) {
	// Ignore the unused zeros at the end of the file, but keep four of them, because the last
	// entry's checksum may end in zero bytes.
	data = data[:min(len(data), len(TrimTrailingZeros(data))+crc32.Size)]

	var txn []KeyVersion
	var version uint64     // version of the current transaction; 0 between transactions
	var firstBadOffset int // offset of the first invalid entry; 0 if there is none
	for offset := memFileHeaderSize; offset < len(data); {
		e, endsTxn, size := parseMemTableEntry(data[offset:])
		if size == 0 {
			if firstBadOffset == 0 {
				firstBadOffset = offset
			}
			offset = findNextEntry(data, offset+1)
			continue
		}
		offset += size

		if version != 0 && e.Version != version && err == nil {
			err = fmt.Errorf("%w: the entry at byte %d does not match its checksum; Badger would "+
				"drop it and all later entries", ErrCorrupt, max(firstBadOffset, memFileHeaderSize))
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

// findNextEntry returns the offset of the first intact entry at or after from, or len(data) if
// there is none.
func findNextEntry(data []byte, from int) int {
	for offset := from; offset+2 < len(data); offset++ {
		switch data[offset] {
		case metaBitTxn, metaBitTxn | metaBitDelete, metaBitFinTxn:
			const maxUserMeta = 1 // the highest value that Forebay writes to Badger's UserMeta byte
			_, _, size := parseMemTableEntry(data[offset:])
			if data[offset+1] <= maxUserMeta && size > 0 {
				return offset
			}
		}
	}
	return len(data)
}

// parseMemTableEntry parses the log file entry at the start of b. size is 0 if the entry is
// incomplete or corrupt. endsTxn reports that the entry is Badger's commit marker. The format is:
//
//	1 byte   meta
//	1 byte   user meta
//	uvarint  key length, value length, expiry
//	         key, value
//	4 bytes  CRC-32C of the preceding fields
func parseMemTableEntry(b []byte) (e KeyVersion, endsTxn bool, size int) {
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

	sum := crc32.Checksum(b[:checksumOffset], castagnoli)
	if sum != binary.BigEndian.Uint32(b[checksumOffset:]) {
		return e, false, 0
	}

	entryFlags := b[0]
	e = newKeyVersion(b[offset:valueOffset], b[valueOffset:checksumOffset], expiresAt, entryFlags)
	return e, entryFlags&metaBitFinTxn != 0, size
}

var zeroBlock [4096]byte

// TrimTrailingZeros returns data without its trailing zero bytes. Trailing zeros make up most of a
// typical Badger log file.
func TrimTrailingZeros(data []byte) []byte {
	for len(data) >= len(zeroBlock) && bytes.Equal(data[len(data)-len(zeroBlock):], zeroBlock[:]) {
		data = data[:len(data)-len(zeroBlock)]
	}
	return bytes.TrimRight(data, "\x00")
}
