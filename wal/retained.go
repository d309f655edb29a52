package wal

import (
	"context"
	"slices"
	"sync"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// retainedSet holds the blocks that stay on disk although the store has their messages; see
// Config.RetainCompleted. They are this node's own blocks, and replicas.
//
// On disk, the completion set says which own blocks are retained. A replica has a mark instead. A
// replica that loses its mark, as in a salvage, is merely stored once more.
type retainedSet struct {
	mu  sync.Mutex // guards the fields below
	ids map[message.ID]bool
	// untaken is the next result of Log.TakeCompletedBlockIDs.
	untaken []message.ID
}

// loadRetained finds the retained blocks. Open calls it before the writer starts.
func (l *Log) loadRetained(insp *inspectionResult) error {
	l.retained.ids = map[message.ID]bool{}
	if l.cfg.RetainCompleted {
		for _, lastID := range insp.completedBlocks {
			l.retained.add(lastID)
		}
	}

	return l.db.Read(nil, func(txn *badger.Txn) error {
		it := txn.NewIterator(badger.IteratorOptions{Prefix: []byte{keyPrefixRetained}})
		defer it.Close()
		for it.Rewind(); it.Valid(); it.Next() {
			l.retained.add(message.ID(it.Item().Key()[1:]))
		}
		return nil
	})
}

func (s *retainedSet) add(lastID message.ID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.ids[lastID] {
		s.ids[lastID] = true
		s.untaken = append(s.untaken, lastID)
	}
}

// remove reports whether the block was in the set.
func (s *retainedSet) remove(lastID message.ID) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	wasRetained := s.ids[lastID]
	delete(s.ids, lastID)
	return wasRetained
}

func retentionMarkKey(lastID message.ID) []byte {
	return append([]byte{keyPrefixRetained}, lastID[:]...)
}

// retentionFlag, in the priority byte of a block's key, turns a replicated deletion into a
// retention. A follower that does not know the flag ignores that byte, and deletes the replica.
const retentionFlag = 0x80

// AppendBlockRetention is like AppendBlockDeletion, but the change says that the store has the
// block's messages. The follower then retains its replica.
func AppendBlockRetention(dst []byte, lastID message.ID) []byte {
	key := blockKey(lastID)
	key[priorityOffsetInKey] |= retentionFlag
	return appendReplicatedWrite(dst, key, nil)
}

func isRetentionChange(blockKey []byte) bool {
	return blockKey[priorityOffsetInKey]&retentionFlag != 0
}

// CompleteReplicas is Complete for replicas of other nodes' blocks: the caller has stored all of
// their messages. A block is identified by the ID of its last message.
func (l *Log) CompleteReplicas(ctx context.Context, blocks []message.ID) error {
	return l.commitForEachBlock(ctx, blocks, l.retainOrDeleteReplicaOp)
}

func (l *Log) retainOrDeleteReplicaOp(lastID message.ID) op {
	if l.cfg.RetainCompleted {
		return op{kind: opRetainReplica, id: lastID}
	}
	return l.deleteBlockOp(lastID)
}

func (l *Log) deleteBlockOp(lastID message.ID) op {
	return op{kind: opPutOrDeleteKey, badgerKey: l.localBlockKey(lastID)}
}

func (l *Log) commitForEachBlock(
	ctx context.Context, blocks []message.ID, opFor func(message.ID) op,
) error {
	const maxOpsInMemory = 10_000
	for chunk := range slices.Chunk(blocks, maxOpsInMemory) {
		ops := make([]op, len(chunk))
		for i, lastID := range chunk {
			ops[i] = opFor(lastID)
		}
		if err := l.queue.commitOps(ctx, ops...); err != nil {
			return err
		}
	}
	return nil
}

// retainReplica marks a replica as retained, if this WAL has it.
func (w *writer) retainReplica(b *batch, lastID message.ID) {
	value, err := getValue(b.txn, w.log.localBlockKey(lastID))
	b.recordError(err)
	if value == nil || w.log.IsRetained(lastID) {
		return
	}

	key := retentionMarkKey(lastID)
	b.set(key, encodeValue(key, []byte{}))
	w.log.retained.add(lastID)
	w.contentSummary.replicaBytes.Add(-int64(len(value)))
	w.contentSummary.retainedBytes.Add(int64(len(value)))
}

// endRetention forgets a block that is being deleted.
func (w *writer) endRetention(b *batch, lastID message.ID) {
	if w.log.retained.remove(lastID) && lastID.Node() != w.log.cfg.Node {
		b.delete(retentionMarkKey(lastID))
	}
}

// IsRetained reports whether the WAL keeps a block although the store has its messages.
func (l *Log) IsRetained(lastID message.ID) bool {
	l.retained.mu.Lock()
	defer l.retained.mu.Unlock()
	return l.retained.ids[lastID]
}

// TakeCompletedBlockIDs returns the blocks that have been retained since the previous call. The
// first call includes those from before Open. They stay on disk until they are passed to
// DeleteBlocks, except that the owner of a replica may delete it sooner.
func (l *Log) TakeCompletedBlockIDs() (blockIDs []message.ID) {
	l.retained.mu.Lock()
	defer l.retained.mu.Unlock()
	blockIDs, l.retained.untaken = l.retained.untaken, nil
	return blockIDs
}

// DeleteBlocks deletes blocks that TakeCompletedBlockIDs has returned.
func (l *Log) DeleteBlocks(ctx context.Context, blocks []message.ID) error {
	return l.commitForEachBlock(ctx, blocks, l.deleteBlockOp)
}
