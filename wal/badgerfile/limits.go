package badgerfile

import (
	"os"
	"strconv"
	"strings"
	"sync"
)

// MinGOMAXPROCS is the minimum value for GOMAXPROCS. A Badger compaction occupies one P (a Go
// scheduler processor) for up to 20 ms, and the garbage collector may occupy another. With only two
// Ps, no requests are served during that time.
//
// On a machine with two CPUs, using four Ps reduced the p99 latency of accepting a message from 21
// ms to 11 ms. With a backlog of a million messages, the p99 latency fell from 27 ms to 19 ms. Both
// were measured on 21 December 2026.
const MinGOMAXPROCS = 4

const (
	// preferredMemTableSize is the memtable size unless large records need more. Larger memtables
	// use more memory and slow down crash recovery.
	preferredMemTableSize = 9 << 20 / 2
	// A memtable normally gets 1/96 of the process's memory. If that is too small for the largest
	// records, a memtable may get up to 1/48 of the memory.
	memoryToMemTableRatio, minMemoryToMemTableRatio = 96, 48
)

// MemTableSize returns the memtable size for the given process memory and maximum record size, all
// in bytes. The size cannot change while the database is open.
func MemTableSize(processMemory, recordSize int64) int64 {
	return max(
		min(processMemory/memoryToMemTableRatio, preferredMemTableSize),
		MinMemTableSize(recordSize),
	)
}

// MinMemTableSize returns the smallest memtable size at which a record of recordSize bytes fits
// into one transaction.
func MinMemTableSize(recordSize int64) int64 { return recordSize * 128 / 15 }

// DefaultMaxRecordSize returns the size, in bytes, of the largest record whose memtable needs no
// more than its normal fraction of memoryBytes, the memory that is available to the process.
func DefaultMaxRecordSize(memoryBytes int64) int64 {
	return memoryBytes / memoryToMemTableRatio * 15 / 128
}

// MinProcessMemoryBytes returns how many bytes of memory the process needs in order to write
// records of recordSize bytes.
func MinProcessMemoryBytes(recordSize int64) int64 {
	return MinMemTableSize(recordSize) * minMemoryToMemTableRatio
}

// MaxTransactionSize returns the largest safe size for one transaction. Badger's limit is 15% of a
// memtable. The result is 10% below that limit, because Badger only estimates entry sizes.
func MaxTransactionSize(memTableSize int64) int64 { return memTableSize * 15 / 100 * 9 / 10 }

// MaxMapCount returns the process's limit on memory mappings (vm.max_map_count). Badger memory-maps
// every table file. If Badger cannot get a mapping or a file descriptor for a table, it silently
// loses that table.
var MaxMapCount = sync.OnceValue(func() int {
	text, err := os.ReadFile("/proc/sys/vm/max_map_count")
	if n, parseErr := strconv.Atoi(strings.TrimSpace(string(text))); err == nil && parseErr == nil {
		return n
	}
	return 65530 // the kernel's default
})
