package wal

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"sync/atomic"
	"syscall"

	"forebay/wal/badgerfile"
)

// Badger's disk space requirements, in multiples of the memtable size.
const (
	// levelZeroCompactionThreshold is the number of level 0 tables that triggers a compaction. A
	// higher value gives messages more time to be drained and deleted, so compactions rewrite fewer
	// of them. The cost is that each compaction needs more temporary disk space.
	levelZeroCompactionThreshold = 10
	// maxTablesBeingFlushed is how many more level 0 tables Badger may write while a compaction is
	// starting.
	maxTablesBeingFlushed = 4

	// diskReserveInMemTables is the free disk space that Badger needs, in multiples of the
	// memtable size. Badger needs the space because it writes new files before it deletes old ones.
	// The value is the sum of three terms:
	//   - 5: space for one table and for the log files of two memtables. Each log file is twice as
	//     large as a memtable.
	//   - 2*levelZeroCompactionThreshold: space for the output of a level 0 compaction. Level 0
	//     cannot have more tables than this, because Badger stalls writes at that point.
	//   - levelZeroCompactionThreshold - maxTablesBeingFlushed: space for the part of the next
	//     level that the compaction rewrites.
	diskReserveInMemTables = 5 + 2*levelZeroCompactionThreshold +
		levelZeroCompactionThreshold - maxTablesBeingFlushed

	// minFreeDiskInMemTables is the free disk space needed to open the WAL, in multiples of the
	// memtable size. That is enough for one Badger table file and the log files of two memtables.
	minFreeDiskInMemTables = 5
)

func (c Config) diskReserveBytes() int64 { return diskReserveInMemTables * c.MemTableSize }

// walkAllocatedFiles calls visit with the disk space allocated to each file under dir. It counts
// file system blocks, because Badger's files are sparse and their lengths overstate the space used.
// Files of length zero are skipped, because their blocks only reserve space and hold no data.
func walkAllocatedFiles(dir string, visit func(file fs.DirEntry, size int64)) error {
	return filepath.WalkDir(dir, func(_ string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() {
			var info fs.FileInfo
			if info, err = d.Info(); err == nil && info.Size() > 0 {
				visit(d, info.Sys().(*syscall.Stat_t).Blocks*512)
			}
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		return err
	})
}

// dirSize is one measurement of the WAL's directory, in bytes.
type dirSize struct {
	total   int64
	keys    int64 // the part of total that holds idempotency keys
	counted int64 // the part of total that counts toward Limits.MaxDiskBytes
}

// isWALFull reports whether appends must be rejected. wasFull means that appends are already being
// rejected. usedBytes is the part of the WAL that counts toward MaxDiskBytes.
//
// To prevent flapping, a full WAL accepts appends again only with a margin of 5%: usedBytes must be
// 5% below MaxDiskBytes, and freeBytes must be 5% above MinFreeDiskBytes.
func (l *Limits) isWALFull(wasFull bool, usedBytes, freeBytes int64) bool {
	const hysteresisDivisor = 20
	maxUsed, minFree := int64(l.MaxDiskBytes), int64(l.MinFreeDiskBytes)
	if wasFull {
		maxUsed -= maxUsed / hysteresisDivisor
		minFree += minFree / hysteresisDivisor
	}
	return usedBytes >= maxUsed || freeBytes < minFree
}

// diskSpaceMonitor tracks the WAL's disk usage and decides when appends must be rejected.
type diskSpaceMonitor struct {
	log     *Log
	walFull atomic.Bool
	// commitBlocked is set while the writer cannot create the files that its next commit needs. The
	// measurements do not show every cause of that, such as a disk quota.
	commitBlocked atomic.Bool
	outOfInodes   atomic.Bool // see badgerfile.OutOfInodes

	keyTables keyTables
	size      atomic.Pointer[dirSize] // at the last measurement; nil before the first
	freeBytes atomic.Int64            // free space on the file system at the last measurement
	// The bytes committed since the last measurement, in all and without idempotency keys.
	writtenBytes, writtenCountedBytes atomic.Int64
}

func newDiskSpaceMonitor(l *Log) *diskSpaceMonitor {
	return &diskSpaceMonitor{
		log: l,
		keyTables: keyTables{
			dir:            dbDir(l.cfg.Dir),
			fullTableBytes: TableFileSize(l.cfg.MemTableSize),
			byID:           map[uint64]badgerfile.PrefixUsage{},
		},
	}
}

// lastSize returns the last measurement of the WAL's directory, or zero if there has been none.
func (s *diskSpaceMonitor) lastSize() dirSize {
	if size := s.size.Load(); size != nil {
		return *size
	}
	return dirSize{}
}

// IsFull reports whether appends are being rejected for lack of disk space or inodes.
func (l *Log) IsFull() bool {
	return l.spaceMonitor.walFull.Load() || l.spaceMonitor.commitBlocked.Load()
}

// IsOutOfInodes reports whether appends are being rejected for lack of inodes.
func (l *Log) IsOutOfInodes() bool { return l.spaceMonitor.outOfInodes.Load() }

// prepareCommit reports whether the disk has space for the writer's next commit. While it does not,
// the WAL counts as full.
func (s *diskSpaceMonitor) prepareCommit() bool {
	ok := s.log.db.TryPrepareCommit()
	if wasBlocked := s.commitBlocked.Swap(!ok); !ok && !wasBlocked {
		s.log.triggerMaintenance()
	}
	return ok
}

// measureDiskUsage samples disk usage and updates whether appends are rejected. wasFull is the
// result of the previous measurement.
func (s *diskSpaceMonitor) measureDiskUsage(wasFull bool) (full bool, err error) {
	limits := s.log.limits.Load()
	size, err := s.keyTables.measureDir(limits.MaxExemptKeyBytes)
	if err != nil {
		return wasFull, fmt.Errorf("measure WAL size: %w", err)
	}
	free, err := badgerfile.FreeBytes(s.log.cfg.Dir)
	if err != nil {
		return wasFull, err
	}
	s.freeBytes.Store(free)
	s.size.Store(&size)
	s.outOfInodes.Store(badgerfile.OutOfInodes(s.log.cfg.Dir))
	full = s.outOfInodes.Load() || limits.isWALFull(wasFull, size.counted, free)
	s.setFull(full)
	s.writtenBytes.Store(0)
	s.writtenCountedBytes.Store(0)
	return full, nil
}

func (s *diskSpaceMonitor) setFull(full bool) {
	if s.walFull.Swap(full) == full {
		return
	}
	limits, size := s.log.limits.Load(), s.lastSize()
	attrs := []any{"used_bytes", size.total, "idempotency_key_bytes", size.keys,
		"free_bytes", s.freeBytes.Load(), "max_disk_bytes", int64(limits.MaxDiskBytes),
		"min_free_disk_bytes", int64(limits.MinFreeDiskBytes)}
	if s.outOfInodes.Load() {
		attrs = append(attrs, "cause", badgerfile.OutOfInodesText)
	}
	if full {
		const text = "WAL disk limit reached; rejecting messages until space is freed"
		s.log.cfg.Logger.Error(text, attrs...)
	} else {
		s.log.cfg.Logger.Info("WAL has disk space again; accepting messages", attrs...)
	}
}

// recordWrite adds n bytes, of which keyBytes are idempotency keys, to the bytes written since disk
// usage was last measured. It marks the WAL as full if the estimated disk usage reaches a limit.
// The estimate counts each written byte three times, because the byte can temporarily exist in a
// memtable's log file, in a table, and in a compaction's output.
func (s *diskSpaceMonitor) recordWrite(n, keyBytes int64) {
	written, counted := 3*s.writtenBytes.Add(n), 3*s.writtenCountedBytes.Add(n-keyBytes)
	size := s.size.Load()
	if s.walFull.Load() || size == nil {
		return
	}
	if s.log.limits.Load().isWALFull(false, size.counted+counted, s.freeBytes.Load()-written) {
		s.setFull(true)
		s.log.triggerMaintenance()
	}
}

// isLowOnSpace reports whether the WAL is at or near one of its disk limits.
func (s *diskSpaceMonitor) isLowOnSpace() bool {
	maxUsed := s.log.limits.Load().MaxDiskBytes
	nearMaxUsed := float64(s.lastSize().counted) >= lowSpaceUsageRatio*float64(maxUsed)
	return s.walFull.Load() || nearMaxUsed || s.isLowOnFreeSpace()
}

func (s *diskSpaceMonitor) isLowOnFreeSpace() bool {
	minFree := s.log.limits.Load().MinFreeDiskBytes
	return lowSpaceUsageRatio*float64(s.freeBytes.Load()) <= float64(minFree)
}
