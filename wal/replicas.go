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

// copyLanes is added to the lane of a block that is a copy of another node's. So Next hands out
// none of its messages: package copies of the appliance decides what happens to them.
const copyLanes = message.NumPriorities

func isCopy(key []byte) bool {
	return len(key) == blockKeySize && key[0] == prefixBlock && key[laneAt] >= copyLanes
}

// here returns the key that a block has in this log: its own, or that of a copy.
func (l *Log) here(last message.ID) []byte {
	key := blockKey(last)
	if last.Node() != l.cfg.Node {
		key[laneAt] += copyLanes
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
	lengthAt := 1 + int(changes[0])
	valueAt := lengthAt + 4
	if len(changes) < valueAt {
		return nil, nil, nil, false
	}
	end := valueAt + int(binary.BigEndian.Uint32(changes[lengthAt:]))
	if len(changes) < end {
		return nil, nil, nil, false
	}
	return changes[1:lengthAt], changes[valueAt:end:end], changes[end:], true
}

// AppendForget adds a change that deletes the block whose last message has this ID.
func AppendForget(b []byte, last message.ID) []byte { return appendChange(b, blockKey(last), nil) }

// WriteCopies makes changes that another node sends, and returns once they are synced. The other
// node's timeline is behind this one's by ahead. If the disk is full, only the deletions are made,
// and the error is ErrWALFull.
func (l *Log) WriteCopies(
	ctx context.Context, node uint16, ahead time.Duration, changes []byte,
) error {
	var ops []op
	var full error
	for len(changes) > 0 {
		key, value, rest, ok := cutChange(changes)
		if !ok {
			return fmt.Errorf("%w: the changes of node %d are cut short", errDamaged, node)
		}
		changes = rest
		o, err := l.change(ahead, key, value)
		if err != nil {
			return fmt.Errorf("copy the log of node %d: %w", node, err)
		}
		if len(o.payload) > 0 && l.Full() {
			full = message.ErrWALFull
			continue
		}
		ops = append(ops, o)
	}
	return cmp.Or(l.inbox.do(ctx, ops...), full)
}

// change checks a change and converts its times to this log's timeline. A value that is too large
// for this log's tables is refused: Badger would write it to a file that is not synced.
func (l *Log) change(ahead time.Duration, key, value []byte) (o op, err error) {
	block := len(key) == blockKeySize && key[0] == prefixBlock
	state := len(key) == 1+idSize && key[0] == prefixState
	if !block && !state || message.ID(key[len(key)-idSize:]).Node() == l.cfg.Node {
		return o, fmt.Errorf("%w: key % x", errDamaged, key)
	}
	if len(value) > MaxRecord(l.cfg.MemTable)+1024 {
		return o, message.ErrTooLarge
	}
	o = op{kind: opPut, key: key, payload: value}
	if block {
		o.key = l.here(message.ID(key[laneAt+1:]))
	}
	if len(value) == 0 {
		return o, nil
	}
	if _, err := unseal(value, key); err != nil {
		return o, err
	}
	if !block || ahead.Abs() < time.Second { // no message lives noticeably longer for that
		return o, nil
	}
	all, err := records(nil, key, value)
	var moved []byte
	for _, r := range all {
		e := r.entry()
		e.Accepted.Node = e.Accepted.Node.Add(ahead)
		moved = appendRecord(moved, e)
	}
	o.payload = pack(nil, key, moved)
	return o, err
}

// put writes or deletes a block or a state. With a block, the states of its messages are deleted,
// too.
func (w *writer) put(b *batch, o *op) {
	old, err := get(b.txn, o.key)
	b.note(err)
	if o.key[0] == prefixBlock {
		grown := int64(len(o.payload) - len(old))
		w.contents.liveBytes.Add(grown)
		if isCopy(o.key) {
			w.contents.copiedBytes.Add(grown)
		} else {
			w.contents.keptBytes.Add(grown) // see Drop
		}
	}
	switch {
	case bytes.Equal(o.payload, old): // two nodes may send one another the same copies
	case len(o.payload) > 0:
		b.set(o.key, o.payload)
		if o.key[0] == prefixState && old == nil {
			w.contents.states.Add(1)
		}
	case old != nil:
		b.delete(o.key)
		if w.contents.states.Load() == 0 {
			return
		}
		all, err := records(nil, o.key, old)
		b.note(err)
		for _, r := range all {
			w.deleteState(b, r.id())
		}
	}
}

// Blocks returns all blocks of this log, by the nodes that wrote them. A block is named by the ID
// of its last message.
func (l *Log) Blocks() (all map[uint16][]message.ID, err error) {
	all = map[uint16][]message.ID{}
	err = l.db.Read(nil, func(txn *badger.Txn) error {
		it := allBlocks(txn)
		defer it.Close()
		for it.Rewind(); it.Valid(); it.Next() {
			last := message.ID(it.Item().Key()[laneAt+1:])
			all[last.Node()] = append(all[last.Node()], last)
		}
		return nil
	})
	return all, err
}

// Block reads a block: its messages, complete or not, and the changes that make a copy of it. Both
// are empty if the block is gone.
func (l *Log) Block(last message.ID) (entries []message.Entry, changes []byte, err error) {
	err = l.db.Read(nil, func(txn *badger.Txn) error {
		value, err := get(txn, l.here(last))
		if value == nil {
			return err
		}
		all, err := records(nil, blockKey(last), value)
		changes = appendChange(nil, blockKey(last), value)
		for _, m := range all {
			e := m.entry()
			if l.contents.states.Load() > 0 {
				err = cmp.Or(err, addState(txn, &e))
			}
			if k := stateKey(e.ID); len(e.Progress) > 0 {
				changes = appendChange(changes, k, encode(k, e.Progress))
			}
			entries = append(entries, e)
		}
		return err
	})
	return entries, changes, err
}

// Done returns the blocks that have become complete since the last call. With Config.Keep they stay
// in the log until Drop.
func (l *Log) Done() (blocks []message.ID) {
	c := l.contents
	c.mu.Lock()
	defer c.mu.Unlock()
	blocks, c.done = c.done, nil
	return blocks
}

// Drop deletes blocks that were kept, or are copies.
func (l *Log) Drop(ctx context.Context, blocks []message.ID) error {
	if len(blocks) == 0 {
		return nil
	}
	ops := make([]op, len(blocks))
	for i, last := range blocks {
		ops[i] = op{kind: opPut, key: l.here(last)}
	}
	return l.inbox.do(ctx, ops...)
}
