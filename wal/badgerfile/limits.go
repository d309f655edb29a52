package badgerfile

import (
	"os"
	"strconv"
	"strings"
	"sync"
)

// MinProcs is how many goroutines must be able to run at once. When tables are merged, one keeps
// its processor for up to 20 ms, and another may collect garbage: if only two can run, nobody
// answers. With four, on two processors, p99 of acceptance fell from 21 ms to 11, and with a
// million waiting messages from 27 to 19 (21 December 2026).
const MinProcs = 4

const (
	// preferredMemTableSize is the largest useful size. Larger ones take more memory, and make a restart
	// after a kill slower.
	preferredMemTableSize = 9 << 20 / 2
	// A memtable gets a 96th of the process's memory, and up to a 48th if large records need it.
	memTableDivisor, minMemTableDivisor = 96, 48
)

// MemTableSize returns the size of the memtables for a process with so much memory and records of such
// a size, all in bytes. The size is fixed at the start.
func MemTableSize(memory, recordSize int64) int64 {
	return max(min(memory/memTableDivisor, preferredMemTableSize), MinMemTableSize(recordSize))
}

// MinMemTableSize returns the smallest memtable for records of such a size: each must fit into one
// transaction.
func MinMemTableSize(recordSize int64) int64 { return recordSize * 128 / 15 }

// DefaultMaxRecordSize returns the size of the largest record for which a process with so much memory needs
// no larger memtables than it has anyway.
func DefaultMaxRecordSize(memory int64) int64 { return MemTableSize(memory, 0) * 15 / 128 }

// MinMemory returns how much memory a process must have for records of such a size.
func MinMemory(recordSize int64) int64 { return MinMemTableSize(recordSize) * minMemTableDivisor }

// MaxTransactionSize is Badger's limit for one transaction, 15 % of a memtable, less a margin for its
// estimate.
func MaxTransactionSize(memTableSize int64) int64 { return memTableSize * 15 / 100 * 9 / 10 }

// MaxMapCount returns how many mappings the process may have (vm.max_map_count). Badger maps each
// table. If it gets no mapping or no file descriptor for one, it loses the table without an error.
var MaxMapCount = sync.OnceValue(func() int {
	text, err := os.ReadFile("/proc/sys/vm/max_map_count")
	if n, parseErr := strconv.Atoi(strings.TrimSpace(string(text))); err == nil && parseErr == nil {
		return n
	}
	return 65530 // the kernel's default
})
