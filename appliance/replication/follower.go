package replication

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"forebay/raftstate/peernet"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	ownerTimeout      = time.Minute      // an owner that has been silent for longer counts as lost
	rescueInterval    = 5 * time.Second  // between two scans for copies that no other node will give to the store
	maxRescueInterval = 30 * time.Second // between two scans while the store is down, however slow they are
)

// Follower keeps copies of other nodes' logs, in the log of this one.
type Follower struct {
	Config
	replicator *Replicator // of this node
	startedAt  time.Time

	mu     sync.Mutex // guards owners
	owners map[uint16]ownerState
}

// ownerState is what a node last said of its log, and when.
type ownerState struct {
	header
	lastContact time.Time
}

func NewFollower(replicator *Replicator) *Follower {
	f := &Follower{Config: replicator.Config, replicator: replicator, startedAt: time.Now(), owners: map[uint16]ownerState{}}
	replicator.Net.Handle(rpcReplicate, f.handleReplicate)
	return f
}

// handleReplicate answers rpcReplicate.
func (f *Follower) handleReplicate(ctx context.Context, from uint16, body []byte) ([]byte, error) {
	var hdr header
	n, err := binary.Decode(body, binary.BigEndian, &hdr)
	if err != nil {
		return nil, fmt.Errorf("read what node %d says of its log: %w", from, err)
	}
	f.mu.Lock()
	f.owners[from] = ownerState{hdr, time.Now()}
	f.mu.Unlock()
	if changes := body[n:]; len(changes) > 0 {
		err = f.Log.ApplyReplicaChanges(ctx, from, f.Log.Now().Node.Sub(hdr.Now), changes)
	}
	if err != nil || !hdr.FirstContact || !hdr.LastIssued.IsZero() {
		return nil, err
	}
	blocks, err := f.Log.ListBlocks()
	return make([]byte, min(len(blocks[from]), 1)), err
}

// Run gives the store the copies that nobody else will give to it, until ctx ends. While the store
// is down, it has them copied to another node.
func (f *Follower) Run(ctx context.Context) error {
	var pausedUntil time.Time // applies only while the store is down
	for retry.Wait(ctx, rescueInterval) == nil {
		start, storeUp := time.Now(), f.IsStoreUp()
		if !storeUp && start.Before(pausedUntil) {
			continue
		}
		remaining, err := f.rescueOrphans(ctx, storeUp, func(_ uint16, silence time.Duration) bool { return silence > ownerTimeout })
		if err != nil && ctx.Err() == nil {
			f.Logger.Error("the store does not take all copies that this node has of another one's messages; trying again",
				"err", err)
		}
		f.replicator.setOrphans(remaining)
		if !storeUp { // the WAL grows, and with it the time that a scan takes
			pausedUntil = time.Now().Add(min(20*time.Since(start), maxRescueInterval))
		}
	}
	return nil
}

// DrainBeforeStop gives the store the copies of all nodes that do not answer, as this one is about to stop.
// It returns a node of which the store has not taken all messages by the given time, or 0.
func (f *Follower) DrainBeforeStop(ctx context.Context, deadline time.Time) uint16 {
	drainCtx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	remaining, _ := f.rescueOrphans(drainCtx, f.IsStoreUp(), func(node uint16, _ time.Duration) bool {
		pingCtx, cancel := context.WithTimeout(ctx, rpcTimeout)
		defer cancel()
		_, err := f.Net.Call(pingCtx, node, rpcReplicate, nil)
		return errors.Is(err, peernet.ErrUnreachable)
	})
	if len(remaining) == 0 {
		return 0
	}
	return remaining[0].Node()
}

// rescueOrphans finds the copies that their owners will not give to the store, offers them to it if it is
// up, and returns those that it has not taken. isLost says whether an owner is, given the time
// since it was last heard.
func (f *Follower) rescueOrphans(
	ctx context.Context, storeUp bool, isLost func(uint16, time.Duration) bool,
) (remaining []message.ID, err error) {
	blocks, err := f.Log.ListBlocks()
	delete(blocks, f.Node)
	for node, nodeBlocks := range blocks {
		f.mu.Lock()
		o, known := f.owners[node]
		f.mu.Unlock()
		if !known {
			o.lastContact, o.LastIssued = f.startedAt, message.ID{0: 0xff} // it may still have its whole log
		}
		if isLost(node, time.Since(o.lastContact)) {
			o.LastIssued = message.ID{}
			if storeUp {
				f.Logger.Warn("a node is silent: this one gives its messages to the store, from their copies",
					"node", node, "blocks", len(nodeBlocks))
			}
		}
		// The owner itself takes care of what its log has. It no longer has what the store took
		// long ago, and, if it has lost its log or came back with an older one, what lies behind
		// the end of that.
		nodeBlocks = slices.DeleteFunc(nodeBlocks, func(last message.ID) bool {
			return last.Compare(o.StoredBefore) > 0 && last.Compare(o.LastIssued) <= 0
		})
		for chunk := range slices.Chunk(nodeBlocks, 1000) {
			if storeUp {
				drainErr := f.drainBlocks(ctx, chunk)
				if drainErr == nil {
					continue
				}
				err = errors.Join(err, fmt.Errorf("node %d: %w", node, drainErr))
			}
			remaining = append(remaining, chunk...)
		}
	}
	return remaining, err
}

// drainBlocks gives the messages of blocks to the store, and deletes the blocks. If the store refuses
// some, it gets them in halves, so that one bad message holds up no others.
func (f *Follower) drainBlocks(ctx context.Context, blocks []message.ID) error {
	var entries []message.Entry
	for _, last := range blocks {
		blockEntries, _, err := f.Log.ReadBlock(last)
		if err != nil {
			return err
		}
		entries = append(entries, blockEntries...)
	}
	err := f.StoreEntries(ctx, entries)
	if half := len(blocks) / 2; err != nil && half > 0 && ctx.Err() == nil {
		return errors.Join(f.drainBlocks(ctx, blocks[:half]), f.drainBlocks(ctx, blocks[half:]))
	} else if err != nil {
		return err
	}
	return f.Log.DeleteBlocks(ctx, blocks)
}
