package embedded

import (
	"cmp"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"forebay/sink"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// MaxRecordBytes is the size of the largest record that the store takes. A larger one is set aside.
const MaxRecordBytes = 1<<20 - 1<<10

// Config configures a Store. Only Dir is required.
type Config struct {
	Dir string // of this store alone; made if it is not there
	sink.Settings
	// MemTableSize is the size of a memtable. There are three of them, and the cache of blocks is twice
	// as large. A transaction may have 15 % of the size, and must take the largest record. Default
	// 16 MiB.
	MemTableSize int64

	// Node is the number of the appliance. 0 is for tools: these don't call Run, so Open waits
	// until all files are checked.
	Node  uint16
	Hooks sink.Hooks
	// OnCommit is called with Head.Position when a transaction is durable. It must be quick.
	OnCommit func(position uint64)
	// Now reads the node's clocks. Deliveries are due and expire by its timeline, which must go on
	// where it was when the store is opened again. Default: the wall clock.
	Now func() message.ClockReading

	Logger     *slog.Logger          // nil means that nothing is logged
	Registerer prometheus.Registerer // nil means that the metrics are not registered

	freeBytes        func(dir string) (int64, error) // returns how much room the disk has
	openCheckTimeout time.Duration                   // how long Open may check files; Run checks the rest
	searchTimeout    time.Duration                   // how long a list looks for one page of messages
}

const defaultMemTableSize = 16 << 20

func (c Config) withDefaults() Config {
	c.MemTableSize = cmp.Or(c.MemTableSize, defaultMemTableSize)
	c.searchTimeout = cmp.Or(c.searchTimeout, 100*time.Millisecond)
	if c.Node == 0 {
		c.openCheckTimeout = cmp.Or(c.openCheckTimeout, 24*time.Hour)
	}
	c.openCheckTimeout = cmp.Or(c.openCheckTimeout, time.Second) // a start must not take longer the more is stored
	if c.Now == nil {
		c.Now = func() message.ClockReading {
			now := time.Now().UnixMilli()
			return message.ClockReading{Wall: now, Node: message.Instant(now)}
		}
	}
	c.Logger = cmp.Or(c.Logger, slog.New(slog.DiscardHandler))
	if c.Hooks.OnDue == nil {
		c.Hooks.OnDue = func(time.Duration) {}
	}
	if c.freeBytes == nil {
		c.freeBytes = badgerfile.FreeBytes
	}
	return c
}
