package wal

import (
	"cmp"
	"log/slog"
	"math"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/options"
	"github.com/prometheus/client_golang/prometheus"

	"forebay/wal/badgerfile"
	"forebay/wal/compat"
	"forebay/wal/message"
)

const defaultMemTableSize = 8 << 20 // bytes; large enough for the largest message

// Config configures a Log. Fields with their zero value get defaults. Values are validated by
// package config, not here.
type Config struct {
	Dir  string // required; created if it does not exist
	Node uint16 // required, 1–65535; embedded in every message ID

	Limits

	// MemTableSize is the size of one memtable in bytes. The default is 8 MiB. A message can be at
	// most about a seventh of MemTableSize; see MaxRecordSize.
	MemTableSize int64
	// CommitTimeout is how long a commit may take before its callers get message.ErrCommitTimeout.
	// The default is 4 seconds.
	CommitTimeout time.Duration

	// Format decides which fields may be written; nil means compat.NewTracker(compat.Supported()).
	Format *compat.Tracker

	Logger     *slog.Logger          // default: discard all output
	Registerer prometheus.Registerer // default: no metrics

	// OnFatal is called at most once, after a failed write, a failed sync, or the discovery that
	// messages are missing. It must terminate the process without waiting for the WAL.
	OnFatal func(error)

	// Replicate, if set, is called before each commit. changes holds the data that a WAL follower
	// must apply (see Log.ApplyReplicaChanges). The argument to holds the commit's last sequence
	// number and ID. Replicate must not block. It returns how long the writer should pause before
	// the next commit; a pause lets more messages share that commit.
	Replicate func(changes []byte, to message.SeqPosition) (commitDelay time.Duration)
	// RetainCompleted keeps a block on disk even after all of its messages have been drained to the
	// store. That includes replicas. The block stays until it is passed to Log.DeleteBlocks. See
	// Log.TakeCompletedBlockIDs.
	RetainCompleted bool

	// Hooks for tests.
	commit               func(*badger.Txn) error
	readClock            func() (wall time.Time, elapsed time.Duration)
	spaceReclaimInterval time.Duration // default: defaultSpaceReclaimInterval
	// How long expired idempotency keys stay on disk; see defaultIdempotencyKeyGracePeriod.
	expiredKeyRetention time.Duration
	// noSync skips disk syncs. A test sets it to prove that the power failure test can detect lost
	// data.
	noSync bool
}

// Limits are the WAL's reloadable settings, which are in the configuration section "buffer". The
// struct tags are explained in package config.
type Limits struct {
	// PrefetchCapacity is the maximum number of messages kept in memory for NextBatch.
	PrefetchCapacity int `yaml:"capacity" default:"auto" range:"1 10000000" change:"live"`
	// MaxDiskBytes limits the WAL's size on disk, not counting idempotency keys. Once the WAL
	// reaches this size, appends are rejected.
	MaxDiskBytes message.Size `yaml:"max_disk_bytes" default:"10GiB" range:"128MiB" change:"live"`
	// MinFreeDiskBytes is how much space must stay free on the file system. With less free space,
	// appends are rejected. If Badger needs more free space than this for flushes and compactions,
	// Badger's requirement is used instead.
	MinFreeDiskBytes message.Size `yaml:"min_free_disk_bytes" default:"1GiB" change:"live"`
	// IdempotencyTTL is how long idempotency keys are remembered. Changing the setting affects only
	// the keys that are recorded afterward.
	IdempotencyTTL time.Duration `yaml:"idempotency_ttl" default:"24h" range:"1s 30d" change:"live"`

	// Maximum total size of the messages that are prefetched into memory.
	PrefetchBytes int64 `yaml:"-"`
	// MaxExemptKeyBytes is the size of the idempotency keys for whose tables the process has file
	// descriptors and memory mappings to spare. Keys beyond it count toward MaxDiskBytes, because
	// Badger loses a table that it cannot open. The default is no limit.
	MaxExemptKeyBytes int64 `yaml:"-"`
}

// withDefaults fills in unset fields, for callers that do not load a configuration file.
func (c Config) withDefaults() Config {
	c.PrefetchCapacity = cmp.Or(c.PrefetchCapacity, 50_000)
	c.PrefetchBytes = cmp.Or(c.PrefetchBytes, 64<<20)
	c.MaxDiskBytes = cmp.Or(c.MaxDiskBytes, 10<<30)
	c.MaxExemptKeyBytes = cmp.Or(c.MaxExemptKeyBytes, math.MaxInt64)
	c.MemTableSize = cmp.Or(c.MemTableSize, defaultMemTableSize)
	c.IdempotencyTTL = cmp.Or(c.IdempotencyTTL, 24*time.Hour)
	c.CommitTimeout = cmp.Or(c.CommitTimeout, 4*time.Second)
	c.MinFreeDiskBytes = max(c.MinFreeDiskBytes, message.Size(c.diskReserveBytes()))
	c.Format = cmp.Or(c.Format, compat.NewTracker(compat.Supported()))
	c.Logger = cmp.Or(c.Logger, slog.New(slog.DiscardHandler))
	c.spaceReclaimInterval = cmp.Or(c.spaceReclaimInterval, defaultSpaceReclaimInterval)
	c.expiredKeyRetention = cmp.Or(c.expiredKeyRetention, defaultIdempotencyKeyGracePeriod)
	if c.commit == nil {
		c.commit = (*badger.Txn).Commit
	}
	if c.readClock == nil {
		c.readClock = newSystemClock()
	}
	return c
}

// MaxRecordSize returns the size in bytes of the largest encoded message that a WAL with the given
// memtable size accepts.
func MaxRecordSize(memTableSize int64) int {
	maxValueSize := int(min(badgerfile.MaxTransactionSize(memTableSize), 1<<20))
	return maxValueSize - recordHeaderSize - 2*seqsPerChunk/8 - 4096
}

// badgerOptions configures Badger to use little memory. It also keeps all values in the LSM tree,
// because Badger's value log does not report errors.
func badgerOptions(dir string, memTableSize int64) badger.Options {
	opts := badger.DefaultOptions(dir).
		WithDetectConflicts(false). // there is only one writer
		WithCompression(options.None).
		WithBlockCacheSize(0).
		WithIndexCacheSize(0).
		WithMemTableSize(memTableSize).
		WithNumMemtables(2). // each additional memtable would need its own log file on disk
		WithNumCompactors(2).
		// A compaction temporarily needs extra disk space, because it writes its new tables before
		// it deletes the old ones. These settings keep the extra space within the WAL's disk
		// reserve (see diskReserveInMemTables).
		WithNumLevelZeroTables(levelZeroCompactionThreshold).
		WithNumLevelZeroTablesStall(2 * levelZeroCompactionThreshold).
		WithBaseLevelSize((levelZeroCompactionThreshold - maxTablesBeingFlushed) * memTableSize).
		WithBaseTableSize(TableFileSize(memTableSize)).
		WithValueLogFileSize(1 << 20). // use Badger's minimum size, because the value log is unused
		WithMetricsEnabled(false)
	// Badger builds up to eight tables in memory at once and never frees that memory, so keep
	// tables small on all levels.
	opts.TableSizeMultiplier = 1
	// Badger moves values above the value threshold to its value log. No value can be larger than a
	// transaction, so setting the threshold to the maximum transaction size keeps the value log
	// empty.
	return opts.WithValueThreshold(min(badgerfile.MaxTransactionSize(memTableSize), 1<<20))
}

// TableFileSize returns the approximate size in bytes of the WAL's table files for the given
// memtable size.
func TableFileSize(memTableSize int64) int64 { return min(max(memTableSize/2, 1<<20), 2<<20) }
