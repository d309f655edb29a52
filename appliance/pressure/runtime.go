package pressure

import (
	"fmt"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"strings"
	"unsafe"

	"forebay/appliance/config"
	"forebay/wal/badgerfile"
)

// RuntimeMemory returns how many bytes the Go runtime holds. They count against its soft limit.
func RuntimeMemory() uint64 {
	samples := [...]metrics.Sample{{Name: "/memory/classes/total:bytes"}, {Name: "/memory/classes/heap/released:bytes"}}
	metrics.Read(samples[:])
	return samples[0].Value.Uint64() - samples[1].Value.Uint64()
}

// ResidentMemory returns how many bytes of this process are in memory, without the mapped tables of
// the log, which the kernel can drop. Unlike RuntimeMemory, it does not count memory that was never
// used, such as the rest of the buffers in which Badger builds its tables. Without /proc, it
// returns RuntimeMemory.
func ResidentMemory() uint64 {
	var size, resident, shared uint64 // pages: proc(5), statm
	text, err := os.ReadFile("/proc/self/statm")
	if err == nil {
		_, err = fmt.Sscan(string(text), &size, &resident, &shared)
	}
	if err != nil || shared > resident {
		return RuntimeMemory()
	}
	return (resident - shared) * uint64(os.Getpagesize())
}

const (
	gcPercent         = 60        // by which the heap may grow between two collections; see TuneRuntime
	hugePageHeapBytes = 640 << 20 // bytes of the heap that get huge pages: more than ten thousand connections need
)

// SetSoftMemoryLimit sets the runtime's soft limit below the first level of pressure, so that garbage is
// collected before it causes pressure. GOMEMLIMIT takes precedence.
func SetSoftMemoryLimit(cfg config.Config, getenv func(string) string) {
	if getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(int64(0.9 * cfg.Memory.Elevated * float64(cfg.Memory.Limit)))
	}
}

// TuneRuntime tunes the Go runtime for a process that is one appliance. GOMEMLIMIT, GOGC and
// GOMAXPROCS take precedence. The collector runs somewhat more often than by default, which saves a
// fifth of the memory for about 2 % of the processor time. When it ran less often, the memory more
// than doubled, and nothing was gained, as using fresh memory costs as much.
func TuneRuntime(cfg config.Config, getenv func(string) string) {
	SetSoftMemoryLimit(cfg, getenv)
	if getenv("GOGC") == "" {
		debug.SetGCPercent(gcPercent)
	}
	if getenv("GOMAXPROCS") == "" && runtime.GOMAXPROCS(0) < badgerfile.MinProcs {
		runtime.GOMAXPROCS(badgerfile.MinProcs)
	}
	// The system gives huge pages only on request. The heap grows from its lowest address, so the
	// range that is allocated here, and released at once, will be used later. With little memory,
	// huge pages would cost too much.
	if cfg.Memory.Limit < 4*hugePageHeapBytes {
		return
	}
	var heap strings.Builder // unlike make, it does not clear the memory, which would use all of it
	heap.Grow(hugePageHeapBytes)
	heap.WriteByte(0)
	adviseHugePages(unsafe.Slice(unsafe.StringData(heap.String()), hugePageHeapBytes))
	runtime.KeepAlive(&heap)
	// If a collection ran during the allocation, it has counted this memory as used, and the next
	// one would come too late.
	runtime.GC()
}
