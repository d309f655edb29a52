package config

import (
	"github.com/KimMachineGun/automemlimit/memlimit"

	"forebay/httpapi/wire"
	"forebay/sink/dispatch"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

const (
	// maxBodySize is the highest allowed value of the setting http.max_body_bytes. A larger message
	// would exceed the size limit of a WAL transaction, or Badger would move it to its separate
	// value log.
	maxBodySize    = 960 * KiB
	minMemoryLimit = 128 * MiB
	// minMemoryForEmbeddedStore is higher than minMemoryLimit because the embedded store is a
	// second Badger database, whose compactions build large tables in memory.
	minMemoryForEmbeddedStore = 192 * MiB

	minDefaultBodyLimit      = 256 * KiB
	maxDefaultBufferCapacity = 50_000
	minDefaultBufferCapacity = 1_000
	// memoryPerBufferedMessage is a conservative estimate of the memory that one buffered message
	// uses.
	memoryPerBufferedMessage = 16 * KiB
)

// resolveAutoValues replaces each AutoValue that depends on the available memory with a concrete
// value.
func (c Config) resolveAutoValues(availableMemory message.Size) Config {
	if c.Buffer.PrefetchCapacity == AutoValue {
		capacity := availableMemory / memoryPerBufferedMessage
		capacity = min(max(capacity, minDefaultBufferCapacity), maxDefaultBufferCapacity)
		c.Buffer.PrefetchCapacity = int(capacity)
	}
	if c.Buffer.BackpressureThreshold == AutoValue {
		c.Buffer.BackpressureThreshold = max(int(int64(c.Buffer.PrefetchCapacity)*8/10), 1)
	}
	if c.Memory.Limit == AutoValue {
		c.Memory.Limit = max(availableMemory/10*7, c.minMemory())
	}
	if c.HTTP.MaxBodyBytes == AutoValue {
		bodySize := message.Size(badgerfile.DefaultMaxRecordSize(int64(c.Memory.Limit))) / KiB * KiB
		c.HTTP.MaxBodyBytes = min(max(bodySize, minDefaultBodyLimit), maxBodySize)
	}
	return c
}

// MemoryBudget divides the memory.limit setting among the node's components, so that the process
// stays below the limit even when all components are busy. Each component rejects work that would
// exceed its budget. About a third of the limit is not assigned to any component. That third is
// left for the Go runtime and for all other allocations.
type MemoryBudget struct {
	RequestBodyMemory message.Size // total memory for the bodies of all requests in flight
	WALPrefetch       message.Size // messages read ahead for the drain; its lane adds a quarter
	// MaxInsertBatchBytes is the maximum size of one batch that is written to the store. Up to four
	// batches are written concurrently.
	MaxInsertBatchBytes message.Size
	DeliveryCache       message.Size // for the cached messages of all channels
	// Size of each memtable, in both the WAL and the embedded store.
	MemTable         message.Size
	ConnectionMemory message.Size // for all client connections
	MaxConnections   int          // maximum number of client connections
	// DeliveryConnections is the maximum number of connections to webhook receivers and providers,
	// and of delivery requests in flight.
	DeliveryConnections int
	// Downloads is the maximum number of emails whose attachments are being downloaded or wait on
	// disk.
	Downloads int
}

const (
	// minRequestBodiesBudget leaves room for many small messages even if http.max_body_bytes is
	// low.
	minRequestBodiesBudget = 64 * MiB
	// maxDeliveryConnections stays below the 28,000 ephemeral ports that Linux has by default.
	maxDeliveryConnections = 16384
	// maxDownloads lets one account download 81 files at once; see dispatch.downloadPool.
	maxDownloads = 512
)

// MemoryBudget returns the memory budgets, which are derived from the settings memory.limit and
// http.max_body_bytes.
func (c Config) MemoryBudget() MemoryBudget {
	limit, maxBody := c.Memory.Limit, c.HTTP.MaxBodyBytes
	return MemoryBudget{
		RequestBodyMemory:   max(min(max(512*maxBody, minRequestBodiesBudget), limit/8), 5*maxBody),
		WALPrefetch:         min(limit/10, 64*MiB),
		MaxInsertBatchBytes: min(limit/64, 4*MiB),
		DeliveryCache:       min(limit/24, 64*MiB),
		MemTable:            message.Size(badgerfile.MemTableSize(int64(limit), int64(maxBody))),
		ConnectionMemory:    limit / 2,
		MaxConnections:      int(limit / 2 / wire.MinConnBytes),
		DeliveryConnections: int(min(limit/6/dispatch.BytesPerSlot, maxDeliveryConnections)),
		Downloads:           int(min(limit/16/dispatch.BytesPerSlot, maxDownloads)),
	}
}

// SupportsBodySize reports whether a node that was started with the configuration c can accept
// request bodies of the given size. A body must fit in a Badger memtable, and the memtable size is
// fixed at startup.
func (c Config) SupportsBodySize(size message.Size) bool {
	return badgerfile.MinMemTableSize(int64(size)) <= int64(c.MemoryBudget().MemTable)
}

func minMemoryForBodySize(bodySize message.Size) message.Size {
	return max(minMemoryLimit, (message.Size(badgerfile.MinProcessMemoryBytes(int64(bodySize)))+MiB-1)/MiB*MiB)
}

// minMemory returns the smallest value of the setting memory.limit at which every component can
// stay within its memory budget.
func (c Config) minMemory() message.Size {
	minimum := minMemoryForBodySize(c.HTTP.MaxBodyBytes)
	if c.UsesEmbeddedStore() {
		minimum = max(minimum, minMemoryForEmbeddedStore)
	}
	return minimum
}

// UsesEmbeddedStore reports whether no PostgreSQL database is configured.
func (c Config) UsesEmbeddedStore() bool {
	return c.Database.URL.Reveal() == "" && c.Database.URLFile == ""
}

// AvailableMemory returns the machine's total memory. If this process's cgroup or one of its
// ancestors (cgroup v1 or v2) has a lower memory limit, it returns the lowest such limit instead.
//
// This file imports only the subpackage memlimit, because importing its parent package automemlimit
// would set GOMEMLIMIT as a side effect.
func AvailableMemory() message.Size {
	availableMemory := GiB // the default if the machine's total memory is unknown
	if total, err := memlimit.FromSystem(); err == nil {
		availableMemory = message.Size(total)
	}
	// Ignore any error from FromCgroup. It occurs if the process has no cgroup, if the cgroup has
	// no memory limit, or if the limit cannot be read.
	if limit, err := memlimit.FromCgroup(); err == nil && limit > 0 && limit < uint64(availableMemory) {
		availableMemory = message.Size(limit)
	}
	return availableMemory
}
