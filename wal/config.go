package wal

import (
	"cmp"
	"log/slog"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/options"
	"github.com/prometheus/client_golang/prometheus"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

const defaultMemTableSize = 8 << 20 // bytes; the largest message fits

// Config says how a Log works. Zero fields take the defaults. Values are not checked here: package
// config has done that.
type Config struct {
	Dir  string // required; made if it is not there
	Node uint16 // required, 1–65535: part of every ID

	Limits

	// MemTableSize is the size of one memtable in bytes; default 8 MiB. A message can have a seventh of
	// that: see MaxRecordSize.
	MemTableSize int64
	// CommitTimeout is how long a commit may take before its callers are told that the outcome is
	// unknown; default 10 s.
	CommitTimeout time.Duration

	Logger     *slog.Logger          // default: discards
	Registerer prometheus.Registerer // default: no metrics

	// OnFatal is called once, when a write or a sync has failed or messages are gone. It must have
	// the process end, without waiting for the log.
	OnFatal func(error)

	// Replicate is called before each commit, with the changes that another node needs for its copy of
	// this log (copies.go), and with the last number and id of the commit. It must not block. The
	// next commit begins after a pause at the earliest, so that more messages share it.
	Replicate func(changes []byte, to message.SeqPosition) (pause time.Duration)
	// RetainCompleted leaves blocks on disk when all their messages are complete, until Drop: see Done.
	RetainCompleted bool

	// Tests replace these.
	commit           func(*badger.Txn) error
	clock            func() (wall time.Time, elapsed time.Duration)
	reclaimInterval  time.Duration // how often space is reclaimed; default defaultReclaimInterval
	idempotencySlack time.Duration // see defaultIdempotencySlack
	noSync           bool          // no syncs: shows that the test of power cuts notices lost messages
}

// Limits are the log's keys in the section buffer. Package config explains the tags.
type Limits struct {
	// Capacity is how many messages are kept in memory for Next.
	Capacity int `yaml:"capacity" default:"auto" range:"1 10000000" change:"live"`
	// Appends are refused once the log has MaxDiskBytes.
	MaxDiskBytes message.Size `yaml:"max_disk_bytes" default:"10GiB" range:"128MiB" change:"live"`
	// So they are if its file system has less free than MinFreeDiskBytes, or than Badger needs.
	MinFreeDiskBytes message.Size `yaml:"min_free_disk_bytes" default:"1GiB" change:"live"`
	// IdempotencyTTL applies to the keys that are claimed from now on.
	IdempotencyTTL time.Duration `yaml:"idempotency_ttl" default:"24h" range:"1s 30d" change:"live"`

	PrefetchBytes int64 `yaml:"-"` // the most that the messages in memory may take
}

// withDefaults fills in what a tool leaves out, which has no configuration.
func (c Config) withDefaults() Config {
	c.Capacity = cmp.Or(c.Capacity, 50_000)
	c.PrefetchBytes = cmp.Or(c.PrefetchBytes, 64<<20)
	c.MaxDiskBytes = cmp.Or(c.MaxDiskBytes, 10<<30)
	c.MemTableSize = cmp.Or(c.MemTableSize, defaultMemTableSize)
	c.IdempotencyTTL = cmp.Or(c.IdempotencyTTL, 24*time.Hour)
	c.CommitTimeout = cmp.Or(c.CommitTimeout, 10*time.Second)
	c.MinFreeDiskBytes = max(c.MinFreeDiskBytes, message.Size(c.reservedBytes()))
	c.Logger = cmp.Or(c.Logger, slog.New(slog.DiscardHandler))
	c.reclaimInterval = cmp.Or(c.reclaimInterval, defaultReclaimInterval)
	c.idempotencySlack = cmp.Or(c.idempotencySlack, defaultIdempotencySlack)
	if c.commit == nil {
		c.commit = (*badger.Txn).Commit
	}
	if c.clock == nil {
		c.clock = systemClock()
	}
	return c
}

// MaxRecordSize is the size in bytes of the largest encoded message that a log with memtables of this
// size takes.
func MaxRecordSize(memTableSize int64) int {
	return int(min(badgerfile.MaxTransactionSize(memTableSize), 1<<20)) - recordHeaderSize - 2*seqsPerChunk/8 - 4096
}

const MaxStateSize = 4 << 10 // the largest encoded state that Amend takes, in bytes

// badgerOptions has Badger use little memory, and keep all values in its tree: its value log loses
// errors.
func badgerOptions(dir string, memTableSize int64) badger.Options {
	opts := badger.DefaultOptions(dir).
		WithDetectConflicts(false). // one writer
		WithCompression(options.None).
		WithBlockCacheSize(0).
		WithIndexCacheSize(0).
		WithMemTableSize(memTableSize).
		WithNumMemtables(2). // more would need more space on disk
		WithNumCompactors(2).
		// A compaction writes the new tables before it deletes the old ones. These sizes keep it
		// within reservedMemTables.
		WithNumLevelZeroTables(levelZeroTables).
		WithNumLevelZeroTablesStall(2 * levelZeroTables).
		WithBaseLevelSize((levelZeroTables - concurrentFlushTables) * memTableSize).
		WithBaseTableSize(TableSize(memTableSize)).
		WithValueLogFileSize(1 << 20). // the smallest possible: it stays empty
		WithMetricsEnabled(false)
	// Badger makes up to eight tables in memory at once, and keeps that memory: so tables are small
	// on all levels.
	opts.TableSizeMultiplier = 1
	// A transaction holds 15 % of a memtable: so no value ever reaches the value log.
	return opts.WithValueThreshold(min(badgerfile.MaxTransactionSize(memTableSize), 1<<20))
}

// TableSize is about how large the files of a log with these memtables are, in bytes.
func TableSize(memTableSize int64) int64 { return min(max(memTableSize/2, 1<<20), 2<<20) }
