package badgerfile

import (
	"os"
	"strconv"
	"strings"
	"sync"
)

// LeastProcs is how many goroutines must be able to run at once. When tables are merged, one keeps
// its processor for up to 20 ms, and another may collect garbage: if only two can run, nobody
// answers. With four, on two processors, p99 of acceptance fell from 21 ms to 11, and with a
// million waiting messages from 27 to 19 (21 December 2026).
const LeastProcs = 4

const (
	// usualMemTable is the largest useful size. Larger ones take more memory, and make a restart
	// after a kill slower.
	usualMemTable = 9 << 20 / 2
	// A memtable gets a 96th of the process's memory, and up to a 48th if large records need it.
	memTableShare, mostMemTableShare = 96, 48
)

// MemTable returns the size of the memtables for a process with so much memory and records of such
// a size, all in bytes. The size is fixed at the start.
func MemTable(memory, record int64) int64 {
	return max(min(memory/memTableShare, usualMemTable), MemTableFor(record))
}

// MemTableFor returns the smallest memtable for records of such a size: each must fit into one
// transaction.
func MemTableFor(record int64) int64 { return record * 128 / 15 }

// UsualRecord returns the size of the largest record for which a process with so much memory needs
// no larger memtables than it has anyway.
func UsualRecord(memory int64) int64 { return MemTable(memory, 0) * 15 / 128 }

// LeastMemory returns how much memory a process must have for records of such a size.
func LeastMemory(record int64) int64 { return MemTableFor(record) * mostMemTableShare }

// MaxTransaction is Badger's limit for one transaction, 15 % of a memtable, less a margin for its
// estimate.
func MaxTransaction(memTable int64) int64 { return memTable * 15 / 100 * 9 / 10 }

// Mappings returns how many mappings the process may have (vm.max_map_count). Badger maps each
// table. If it gets no mapping or no file descriptor for one, it loses the table without an error.
var Mappings = sync.OnceValue(func() int {
	text, err := os.ReadFile("/proc/sys/vm/max_map_count")
	if n, invalid := strconv.Atoi(strings.TrimSpace(string(text))); err == nil && invalid == nil {
		return n
	}
	return 65530 // the kernel's default
})
