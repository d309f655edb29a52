package badgerfile

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"
	"os"
	"reflect"
	"unsafe"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/fb"
	"github.com/dgraph-io/badger/v4/pb"
	"github.com/dgraph-io/badger/v4/y"
	"google.golang.org/protobuf/proto"
)

// PrefixUsage describes the entries of one table whose keys start with a given byte.
type PrefixUsage struct {
	// Share is the entries' part of the table's size, from 0 to 1. It is exact to within a block
	// at each end of their range.
	Share float64
	// ExpiresAt is the Unix time at which the first entry of their first block and the first entry
	// of their last block have both expired.
	ExpiresAt uint64
}

// MeasurePrefix returns the usage of a prefix in an uncompressed table. It reads only the table's
// index and a few bytes. The database may be open, so MeasurePrefix fails for a table that Badger
// is still writing or is deleting. A table ends as follows:
//
//	         index
//	4 bytes  length of the index
//	         checksum of the index
//	4 bytes  length of the checksum
func MeasurePrefix(path string, prefix byte) (usage PrefixUsage, err error) {
	f, err := os.Open(path) // not mapped, for the reason given in CheckFile
	if err != nil {
		return usage, err
	}
	defer f.Close()

	err = catchCorruptionPanic(func() error {
		index, err := readTableIndex(f)
		if err != nil {
			return err
		}

		var block, first, last fb.BlockOffset
		var totalBytes, prefixBytes float64
		for i := range index.OffsetsLength() {
			index.Offsets(&block, i)
			totalBytes += float64(block.Len())
			if block.KeyBytes()[0] != prefix {
				continue
			}
			if prefixBytes == 0 {
				first = block
			}
			last = block
			prefixBytes += float64(block.Len())
		}
		if prefixBytes == 0 {
			return nil
		}

		usage.Share = prefixBytes / totalBytes
		for _, block := range []fb.BlockOffset{first, last} {
			// An entry has a header of 4 bytes, the key, 2 bytes of flags, and then the expiry.
			var field [binary.MaxVarintLen64]byte
			offset := int64(block.Offset()) + 4 + int64(block.KeyLength()) + 2
			if _, err := f.ReadAt(field[:], offset); err != nil {
				return err
			}
			expiresAt, _ := binary.Uvarint(field[:])
			usage.ExpiresAt = max(usage.ExpiresAt, cmp.Or(expiresAt, math.MaxUint64))
		}
		return nil
	})

	if err != nil {
		return PrefixUsage{}, fmt.Errorf("measure %s: %w", path, err)
	}
	return usage, nil
}

func readTableIndex(f *os.File) (*fb.TableIndex, error) {
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}

	var fields [2][]byte // the checksum and the index
	end := info.Size()
	for i := range fields {
		var length [4]byte
		if _, err := f.ReadAt(length[:], end-4); err != nil {
			return nil, err
		}
		n := int64(binary.BigEndian.Uint32(length[:]))
		if end -= 4 + n; n == 0 || end < 0 {
			return nil, fmt.Errorf("%w: table has no index", ErrCorrupt)
		}
		fields[i] = make([]byte, n)
		if _, err := f.ReadAt(fields[i], end); err != nil {
			return nil, err
		}
	}

	var sum pb.Checksum
	if err := proto.Unmarshal(fields[0], &sum); err != nil {
		return nil, err
	}
	if err := y.VerifyChecksum(fields[1], &sum); err != nil {
		return nil, err
	}
	return fb.GetRootAsTableIndex(fields[1], 0), nil
}

//go:linkname dropPrefixes github.com/dgraph-io/badger/v4.(*levelsController).dropPrefixes
func dropPrefixes(levelsController unsafe.Pointer, prefixes [][]byte) error

// RewriteTables compacts the given tables of the last level in place, which drops their expired
// entries. It also compacts level 0. The first entry of each table must have expired, because
// it is dropped in any case. RewriteTables does nothing while Badger has other levels to compact,
// or while the disk is full. It must not be called concurrently with Flatten or
// PauseCompactorsIfIdle.
//
// Badger rewrites a table of the last level only to merge new keys into its range. Flatten does no
// more than that, and DropPrefix blocks all writes. RewriteTables therefore calls the part of
// DropPrefix that rewrites the tables which contain a prefix. As the prefix, it passes a table's
// first key with its version, so a newer entry with the same key is not affected.
func (d *DB) RewriteTables(tables []badger.TableInfo) error {
	// Stopping the compactors waits for the running compaction, during which nothing would empty
	// level 0. Only a compaction of a level that is over its target can take that long.
	levels := d.Levels()
	if levels[0].NumTables >= d.Opts().NumLevelZeroTables || !d.log.hasFreeSpace() {
		return nil
	}
	for _, level := range levels[1 : len(levels)-1] {
		if level.Size >= level.TargetSize {
			return nil
		}
	}
	var firstKeys [][]byte
	for _, t := range tables {
		firstKeys = append(firstKeys, t.Left)
	}
	d.resumeCompactors()
	stopCompactions(d.DB)
	defer startCompactions(d.DB)
	levelsController := reflect.ValueOf(d.DB).Elem().FieldByName("lc").UnsafePointer()
	return dropPrefixes(levelsController, firstKeys) // a failure also sets Err; see Warningf
}
