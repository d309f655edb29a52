package config

import (
	"github.com/KimMachineGun/automemlimit/memlimit"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

const (
	maxBody        = 960 * KiB // a larger message would not fit into a transaction of the log, or would go to Badger's value log
	minMemoryLimit = 128 * MiB
	// The embedded store is a second database, whose compactions build large tables in memory.
	minMemoryEmbedded = 192 * MiB

	maxDerivedBody     = 512 * KiB // has room for an invoice of 300 KiB in base64, and its mail
	minDerivedBody     = 256 * KiB
	maxDerivedCapacity = 50_000
	minDerivedCapacity = 1_000
	// memoryPerSlot is a high estimate of the memory that each waiting message needs.
	memoryPerSlot = 16 * KiB
)

// derived replaces Auto by values that depend on the available memory.
func (c Config) derived(available message.Size) Config {
	if c.Buffer.Capacity == Auto {
		c.Buffer.Capacity = int(min(max(available/memoryPerSlot, minDerivedCapacity), maxDerivedCapacity))
	}
	if c.Buffer.BackpressureThreshold == Auto {
		c.Buffer.BackpressureThreshold = max(int(int64(c.Buffer.Capacity)*8/10), 1)
	}
	if c.Memory.Limit == Auto {
		c.Memory.Limit = max(available/10*7, c.leastMemory())
	}
	if c.HTTP.MaxBodyBytes == Auto {
		fits := message.Size(badgerfile.DefaultMaxRecordSize(int64(c.Memory.Limit))) / KiB * KiB
		c.HTTP.MaxBodyBytes = min(max(fits, minDerivedBody), maxDerivedBody)
	}
	return c
}

// Shares divides memory.limit among the parts of an appliance, so that they stay below it even when
// all are busy: each part refuses work beyond its share. About a third is left for the runtime and
// for everything that has no limit of its own.
type Shares struct {
	Bodies      message.Size // for all request bodies together
	Prefetch    message.Size // for messages that are read from the log before the store gets them
	Batch       message.Size // for the messages of one insert; there are up to four at once
	Queue       message.Size // for the messages that wait for one channel
	MemTable    message.Size // for each memtable of the log and of the embedded store
	Connections int          // how many clients may be connected
}

const (
	leastBodies     = 64 * MiB // has room for many small messages, however large a message may be
	memoryPerClient = 40 * KiB // for the goroutine's stack, the two buffers of net/http, and the current request
)

func (c Config) Shares() Shares {
	limit, body := c.Memory.Limit, c.HTTP.MaxBodyBytes
	return Shares{
		Bodies:      max(min(max(512*body, leastBodies), limit/8), 5*body),
		Prefetch:    min(limit/10, 64*MiB),
		Batch:       min(limit/64, 4*MiB),
		Queue:       min(limit/48, 32*MiB),
		MemTable:    message.Size(badgerfile.MemTableSize(int64(limit), int64(body))),
		Connections: int(limit / 2 / memoryPerClient),
	}
}

// TakesBodies reports whether an appliance that was started with c can accept bodies of this size:
// each must fit into a memtable, whose size is fixed at the start.
func (c Config) TakesBodies(size message.Size) bool {
	return badgerfile.MinMemTableSize(int64(size)) <= int64(c.Shares().MemTable)
}

func memoryFor(body message.Size) message.Size {
	return max(minMemoryLimit, (message.Size(badgerfile.MinMemory(int64(body)))+MiB-1)/MiB*MiB)
}

// leastMemory returns the smallest memory.limit with which all parts can keep to their shares.
func (c Config) leastMemory() message.Size {
	least := memoryFor(c.HTTP.MaxBodyBytes)
	if c.Embedded() {
		least = max(least, minMemoryEmbedded)
	}
	return least
}

func (c Config) Embedded() bool { return c.Database.URL.Reveal() == "" && c.Database.URLFile == "" }

// AvailableMemory returns the machine's memory or, if that is lower, the lowest memory limit of this
// process's cgroup and its ancestors (cgroup v1 or v2).
//
// Only the providers of package memlimit are used. Importing its parent package, automemlimit, would
// set GOMEMLIMIT as a side effect.
func AvailableMemory() message.Size {
	available := GiB // if the machine's memory is not known
	if total, err := memlimit.FromSystem(); err == nil {
		available = message.Size(total)
	}
	// An error means that there is no cgroup or no limit, or that the limit cannot be read.
	if limit, err := memlimit.FromCgroup(); err == nil && limit > 0 && limit < uint64(available) {
		available = message.Size(limit)
	}
	return available
}
