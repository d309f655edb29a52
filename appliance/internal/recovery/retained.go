package recovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"forebay/raftstate/failover"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal"
	"forebay/wal/message"
)

const (
	// walBlockRetention is how long the WAL keeps messages that are already in PostgreSQL. It exceeds
	// fence.MaxFailoverLag.
	walBlockRetention = time.Minute
	retainerInterval  = failover.HeartbeatInterval
	// maxRetainerBackoff caps the pause after failed checks, which doubles each time.
	maxRetainerBackoff = time.Minute
	idsPerLookup       = 5000
	// maxRetainedBlocks bounds the memory of a node that cannot check its blocks, because it stores
	// only through other nodes. A minute of traffic has far fewer.
	maxRetainedBlocks = 1 << 20
	// ownerRepairTimeout is how long a reachable node may make no progress with its lost messages
	// before its WAL follower stores them. The owner goes first, because it remembers which of them
	// it has sent.
	ownerRepairTimeout = failover.Target
	// awaitRepairTimeout ends the wait for a message that the database keeps rejecting.
	awaitRepairTimeout = 3 * ownerRepairTimeout
)

// RetainerConfig configures a Retainer. All fields are required.
type RetainerConfig struct {
	Database interface { // see postgres.Store
		Health() sink.Health
		RetentionCutoff(ctx context.Context) (time.Time, error)
		StoredIDs(ctx context.Context, ids []message.ID) ([]message.ID, error)
	}
	Drain interface { // see drain.Drain
		StoreEntries(ctx context.Context, entries []message.Entry, reinsert bool) error
	}
	Fencer      Fencer
	IsReachable func(node uint16) bool
}

// Retainer makes a database failover lose no message. The WAL retains a block after the database
// has its messages, whether the block is this node's own or a replica. The Retainer deletes the
// block once no standby that lacks it could still be promoted.
//
// When the database server changes, and at startup, every block in the WAL may have been stored on
// another server. Each is therefore looked up once it is retained, and stored again if necessary.
// Its retention then starts anew.
type Retainer struct {
	cfg    RetainerConfig
	node   uint16
	wal    *wal.Log
	logger *slog.Logger
	// This node's messages up to embeddedStoreLastSeq do not belong in the database.
	embeddedStoreLastSeq uint64

	lostCommits     lostCommits
	checkedServerID atomic.Pointer[string] // see hasChecked
	mustCheckAgain  atomic.Bool

	repairedServerID atomic.Pointer[string] // see AwaitRepair
	isRepairAwaited  atomic.Bool

	// The remaining fields are used only by the goroutine that calls Run.
	serverID string // see sink.Health.ServerID
	// lastEarlierBlock has each node's newest block at the time when serverID was first seen.
	lastEarlierBlock map[uint16]message.ID
	unconfirmed      []message.ID      // blocks that the server may lack
	confirmed        []confirmedBlocks // all other retained blocks, oldest first
	// hasSkippedBacklog means that some blocks, which were not retained yet, may have been partly
	// stored on an earlier server, and have not been looked up.
	hasSkippedBacklog bool
	// leftToOwners is the number of lost messages that the last check has left to other nodes. It
	// has not changed since leftToOwnersSince.
	leftToOwners      int
	leftToOwnersSince time.Time
	backoff           time.Duration
	nextCheckAt       time.Time
}

// confirmedBlocks are blocks whose messages the database had at a certain time.
type confirmedBlocks struct {
	lastIDs []message.ID
	at      time.Time
	epoch   uint64 // fence.State.Epoch at that time
}

// NewRetainer returns the Retainer of a node with PostgreSQL. It must be called after CheckNotStale.
func (d *DataDir) NewRetainer(cfg RetainerConfig) *Retainer {
	return &Retainer{
		cfg: cfg, node: d.cfg.NodeID, wal: d.wal, logger: d.logger,
		embeddedStoreLastSeq: d.embeddedStoreLastSeq,
		lostCommits:          lostCommits{fencer: cfg.Fencer},
		unconfirmed:          d.wal.TakeCompletedBlockIDs(),
	}
}

// LostCommitsSince returns a time since which the database has lost commits: when the oldest of the
// messages that had to be stored again was accepted. It returns the zero time if no message was
// stored again within the last hour, or only because an operator has restored the database.
func (r *Retainer) LostCommitsSince() time.Time { return r.lostCommits.since() }

// hasChecked reports whether the Retainer has tried once to store what the given server lacks.
func (r *Retainer) hasChecked(serverID string) bool {
	checked := r.checkedServerID.Load()
	return checked != nil && *checked == serverID
}

// checkAgain makes the Retainer act as if the server had changed. It then also checks this node's
// partly drained blocks, which a message that the database rejects can keep from being retained.
func (r *Retainer) checkAgain() { r.mustCheckAgain.Store(true) }

var errRepairPending = fmt.Errorf("%w: messages that the database may have lost in a failover are "+
	"not stored again yet", message.ErrUnavailable)

// AwaitRepair returns nil once the current database server has every message that this node has
// drained or retains. Its errors wrap message.ErrUnavailable.
func (r *Retainer) AwaitRepair(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, awaitRepairTimeout)
	defer cancel()
	for {
		health, repaired := r.cfg.Database.Health(), r.repairedServerID.Load()
		if !health.Up {
			return &sink.UnavailableError{Err: errors.New(health.Detail)}
		}
		if repaired != nil && *repaired == health.ServerID {
			return nil
		}

		r.isRepairAwaited.Store(true)
		if retry.Sleep(ctx, retainerInterval/10) != nil {
			return errRepairPending
		}
	}
}

// Run deletes retained blocks and stores lost messages again until ctx is canceled.
func (r *Retainer) Run(ctx context.Context) error {
	// The verifier waits for the first check, so run between its polls.
	return retry.RunPeriodically(ctx, retainerInterval/2, retainerInterval, func() {
		if err := r.runOnce(ctx); err != nil && ctx.Err() == nil {
			r.logger.Warn("cannot check or delete the WAL's retained messages; will retry", "err", err)
		}
	})
}

func (r *Retainer) runOnce(ctx context.Context) error {
	health := r.cfg.Database.Health()
	isUp := health.Up && !health.Importing
	if r.isRepairAwaited.Swap(false) && r.hasSkippedBacklog {
		r.checkAgain()
	}
	mustCheckAgain := isUp && r.mustCheckAgain.Swap(false)
	if mustCheckAgain || (isUp && health.ServerID != r.serverID) {
		if err := r.suspectAllBlocks(health.ServerID, mustCheckAgain); err != nil {
			return err
		}
	}
	hasNewBlocks := r.takeNewBlocks()

	var err error
	if isUp && !time.Now().Before(r.nextCheckAt) {
		err = r.checkUnconfirmed(ctx)
		r.checkedServerID.Store(&health.ServerID)
		if len(r.unconfirmed) == 0 && !r.hasSkippedBacklog {
			r.repairedServerID.Store(&health.ServerID)
		}
	}

	switch {
	// While nothing is stored, the space would soon be used up again, and a failover is likely.
	case r.isLowOnSpace() && (health.Up || hasNewBlocks):
		return errors.Join(err, r.deleteToFreeSpace(ctx, isUp))
	case isUp:
		return errors.Join(err, r.deleteExpired(ctx))
	}
	return nil
}

// suspectAllBlocks forgets which blocks the database has.
func (r *Retainer) suspectAllBlocks(serverID string, includeBacklog bool) error {
	blocksByNode, err := r.wal.ListBlockIDsByNode()
	if err != nil {
		return fmt.Errorf("list WAL blocks: %w", err)
	}
	r.lastEarlierBlock = map[uint16]message.ID{}
	for node, blocks := range blocksByNode {
		r.lastEarlierBlock[node] = slices.MaxFunc(blocks, message.ID.Compare)
	}

	for _, c := range r.confirmed {
		r.unconfirmed = append(r.unconfirmed, c.lastIDs...)
	}
	backlog := slices.DeleteFunc(blocksByNode[r.node], r.wal.IsRetained)
	if includeBacklog {
		r.unconfirmed = append(r.unconfirmed, backlog...)
	}
	r.hasSkippedBacklog = !includeBacklog && len(backlog) > 0

	r.serverID, r.confirmed = serverID, nil
	r.leftToOwners, r.backoff, r.nextCheckAt = 0, 0, time.Time{}
	return nil
}

// takeNewBlocks takes over the blocks that the WAL has begun to retain, and reports whether there
// were any. News that a replica was stored can arrive long after a failover has undone that.
func (r *Retainer) takeNewBlocks() bool {
	blocks := r.wal.TakeCompletedBlockIDs()
	var storedOnThisServer []message.ID
	for _, id := range blocks {
		if id.Compare(r.lastEarlierBlock[id.Node()]) <= 0 {
			r.unconfirmed = append(r.unconfirmed, id)
		} else {
			storedOnThisServer = append(storedOnThisServer, id)
		}
	}

	r.confirm(storedOnThisServer)
	return len(blocks) > 0
}

// confirm starts the retention of blocks. It drops those that the WAL does not retain: they are gone,
// or takeNewBlocks will get them later.
func (r *Retainer) confirm(blocks []message.ID) {
	blocks = slices.DeleteFunc(blocks, func(id message.ID) bool { return !r.wal.IsRetained(id) })
	if len(blocks) > 0 {
		r.confirmed = append(r.confirmed, confirmedBlocks{blocks, time.Now(), r.cfg.Fencer.State().Epoch})
	}
}

// checkUnconfirmed looks up the unconfirmed blocks in the database, most urgent first, and stores
// the messages that it lacks. It pauses further checks after an error.
func (r *Retainer) checkUnconfirmed(ctx context.Context) (errs error) {
	blocks := r.unconfirmed
	slices.SortFunc(blocks, func(a, b message.ID) int {
		return cmp.Or(cmp.Compare(a.Priority(), b.Priority()), a.Compare(b))
	})
	blocks = slices.Compact(blocks)

	r.unconfirmed = nil
	leftToOwners := 0
	for batch := range r.wal.ReadBlocks(blocks, sink.MaxBatchBytes) {
		left, err := r.checkBatch(ctx, batch)
		leftToOwners += left
		errs = cmp.Or(errs, err)

		blocks = blocks[len(batch):]
		if ctx.Err() != nil || !r.cfg.Database.Health().Up {
			r.unconfirmed = append(r.unconfirmed, blocks...)
			break
		}
	}

	if leftToOwners != r.leftToOwners {
		r.leftToOwners, r.leftToOwnersSince = leftToOwners, time.Now()
	}
	if errs == nil {
		r.backoff = 0
		return nil
	}
	r.backoff = min(max(retainerInterval/2, 2*r.backoff), maxRetainerBackoff)
	r.nextCheckAt = time.Now().Add(r.backoff)
	return errs
}

// checkBatch confirms the blocks whose messages the database has afterward, and returns the others
// to r.unconfirmed. leftToOwners counts the lost messages that it has not tried to store.
func (r *Retainer) checkBatch(ctx context.Context, batch []wal.Block) (leftToOwners int, errs error) {
	isLost, lookupErr := r.findLost(ctx, batch)

	var intact, repaired []message.ID
	var toStore []message.Entry
	for _, b := range batch {
		lost := slices.DeleteFunc(b.Entries, func(e message.Entry) bool { return !isLost[e.ID] })
		switch {
		case lookupErr != nil || b.Err != nil:
			r.unconfirmed = append(r.unconfirmed, b.LastID)
			errs = cmp.Or(errs, lookupErr, b.Err)
		case len(lost) == 0:
			intact = append(intact, b.LastID)
		case r.isLeftTo(b.LastID.Node()):
			r.unconfirmed = append(r.unconfirmed, b.LastID)
			leftToOwners += len(lost)
		default:
			repaired, toStore = append(repaired, b.LastID), append(toStore, lost...)
		}
	}
	r.confirm(intact)
	if len(toStore) == 0 {
		return leftToOwners, errs
	}

	r.lostCommits.add(toStore)
	if err := r.cfg.Drain.StoreEntries(ctx, toStore, true); err != nil {
		r.unconfirmed = append(r.unconfirmed, repaired...)
		return leftToOwners, fmt.Errorf("store lost messages: %w", err)
	}
	r.confirm(repaired)
	r.logger.Warn("the store lost messages; those retained in the WAL were stored again", "recovered", len(toStore))
	return leftToOwners, errs
}

// findLost returns the messages of a batch that the database should have, but lacks. It asks by ID,
// because a node that has lost its newest messages may have used their sequence numbers again.
func (r *Retainer) findLost(ctx context.Context, batch []wal.Block) (isLost map[message.ID]bool, _ error) {
	cutoff, err := r.cfg.Database.RetentionCutoff(ctx)
	if err != nil {
		return nil, fmt.Errorf("read retention cutoff: %w", err)
	}

	isLost = map[message.ID]bool{}
	var ids []message.ID
	for _, b := range batch {
		for _, e := range b.Entries {
			wasNeverStored := e.ID.Node() == r.node &&
				(e.Seq <= r.embeddedStoreLastSeq || r.wal.ContainsSequence(e.Seq))
			if !wasNeverStored && !e.ID.Time().Before(cutoff) {
				isLost[e.ID], ids = true, append(ids, e.ID)
			}
		}
	}

	for chunk := range slices.Chunk(ids, idsPerLookup) {
		stored, err := r.cfg.Database.StoredIDs(ctx, chunk)
		if err != nil {
			return nil, fmt.Errorf("look up retained messages: %w", err)
		}
		for _, id := range stored {
			delete(isLost, id)
		}
	}
	return isLost, nil
}

// isLeftTo reports whether another node can be expected to store its own lost messages.
func (r *Retainer) isLeftTo(owner uint16) bool {
	isStuck := r.leftToOwners > 0 && time.Since(r.leftToOwnersSince) >= ownerRepairTimeout
	return owner != r.node && r.cfg.IsReachable(owner) && !isStuck
}

// deleteExpired deletes the blocks that were confirmed walBlockRetention ago. The epochs must have
// advanced as far, because they measure a standby's lag, and stand still during an outage.
func (r *Retainer) deleteExpired(ctx context.Context) error {
	epoch := r.cfg.Fencer.State().ConfirmedEpoch
	count := 0
	for _, c := range r.confirmed {
		if time.Since(c.at) < walBlockRetention || epoch < c.epoch+uint64(walBlockRetention.Milliseconds()) {
			break
		}
		count++
	}
	return r.deleteOldest(ctx, count)
}

func (r *Retainer) isLowOnSpace() bool {
	count := len(r.unconfirmed)
	for _, c := range r.confirmed {
		count += len(c.lastIDs)
	}

	stats := r.wal.Stats()
	isLowOnDisk := stats.DiskFull || stats.CountedBytes > int64(r.wal.Limits().MaxDiskBytes)/2
	return isLowOnDisk || count > maxRetainedBlocks
}

// deleteToFreeSpace ends the retention of all blocks, except those that are being checked.
func (r *Retainer) deleteToFreeSpace(ctx context.Context, canCheck bool) error {
	if !canCheck {
		r.confirm(r.unconfirmed)
		r.unconfirmed = nil
	}
	return r.deleteOldest(ctx, len(r.confirmed))
}

// deleteOldest deletes the blocks of the first count elements of r.confirmed.
func (r *Retainer) deleteOldest(ctx context.Context, count int) error {
	var blocks []message.ID
	for _, c := range r.confirmed[:count] {
		blocks = append(blocks, c.lastIDs...)
	}

	if err := r.wal.DeleteBlocks(ctx, blocks); err != nil {
		return fmt.Errorf("delete WAL blocks: %w", err)
	}
	r.confirmed = slices.Delete(r.confirmed, 0, count)
	return nil
}
