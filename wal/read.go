package wal

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// read returns the messages of a lane that follow the message from, up to the message to: whole
// blocks, until it has n messages or about maxBytes; more says that others follow. If a block is
// damaged, the log fails.
func (l *Log) read(
	p message.Priority, from, to message.ID, n int, maxBytes int64,
) (found []queued, more bool, err error) {
	found = make([]queued, 0, n)
	err = l.db.Read(nil, func(txn *badger.Txn) error {
		it := newLaneIterator(txn, p)
		defer it.Close()
		for it.seek(from); it.Valid(); it.next() {
			last, err := lastOf(it.Item().Key())
			switch {
			case err == nil && last == from:
				continue
			case err == nil && last.Compare(to) > 0:
				return nil
			case len(found) >= n || maxBytes <= 0:
				more = true
				return nil
			}
			all, err := readRecords(it.Item())
			if err != nil {
				l.fail(err)
				return err
			}
			k := &block{last: last, size: int(it.Item().ValueSize())}
			for _, m := range all {
				if !l.contents.completions.isDone(m.seq()) {
					found = append(found, queued{m.entry(), k})
					k.left++
					maxBytes -= int64(len(m))
				}
			}
		}
		return nil
	})
	return found, more, err
}

func readRecords(item *badger.Item) (all []record, err error) {
	err = item.Value(func(value []byte) (err error) {
		all, err = records(nil, item.Key(), value)
		return err
	})
	return all, err
}

// addStates adds to each message the state that Amend has written beside it.
func (l *Log) addStates(entries []message.Entry) error {
	if len(entries) == 0 || l.contents.states.Load() == 0 {
		return nil
	}
	return l.db.Read(nil, func(txn *badger.Txn) (err error) {
		for i := range entries {
			err = errors.Join(err, addState(txn, &entries[i]))
		}
		return err
	})
}

func addState(txn *badger.Txn, e *message.Entry) error {
	k := stateKey(e.ID)
	value, err := get(txn, k)
	if value != nil {
		e.Progress, err = unseal(value, k)
	}
	if err != nil {
		return fmt.Errorf("read the state of message %s: %w", e.ID, err)
	}
	return nil
}

// Lookup returns a message with its latest state, also one that another node has accepted and this
// one has a copy of. It is ErrNotFound once it is complete.
func (l *Log) Lookup(id message.ID) (e message.Entry, err error) {
	lane, own := id.Priority(), id.Node() == l.cfg.Node
	if !own {
		lane += copyLanes
	}
	err = l.db.Read(l.stall.over(), func(txn *badger.Txn) error {
		it := newLaneIterator(txn, lane)
		defer it.Close()
		it.seek(id)
		if !it.Valid() {
			return message.ErrNotFound
		}
		all, err := readRecords(it.Item())
		if err != nil {
			return fmt.Errorf("look up message %s: %w", id, err)
		}
		for _, m := range all {
			if m.id() == id && !(own && l.contents.completions.isDone(m.seq())) {
				e = m.entry()
				return addState(txn, &e)
			}
		}
		return message.ErrNotFound
	})
	return e, err
}

// Find returns the messages whose payloads match. It reads the whole log, so it is only for what is
// seldom asked. match must not keep the payload. If a block is damaged, the log fails.
func (l *Log) Find(ctx context.Context, match func(payload []byte) bool) ([]message.ID, error) {
	var found []message.ID
	blocks, err := l.Blocks()
	for _, last := range blocks[l.cfg.Node] {
		entries, _, damage := l.Block(last)
		if errors.Is(damage, errDamaged) {
			l.fail(damage)
		}
		if err = cmp.Or(damage, context.Cause(ctx)); err != nil {
			return nil, fmt.Errorf("search the log: %w", err)
		}
		for _, e := range entries {
			if match(e.Payload) && !l.contents.completions.isDone(e.Seq) {
				found = append(found, e.ID)
			}
		}
	}
	return found, err
}
