package wal

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"iter"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// replicaKeyPriorityOffset is added to the priority byte in the key of a block that was replicated
// from another node. NextBatch reads only the regular priorities, so it never returns replicas;
// package replication decides what happens to them.
const replicaKeyPriorityOffset = message.NumPriorities

func isReplicaKey(key []byte) bool {
	return len(key) == blockKeySize && key[0] == keyPrefixBlock &&
		key[priorityOffsetInKey] >= replicaKeyPriorityOffset
}

// localBlockKey returns the key under which this WAL stores a block. For a block from another node,
// that is the key of the block's replica.
func (l *Log) localBlockKey(lastID message.ID) []byte {
	key := blockKey(lastID)
	if lastID.Node() != l.cfg.Node {
		key[priorityOffsetInKey] += replicaKeyPriorityOffset
	}
	return key
}

// appendReplicatedWrite appends one change in the replication format: a 1-byte key length, the key,
// a 4-byte value length, and the value. An empty value means deletion.
//
// The follower stores the value as it is, so formatVersion also covers replicas. A change has no
// tag. To change the framing, add an RPC, and call it only at the new format version.
func appendReplicatedWrite(dst, key, value []byte) []byte {
	dst = append(dst, byte(len(key)))
	dst = append(dst, key...)
	dst = binary.BigEndian.AppendUint32(dst, uint32(len(value)))
	return append(dst, value...)
}

// decodeFirstReplicatedWrite decodes the first change and returns the remaining bytes. ok is false
// if the change is truncated.
func decodeFirstReplicatedWrite(changes []byte) (key, value, rest []byte, ok bool) {
	lengthOffset := 1 + int(changes[0])
	valueOffset := lengthOffset + 4
	if len(changes) < valueOffset {
		return nil, nil, nil, false
	}
	end := valueOffset + int(binary.BigEndian.Uint32(changes[lengthOffset:]))
	if len(changes) < end {
		return nil, nil, nil, false
	}
	return changes[1:lengthOffset], changes[valueOffset:end:end], changes[end:], true
}

// AppendBlockDeletion encodes a replication change that deletes a block, and appends the change to
// dst. lastID identifies the block: it is the ID of the block's last message.
func AppendBlockDeletion(dst []byte, lastID message.ID) []byte {
	return appendReplicatedWrite(dst, blockKey(lastID), nil)
}

// ApplyReplicaChanges applies changes replicated from another node's WAL, and returns once they are
// synced to disk. The parameter clockOffset is this node's monotonic time (see Log.Now) minus the
// other node's monotonic time. If this WAL is full, ApplyReplicaChanges applies only the changes
// that delete data, and returns ErrWALFull.
func (l *Log) ApplyReplicaChanges(
	ctx context.Context, node uint16, clockOffset time.Duration, changes []byte,
) error {
	var ops []op
	var walFullErr error
	for len(changes) > 0 {
		key, value, rest, ok := decodeFirstReplicatedWrite(changes)
		if !ok {
			return fmt.Errorf("%w: replication changes from node %d are truncated",
				errCorrupt, node)
		}
		changes = rest
		o, err := l.replicaChangeToOp(clockOffset, key, value)
		if err != nil {
			return fmt.Errorf("replicate WAL of node %d: %w", node, err)
		}
		if len(o.payload) > 0 && l.IsFull() {
			walFullErr = message.ErrWALFull
			continue
		}
		ops = append(ops, o)
	}
	return cmp.Or(l.queue.commitOps(ctx, ops...), walFullErr)
}

// replicaChangeToOp validates a change that another node has replicated to this WAL, and converts
// the change to an op. It adds clockOffset to the monotonic timestamps of the messages in the
// change.
//
// A value that is too large for this WAL's LSM tree is rejected. Badger would write such a value to
// its value log, and the value log is never synced.
func (l *Log) replicaChangeToOp(clockOffset time.Duration, key, value []byte) (o op, err error) {
	isBlockKey := len(key) == blockKeySize && key[0] == keyPrefixBlock
	isStateKey := len(key) == 1+messageIDSize && key[0] == keyPrefixMessageState
	if (!isBlockKey && !isStateKey) ||
		message.ID(key[len(key)-messageIDSize:]).Node() == l.cfg.Node {
		return o, fmt.Errorf("%w: invalid replica key % x", errCorrupt, key)
	}
	if len(value) > MaxRecordSize(l.cfg.MemTableSize)+1024 {
		return o, message.ErrTooLarge
	}

	o = op{kind: opPutOrDeleteKey, badgerKey: key, payload: value}
	if isBlockKey {
		o.badgerKey = l.localBlockKey(message.ID(key[priorityOffsetInKey+1:]))
	}
	if len(value) == 0 {
		if isBlockKey && isRetentionChange(key) {
			return l.retainOrDeleteReplicaOp(message.ID(key[priorityOffsetInKey+1:])), nil
		}
		return o, nil
	}

	if _, err := verifyAndStripChecksum(value, key); err != nil {
		return o, err
	}

	// Only blocks of messages need their timestamps shifted. Skip the shift if the clock offset is
	// under a second, which is too small to matter for message TTLs.
	if !isBlockKey || clockOffset.Abs() < time.Second {
		return o, nil
	}

	recs, err := decodeBlock(nil, key, value)
	var shiftedRecords []byte
	for _, r := range recs {
		e := r.entry()
		e.AcceptedAt.Node = e.AcceptedAt.Node.Add(clockOffset)
		shiftedRecords = appendRecord(shiftedRecords, e)
	}
	o.payload = encodeBlock(nil, key, shiftedRecords)
	return o, err
}

// putOrDeleteKey writes or deletes one Badger key. The key's value is either a block or the state
// of a message. Deleting a block also deletes the states of the block's messages.
func (w *writer) putOrDeleteKey(b *batch, o *op) {
	oldValue, err := getValue(b.txn, o.badgerKey)
	b.recordError(err)
	if o.badgerKey[0] == keyPrefixBlock {
		lastID := message.ID(o.badgerKey[priorityOffsetInKey+1:])
		sizeDelta := int64(len(o.payload) - len(oldValue))
		w.contentSummary.blockBytes.Add(sizeDelta)
		if w.log.IsRetained(lastID) {
			w.contentSummary.retainedBytes.Add(sizeDelta)
		} else {
			w.contentSummary.replicaBytes.Add(sizeDelta)
		}
		if len(o.payload) == 0 {
			w.endRetention(b, lastID)
		}
	}

	switch {
	// The key already has this value, so there is nothing to write. This case occurs when a node
	// receives a replica that it already has.
	case bytes.Equal(o.payload, oldValue):
	case len(o.payload) > 0:
		b.set(o.badgerKey, o.payload)
		if o.badgerKey[0] == keyPrefixMessageState && oldValue == nil {
			w.contentSummary.writtenMessageStateCount.Add(1)
		}
	case oldValue != nil:
		b.delete(o.badgerKey)
		if w.contentSummary.writtenMessageStateCount.Load() == 0 {
			return
		}
		recs, err := decodeBlock(nil, o.badgerKey, oldValue)
		b.recordError(err)
		for _, r := range recs {
			w.deleteState(b, r.id())
		}
	}
}

// ListBlockIDsByNode returns all blocks in the WAL, including replicas and retained blocks, grouped
// by the node that accepted their messages. Each block is identified by the ID of its last message.
func (l *Log) ListBlockIDsByNode() (byNode map[uint16][]message.ID, err error) {
	byNode = map[uint16][]message.ID{}
	err = l.db.Read(nil, func(txn *badger.Txn) error {
		it := newBlockIterator(txn)
		defer it.Close()
		for it.Rewind(); it.Valid(); it.Next() {
			lastID := message.ID(it.Item().Key()[priorityOffsetInKey+1:])
			byNode[lastID.Node()] = append(byNode[lastID.Node()], lastID)
		}
		return nil
	})
	return byNode, err
}

// ReadBlock returns all messages of a block, including those already drained to the store. It also
// returns replicaChanges, from which a WAL follower can recreate the block and the states of the
// block's messages. entries and replicaChanges are empty if the block does not exist.
func (l *Log) ReadBlock(
	lastID message.ID,
) (entries []message.Entry, replicaChanges []byte, err error) {
	err = l.db.Read(nil, func(txn *badger.Txn) error {
		value, err := getValue(txn, l.localBlockKey(lastID))
		if value == nil {
			return err
		}
		recs, err := decodeBlock(nil, blockKey(lastID), value)
		replicaChanges = appendReplicatedWrite(nil, blockKey(lastID), value)
		for _, rec := range recs {
			e := rec.entry()
			if l.contentSummary.writtenMessageStateCount.Load() > 0 {
				err = cmp.Or(err, loadMessageState(txn, &e))
			}
			if k := messageStateKey(e.ID); len(e.EncodedState) > 0 {
				replicaChanges = appendReplicatedWrite(replicaChanges,
					k, encodeValue(k, e.EncodedState))
			}
			entries = append(entries, e)
		}
		return err
	})
	return entries, replicaChanges, err
}

// Block is the result of reading one block.
type Block struct {
	LastID  message.ID
	Entries []message.Entry // empty if the block does not exist
	Err     error
}

// maxBlocksInMemory limits a batch of ReadBlocks whose blocks are small.
const maxBlocksInMemory = 1000

// ReadBlocks is like ReadBlock for many blocks. It reads them in order, one batch at a time. A
// batch ends with the block at which its payloads reach maxBytes.
func (l *Log) ReadBlocks(lastIDs []message.ID, maxBytes int) iter.Seq[[]Block] {
	return func(yield func([]Block) bool) {
		var batch []Block
		size := 0
		for i, lastID := range lastIDs {
			entries, _, err := l.ReadBlock(lastID)
			batch = append(batch, Block{lastID, entries, err})
			for _, e := range entries {
				size += len(e.Payload)
			}

			if size >= maxBytes || len(batch) == maxBlocksInMemory || i == len(lastIDs)-1 {
				if !yield(batch) {
					return
				}
				batch, size = nil, 0
			}
		}
	}
}
