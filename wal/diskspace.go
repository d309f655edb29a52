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

// How much space Badger needs, in memtables:
const (
	// levelZeroTables is how many new tables Badger collects before it compacts them. The later it does,
	// the more messages are complete by then, and need not be written again; but a compaction takes
	// more space at once.
	levelZeroTables       = 10
	concurrentFlushTables = 4 // are written while a compaction begins

	// reservedMemTables is how much Badger may write before it can delete anything: 5 for the log files
	// of two memtables, each of twice its size, and a table; 2*levelZeroTables for what a compaction
	// makes of the new tables, as Badger collects no more of them until it has ended; the rest for
	// what it writes again of the level below.
	reservedMemTables = 5 + 2*levelZeroTables + levelZeroTables - concurrentFlushTables

	memTablesToOpen = 5 // are needed to open the log: two log files and a table
)

func (c Config) reservedBytes() int64 { return reservedMemTables * c.MemTableSize }

// allocatedBytes adds up what the files below dir take of the disk. Badger's files are sparse: their
// lengths say nothing. The spare log file, which is empty, does not count.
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

// isFull reports whether appends must be refused. If they were refused before (was), they resume
// only when there is a twentieth more room than the limits ask for, so that they don't stop again
// at once.
func (l *Limits) isFull(wasFull bool, used, free int64) bool {
	const hysteresisDivisor = 20
	maxUsed, minFree := int64(l.MaxDiskBytes), int64(l.MinFreeDiskBytes)
	if wasFull {
		maxUsed -= maxUsed / hysteresisDivisor
		minFree += minFree / hysteresisDivisor
	}
	return used >= maxUsed || free < minFree
}

// spaceMonitor watches how much of the disk the log takes, and says when appends must be refused.
type spaceMonitor struct {
	log          *Log
	full         atomic.Bool
	measured     atomic.Bool  // the disk has been measured once
	usedBytes    atomic.Int64 // bytes of the log, as last measured
	freeBytes    atomic.Int64 // bytes that its file system had left then
	writtenBytes atomic.Int64 // bytes that were committed since
}

// IsFull reports whether appends are refused for want of disk space.
func (l *Log) IsFull() bool { return l.space.full.Load() }

// measure looks at the disk, and decides whether appends are refused. was is what the last
// measurement decided.
func (s *spaceMonitor) measure(wasFull bool) (full bool, err error) {
	used, err := allocatedBytes(dbDir(s.log.cfg.Dir))
	if err != nil {
		return wasFull, fmt.Errorf("measure the log: %w", err)
	}
	free, err := badgerfile.FreeBytes(s.log.cfg.Dir)
	if err != nil {
		return wasFull, err
	}
	s.usedBytes.Store(used)
	s.freeBytes.Store(free)
	s.measured.Store(true)
	full = s.log.limits.Load().isFull(wasFull, used, free)
	s.setFull(full)
	s.writtenBytes.Store(0)
	return full, nil
}

func (s *spaceMonitor) setFull(full bool) {
	if s.full.Swap(full) == full {
		return
	}
	limits := s.log.limits.Load()
	attrs := []any{"used_bytes", s.usedBytes.Load(), "free_bytes", s.freeBytes.Load(),
		"max_disk_bytes", int64(limits.MaxDiskBytes),
		"min_free_disk_bytes", int64(limits.MinFreeDiskBytes)}
	if full {
		const text = "the log's disk limit is reached: nothing is accepted until space is free"
		s.log.cfg.Logger.Error(text, attrs...)
	} else {
		s.log.cfg.Logger.Info("the log has space again: accepting", attrs...)
	}
}

// recordWrite counts what the writer has written since the last measurement. Each byte counts three
// times, as for a while it may be in a memtable's log file, in a table, and in what a compaction
// makes of that.
func (s *spaceMonitor) recordWrite(n int64) {
	estimated := 3 * s.writtenBytes.Add(n)
	if s.full.Load() || !s.measured.Load() {
		return
	}
	used, free := s.usedBytes.Load()+estimated, s.freeBytes.Load()-estimated
	if s.log.limits.Load().isFull(false, used, free) {
		s.setFull(true)
		s.log.wakeMaintainer()
	}
}

// isLow reports whether the log has reached its limits of space, or is near them.
func (s *spaceMonitor) isLow() bool {
	limits := s.log.limits.Load()
	nearMax := float64(s.usedBytes.Load()) >= lowSpaceRatio*float64(limits.MaxDiskBytes)
	nearMin := lowSpaceRatio*float64(s.freeBytes.Load()) <= float64(limits.MinFreeDiskBytes)
	return s.full.Load() || nearMax || nearMin
}
