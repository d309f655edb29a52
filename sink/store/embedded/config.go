package embedded

import (
	"cmp"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"forebay/sink"
	"forebay/wal/badgerfile"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// MaxRecordBytes is the maximum encoded size of a record. A larger record is quarantined: it is
// stored as failed, without its content.
const MaxRecordBytes = 1<<20 - 1<<10

// Config configures a Store. Only Dir is required.
type Config struct {
	Dir string // used only by this store; created if missing
	sink.Settings
	// MemTableSize is the size of a memtable in bytes. The default is 16 MiB. Badger keeps three
	// memtables, and the size of the block cache is twice MemTableSize. A transaction is limited to
	// 15 % of MemTableSize, and the largest record must fit into one transaction.
	MemTableSize int64

	// Node is the node ID, or 0 in command-line tools. It also decides when the store's files are
	// checked. If Node is not 0, each table is checked at its first use, and Run checks the rest in
	// the background. If Node is 0, Open checks everything before it returns, because command-line
	// tools never call Run.
	Node  uint16
	Hooks sink.StoreHooks
	// ClusterID returns the cluster whose journal of stops the store follows. It must not block.
	// The default returns "".
	ClusterID func() string
	// OnCommit is called when a transaction has become durable. Its argument is the new value of
	// Checkpoint.Position, which counts the store's transactions. OnCommit must return quickly.
	OnCommit func(position uint64)
	// Now reads the node's wall clock and monotonic clock. The due times and expiry times of queued
	// messages are measured on the monotonic clock, so that clock must continue from its previous
	// value when the store is reopened. By default, the wall clock is also used as the monotonic
	// clock.
	Now func() message.ClockReading

	// Format decides which fields may be written; nil means compat.NewTracker(compat.Supported()).
	Format *compat.Tracker

	Logger     *slog.Logger          // nil discards log output
	Registerer prometheus.Registerer // nil means that the metrics are not registered

	// measureFreeDiskBytes returns the free space on the disk of dir.
	measureFreeDiskBytes func(dir string) (int64, error)
	// corruptionCheckTimeout is how long Open may spend checking files for corruption. If the check
	// takes longer, Open returns without finishing it, and Run performs the check in the
	// background.
	corruptionCheckTimeout time.Duration
	searchTimeout          time.Duration // how long List may scan to fill one page of results
}

const defaultMemTableSize = 16 << 20

func (c Config) withDefaults() Config {
	c.MemTableSize = cmp.Or(c.MemTableSize, defaultMemTableSize)
	c.searchTimeout = cmp.Or(c.searchTimeout, 100*time.Millisecond)
	if c.Node == 0 {
		c.corruptionCheckTimeout = cmp.Or(c.corruptionCheckTimeout, 24*time.Hour)
	}
	// Limit the duration of the corruption check in Open, so that startup time does not grow with
	// the size of the store.
	c.corruptionCheckTimeout = cmp.Or(c.corruptionCheckTimeout, time.Second)
	if c.Now == nil {
		c.Now = func() message.ClockReading {
			now := time.Now().UnixMilli()
			return message.ClockReading{Wall: now, Node: message.NodeInstant(now)}
		}
	}
	if c.ClusterID == nil {
		c.ClusterID = func() string { return "" }
	}
	c.Format = cmp.Or(c.Format, compat.NewTracker(compat.Supported()))
	c.Logger = cmp.Or(c.Logger, slog.New(slog.DiscardHandler))
	if c.measureFreeDiskBytes == nil {
		c.measureFreeDiskBytes = badgerfile.FreeBytes
	}
	return c
}
