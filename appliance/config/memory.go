package config

import (
	"github.com/KimMachineGun/automemlimit/memlimit"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

const (
	maxBodySize    = 960 * KiB // a larger message would not fit into a transaction of the log, or would go to Badger's value log
	minMemoryLimit = 128 * MiB
	// The embedded store is a second database, whose compactions build large tables in memory.
	minMemoryEmbedded = 192 * MiB

	maxAutoBodySize = 512 * KiB // has room for an invoice of 300 KiB in base64, and its mail
	minAutoBodySize = 256 * KiB
	maxAutoCapacity = 50_000
	minAutoCapacity = 1_000
	// memoryPerBufferedMessage is a high estimate of the memory that each waiting message needs.
	memoryPerBufferedMessage = 16 * KiB
)

// resolveAuto replaces Auto by values that depend on the available memory.
func (c Config) resolveAuto(availableMemory message.Size) Config {
	if c.Buffer.Capacity == Auto {
		c.Buffer.Capacity = int(min(max(availableMemory/memoryPerBufferedMessage, minAutoCapacity), maxAutoCapacity))
	}
	if c.Buffer.BackpressureThreshold == Auto {
		c.Buffer.BackpressureThreshold = max(int(int64(c.Buffer.Capacity)*8/10), 1)
	}
	if c.Memory.Limit == Auto {
		c.Memory.Limit = max(availableMemory/10*7, c.minMemory())
	}
	if c.HTTP.MaxBodyBytes == Auto {
		bodySize := message.Size(badgerfile.DefaultMaxRecordSize(int64(c.Memory.Limit))) / KiB * KiB
		c.HTTP.MaxBodyBytes = min(max(bodySize, minAutoBodySize), maxAutoBodySize)
	}
	return c
}

// MemoryBudget divides memory.limit among the parts of an appliance, so that they stay below it even when
// all are busy: each part refuses work beyond its share. About a third is left for the runtime and
// for everything that has no limit of its own.
type MemoryBudget struct {
	RequestBodies  message.Size // for all request bodies together
	Prefetch       message.Size // for messages that are read from the log before the store gets them
	InsertBatch    message.Size // for the messages of one insert; there are up to four at once
	ChannelQueue   message.Size // for the messages that wait for one channel
	MemTable       message.Size // for each memtable of the log and of the embedded store
	MaxConnections int          // how many clients may be connected
}

const (
	minRequestBodiesBudget = 64 * MiB // has room for many small messages, however large a message may be
	memoryPerConnection    = 40 * KiB // for the goroutine's stack, the two buffers of net/http, and the current request
)

func (c Config) MemoryBudget() MemoryBudget {
	limit, maxBody := c.Memory.Limit, c.HTTP.MaxBodyBytes
	return MemoryBudget{
		RequestBodies:  max(min(max(512*maxBody, minRequestBodiesBudget), limit/8), 5*maxBody),
		Prefetch:       min(limit/10, 64*MiB),
		InsertBatch:    min(limit/64, 4*MiB),
		ChannelQueue:   min(limit/48, 32*MiB),
		MemTable:       message.Size(badgerfile.MemTableSize(int64(limit), int64(maxBody))),
		MaxConnections: int(limit / 2 / memoryPerConnection),
	}
}

// SupportsBodySize reports whether an appliance that was started with c can accept bodies of this size:
// each must fit into a memtable, whose size is fixed at the start.
func (c Config) SupportsBodySize(size message.Size) bool {
	return badgerfile.MinMemTableSize(int64(size)) <= int64(c.MemoryBudget().MemTable)
}

func minMemoryForBodySize(bodySize message.Size) message.Size {
	return max(minMemoryLimit, (message.Size(badgerfile.MinMemory(int64(bodySize)))+MiB-1)/MiB*MiB)
}

// minMemory returns the smallest memory.limit with which all parts can keep to their shares.
func (c Config) minMemory() message.Size {
	minimum := minMemoryForBodySize(c.HTTP.MaxBodyBytes)
	if c.UsesEmbeddedStore() {
		minimum = max(minimum, minMemoryEmbedded)
	}
	return minimum
}

func (c Config) UsesEmbeddedStore() bool {
	return c.Database.URL.Reveal() == "" && c.Database.URLFile == ""
}

// AvailableMemory returns the machine's memory or, if that is lower, the lowest memory limit of this
// process's cgroup and its ancestors (cgroup v1 or v2).
//
// Only the providers of package memlimit are used. Importing its parent package, automemlimit, would
// set GOMEMLIMIT as a side effect.
func AvailableMemory() message.Size {
	availableMemory := GiB // if the machine's memory is not known
	if total, err := memlimit.FromSystem(); err == nil {
		availableMemory = message.Size(total)
	}
	// An error means that there is no cgroup or no limit, or that the limit cannot be read.
	if limit, err := memlimit.FromCgroup(); err == nil && limit > 0 && limit < uint64(availableMemory) {
		availableMemory = message.Size(limit)
	}
	return availableMemory
}
