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

// allocatedBytes returns the disk space allocated to the files under dir. It counts file system
// blocks, because Badger's files are sparse and their lengths overstate the space used. Files of
// length zero are not counted, because their blocks only reserve space and hold no data.
func allocatedBytes(dir string) (total int64, err error) {
	err = filepath.WalkDir(dir, func(_ string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() {
			var info fs.FileInfo
			if info, err = d.Info(); err == nil && info.Size() > 0 {
				total += info.Sys().(*syscall.Stat_t).Blocks * 512
			}
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		return err
	})
	return total, err
}

// isWALFull reports whether appends must be rejected. wasFull means that appends are already being
// rejected.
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
	outOfInodes   atomic.Bool  // see badgerfile.OutOfInodes
	hasMeasured   atomic.Bool  // set once disk usage has been measured for the first time
	usedBytes     atomic.Int64 // size of the WAL at the last measurement
	freeBytes     atomic.Int64 // free space on the file system at the last measurement
	writtenBytes  atomic.Int64 // bytes committed since the last measurement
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
	usedBytes, err := allocatedBytes(dbDir(s.log.cfg.Dir))
	if err != nil {
		return wasFull, fmt.Errorf("measure WAL size: %w", err)
	}
	free, err := badgerfile.FreeBytes(s.log.cfg.Dir)
	if err != nil {
		return wasFull, err
	}
	s.usedBytes.Store(usedBytes)
	s.freeBytes.Store(free)
	s.hasMeasured.Store(true)
	s.outOfInodes.Store(badgerfile.OutOfInodes(s.log.cfg.Dir))
	full = s.outOfInodes.Load() || s.log.limits.Load().isWALFull(wasFull, usedBytes, free)
	s.setFull(full)
	s.writtenBytes.Store(0)
	return full, nil
}

func (s *diskSpaceMonitor) setFull(full bool) {
	if s.walFull.Swap(full) == full {
		return
	}
	limits := s.log.limits.Load()
	attrs := []any{"used_bytes", s.usedBytes.Load(), "free_bytes", s.freeBytes.Load(),
		"max_disk_bytes", int64(limits.MaxDiskBytes),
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

// recordWrite adds n to the number of bytes written since disk usage was last measured. It marks
// the WAL as full if the estimated disk usage reaches a limit. The estimate counts each written
// byte three times, because the byte can temporarily exist in a memtable's log file, in a table,
// and in a compaction's output.
func (s *diskSpaceMonitor) recordWrite(n int64) {
	estimatedBytes := 3 * s.writtenBytes.Add(n)
	if s.walFull.Load() || !s.hasMeasured.Load() {
		return
	}
	usedBytes, freeBytes := s.usedBytes.Load()+estimatedBytes, s.freeBytes.Load()-estimatedBytes
	if s.log.limits.Load().isWALFull(false, usedBytes, freeBytes) {
		s.setFull(true)
		s.log.triggerMaintenance()
	}
}

// isLowOnSpace reports whether the WAL is at or near one of its disk limits.
func (s *diskSpaceMonitor) isLowOnSpace() bool {
	limits := s.log.limits.Load()
	nearMaxUsed := float64(s.usedBytes.Load()) >= lowSpaceUsageRatio*float64(limits.MaxDiskBytes)
	nearMinFreeSpace := lowSpaceUsageRatio*float64(s.freeBytes.Load()) <=
		float64(limits.MinFreeDiskBytes)
	return s.walFull.Load() || nearMaxUsed || nearMinFreeSpace
}
