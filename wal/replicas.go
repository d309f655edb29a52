package wal

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// replicaPriorityOffset is added to the lane of a block that is a copy of another node's. So Next hands out
// none of its messages: package copies of the appliance decides what happens to them.
const replicaPriorityOffset = message.NumPriorities

func isReplicaKey(key []byte) bool {
	return len(key) == blockKeySize && key[0] == prefixBlock && key[priorityOffset] >= replicaPriorityOffset
}

// localBlockKey returns the key that a block has in this log: its own, or that of a copy.
func (l *Log) localBlockKey(lastID message.ID) []byte {
	key := blockKey(lastID)
	if lastID.Node() != l.cfg.Node {
		key[priorityOffset] += replicaPriorityOffset
	}
	return key
}

// appendChange encodes a change: the length of the key in one byte, the key, the length of the
// value in four, and the value. An empty value deletes the key.
func appendChange(dst, key, value []byte) []byte {
	dst = append(dst, byte(len(key)))
	dst = append(dst, key...)
	dst = binary.BigEndian.AppendUint32(dst, uint32(len(value)))
	return append(dst, value...)
}

// cutChange decodes the first of some changes. ok is false if it is cut short.
func cutChange(changes []byte) (key, value, rest []byte, ok bool) {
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

// AppendBlockDeletion adds a change that deletes the block whose last message has this ID.
func AppendBlockDeletion(dst []byte, lastID message.ID) []byte {
	return appendChange(dst, blockKey(lastID), nil)
}

// ApplyReplicaChanges makes changes that another node sends, and returns once they are synced. The other
// node's timeline is behind this one's by ahead. If the disk is full, only the deletions are made,
// and the error is ErrWALFull.
func (l *Log) ApplyReplicaChanges(
	ctx context.Context, node uint16, clockOffset time.Duration, changes []byte,
) error {
	var ops []op
	var errFull error
	for len(changes) > 0 {
		key, value, rest, ok := cutChange(changes)
		if !ok {
			return fmt.Errorf("%w: the changes of node %d are cut short", errCorrupt, node)
		}
		changes = rest
		o, err := l.changeToOp(clockOffset, key, value)
		if err != nil {
			return fmt.Errorf("copy the log of node %d: %w", node, err)
		}
		if len(o.payload) > 0 && l.IsFull() {
			errFull = message.ErrWALFull
			continue
		}
		ops = append(ops, o)
	}
	return cmp.Or(l.queue.commitOps(ctx, ops...), errFull)
}

// changeToOp checks a change and converts its times to this log's timeline. A value that is too large
// for this log's tables is refused: Badger would write it to a file that is not synced.
func (l *Log) changeToOp(clockOffset time.Duration, key, value []byte) (o op, err error) {
	isBlock := len(key) == blockKeySize && key[0] == prefixBlock
	isState := len(key) == 1+idSize && key[0] == prefixState
	if !isBlock && !isState || message.ID(key[len(key)-idSize:]).Node() == l.cfg.Node {
		return o, fmt.Errorf("%w: key % x", errCorrupt, key)
	}
	if len(value) > MaxRecordSize(l.cfg.MemTableSize)+1024 {
		return o, message.ErrTooLarge
	}
	o = op{kind: opPut, key: key, payload: value}
	if isBlock {
		o.key = l.localBlockKey(message.ID(key[priorityOffset+1:]))
	}
	if len(value) == 0 {
		return o, nil
	}
	if _, err := verifyValue(value, key); err != nil {
		return o, err
	}
	if !isBlock || clockOffset.Abs() < time.Second { // no message lives noticeably longer for that
		return o, nil
	}
	recs, err := decodeBlock(nil, key, value)
	var shifted []byte
	for _, r := range recs {
		e := r.entry()
		e.Accepted.Node = e.Accepted.Node.Add(clockOffset)
		shifted = appendRecord(shifted, e)
	}
	o.payload = encodeBlock(nil, key, shifted)
	return o, err
}

// applyPut writes or deletes a block or a state. With a block, the states of its messages are deleted,
// too.
func (w *writer) applyPut(b *batch, o *op) {
	old, err := getValue(b.txn, o.key)
	b.recordError(err)
	if o.key[0] == prefixBlock {
		sizeDelta := int64(len(o.payload) - len(old))
		w.contents.liveBytes.Add(sizeDelta)
		if isReplicaKey(o.key) {
			w.contents.replicaBytes.Add(sizeDelta)
		} else {
			w.contents.retainedBytes.Add(sizeDelta) // see Drop
		}
	}
	switch {
	case bytes.Equal(o.payload, old): // two nodes may send one another the same copies
	case len(o.payload) > 0:
		b.set(o.key, o.payload)
		if o.key[0] == prefixState && old == nil {
			w.contents.stateCount.Add(1)
		}
	case old != nil:
		b.delete(o.key)
		if w.contents.stateCount.Load() == 0 {
			return
		}
		recs, err := decodeBlock(nil, o.key, old)
		b.recordError(err)
		for _, r := range recs {
			w.deleteState(b, r.id())
		}
	}
}

// ListBlocks returns all blocks of this log, by the nodes that wrote them. A block is named by the ID
// of its last message.
func (l *Log) ListBlocks() (byNode map[uint16][]message.ID, err error) {
	byNode = map[uint16][]message.ID{}
	err = l.db.Read(nil, func(txn *badger.Txn) error {
		it := newBlockIterator(txn)
		defer it.Close()
		for it.Rewind(); it.Valid(); it.Next() {
			lastID := message.ID(it.Item().Key()[priorityOffset+1:])
			byNode[lastID.Node()] = append(byNode[lastID.Node()], lastID)
		}
		return nil
	})
	return byNode, err
}

// ReadBlock reads a block: its messages, complete or not, and the changes that make a copy of it. Both
// are empty if the block is gone.
func (l *Log) ReadBlock(lastID message.ID) (entries []message.Entry, changes []byte, err error) {
	err = l.db.Read(nil, func(txn *badger.Txn) error {
		value, err := getValue(txn, l.localBlockKey(lastID))
		if value == nil {
			return err
		}
		recs, err := decodeBlock(nil, blockKey(lastID), value)
		changes = appendChange(nil, blockKey(lastID), value)
		for _, rec := range recs {
			e := rec.entry()
			if l.contents.stateCount.Load() > 0 {
				err = cmp.Or(err, loadState(txn, &e))
			}
			if k := stateKey(e.ID); len(e.Progress) > 0 {
				changes = appendChange(changes, k, encodeValue(k, e.Progress))
			}
			entries = append(entries, e)
		}
		return err
	})
	return entries, changes, err
}

// TakeCompletedBlocks returns the blocks that have become complete since the last call. With Config.Keep they stay
// in the log until Drop.
func (l *Log) TakeCompletedBlocks() (blocks []message.ID) {
	c := l.contents
	c.mu.Lock()
	defer c.mu.Unlock()
	blocks, c.completedBlocks = c.completedBlocks, nil
	return blocks
}

// DeleteBlocks deletes blocks that were kept, or are copies.
func (l *Log) DeleteBlocks(ctx context.Context, blocks []message.ID) error {
	if len(blocks) == 0 {
		return nil
	}
	ops := make([]op, len(blocks))
	for i, lastID := range blocks {
		ops[i] = op{kind: opPut, key: l.localBlockKey(lastID)}
	}
	return l.queue.commitOps(ctx, ops...)
}
