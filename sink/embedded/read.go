package embedded

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink"
	"forebay/wal/message"
)

// view runs a read on one snapshot. It fails if ctx ends, since a scan may have ended early then.
func (t *tree) view(ctx context.Context, name string, read func(*snapshot) error) error {
	defer t.metrics.Observe(name, time.Now(), t.Tuning().SlowQuery)
	db, err := t.acquire(ctx)
	if err != nil {
		return err
	}
	defer db.Release()
	patience, cancel := context.WithTimeout(ctx, 10*time.Second) // with a disk that hangs
	defer cancel()
	err = db.Read(patience.Done(), func(txn *badger.Txn) error {
		v := &snapshot{txn: txn}
		defer v.close()
		return cmp.Or(read(v), context.Cause(ctx))
	})
	if errors.Is(err, message.ErrDiskStalled) {
		err = cmp.Or(context.Cause(ctx), error(&sink.UnavailableError{Err: err}))
	}
	return err
}

// snapshot reads messages as they were at one moment. It belongs to one goroutine.
type snapshot struct {
	txn    *badger.Txn
	blocks *badger.Iterator // of messages; nil until it is needed
	recent [4][]item        // the blocks that were read last
	oldest int              // the place of the oldest one in recent
}

func (v *snapshot) close() {
	if v.blocks != nil {
		v.blocks.Close()
	}
	v.txn.Discard()
}

// find returns a message as it stands in its block. If there is none, the error is
// sink.ErrNotFound.
func (v *snapshot) find(id message.ID) (item, error) {
	for _, block := range v.recent {
		if i, there := search(block, id); there {
			return i, nil
		}
	}
	if v.blocks == nil {
		v.blocks = v.txn.NewIterator(badger.IteratorOptions{Prefix: []byte{prefixMessage}})
	}
	missing := error(sink.ErrNotFound)
	from := append([]byte{prefixMessage}, id[:]...)
	for v.blocks.Seek(from); v.blocks.Valid(); v.blocks.Next() {
		e := extentOf(v.blocks.Item().Key())
		if spanOf(e.last()) != spanOf(id) {
			break
		}
		if e.first().Compare(id) > 0 {
			continue
		}
		block, err := readBlock(v.blocks.Item())
		if err != nil { // the message may also be in another one, if the log has brought it again
			missing = err
			continue
		}
		if i, there := search(block, id); there {
			v.recent[v.oldest] = block
			v.oldest = (v.oldest + 1) % len(v.recent)
			return i, nil
		}
	}
	return item{}, missing
}

func search(block []item, id message.ID) (item, bool) {
	at, there := slices.BinarySearchFunc(block, id, func(i item, id message.ID) int {
		return i.id.Compare(id)
	})
	if !there {
		return item{}, false
	}
	return block[at], true
}

// read returns a message as it is now, or sink.ErrNotFound.
func (v *snapshot) read(id message.ID) (record, error) {
	i, err := v.find(id)
	if err != nil {
		return record{}, err
	}
	return decodeItem(v.txn, i)
}

// decodeItem returns a message as it is now, from what stands in its block.
func decodeItem(txn *badger.Txn, i item) (record, error) {
	r, err := decodeRecord(i.id, i.data)
	if err != nil {
		return r, err
	}
	return readState(txn, r)
}

// readState returns a message with the state that it has now, in place of the one with which it was
// stored.
func readState(txn *badger.Txn, r record) (record, error) {
	if r.Status == message.Stored { // nothing changes that any more
		return r, nil
	}
	key := stateKey(r.ID)
	data, err := get(txn, key)
	if errors.Is(err, sink.ErrNotFound) {
		return r, nil
	}
	if err == nil {
		if err = decodeStanding(&r, data); err != nil {
			err = damagedAt(key, err)
		}
	}
	return r, err
}

// legible logs that something is damaged, and returns sink.ErrNotFound for it, so that it doesn't
// stop what is done with other messages. If the log still has the message, it is inserted anew.
// Other errors stay as they are.
func (t *tree) legible(err error) error {
	if !isDamaged(err) {
		return err
	}
	t.log.Error("What is damaged in the store is passed over.", "err", err)
	return sink.ErrNotFound
}

// named returns what it means that a message could not be read that an index names. Both are
// written together. So if the message is not there, Badger has probably passed over a damaged block
// without an error, and all tables are checked. If they are sound, the message was lost earlier,
// and the audit will tell.
func (t *tree) named(ctx context.Context, err error) error {
	if errors.Is(err, sink.ErrNotFound) && !t.sound.Load() {
		if err := t.checkTables(ctx); err != nil {
			return err
		}
		t.sound.Store(true)
	}
	return t.legible(err)
}

// each calls visit with the messages that an index names. read reads them.
func (t *tree) each(ctx context.Context, ids []message.ID, read func(message.ID) (record, error),
	visit func(*record) error) error {
	for _, id := range ids {
		m, err := read(id)
		if err = t.named(ctx, err); errors.Is(err, sink.ErrNotFound) {
			continue
		}
		if err == nil {
			err = visit(&m)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// scan returns all items under a prefix, from a key on (nil: from the first). It ends early if ctx
// ends.
func scan(ctx context.Context, txn *badger.Txn, prefix, from []byte) iter.Seq[*badger.Item] {
	return func(yield func(*badger.Item) bool) {
		// Prefetching would cost a goroutine for each value.
		it := txn.NewIterator(badger.IteratorOptions{Prefix: prefix})
		defer it.Close()
		for it.Seek(from); it.Valid() && ctx.Err() == nil; it.Next() {
			if !yield(it.Item()) {
				return
			}
		}
	}
}

// block is a block of messages as it was read. If it is damaged, it has an error and no items.
type block struct {
	extent
	items []item
	err   error
}

// blocks returns the blocks of messages that end with the id from or a later one, in that order.
func blocks(ctx context.Context, txn *badger.Txn, from message.ID) iter.Seq[block] {
	return func(yield func(block) bool) {
		first := append([]byte{prefixMessage}, from[:]...)
		for i := range scan(ctx, txn, []byte{prefixMessage}, first) {
			items, err := readBlock(i)
			if !yield(block{extentOf(i.Key()), items, err}) {
				return
			}
		}
	}
}

// values is scan with the keys and their data. What can't be read is logged and left out.
func (t *tree) values(
	ctx context.Context, txn *badger.Txn, prefix, from []byte,
) iter.Seq2[[]byte, []byte] {
	return func(yield func(key, data []byte) bool) {
		for item := range scan(ctx, txn, prefix, from) {
			if data, err := dataOf(item); err != nil {
				t.log.Error("What can't be read in the store is passed over.", "err", err)
			} else if !yield(item.Key(), data) {
				return
			}
		}
	}
}

// idsUnder returns the ids with which the keys under a prefix end.
func idsUnder(ctx context.Context, txn *badger.Txn, prefix []byte) (ids []message.ID) {
	for item := range scan(ctx, txn, prefix, nil) {
		ids = append(ids, keyID(item.Key()))
	}
	return ids
}

// timed returns up to limit messages of an index by time whose time has come, from a key on. next
// says how long from now the time of the next one is; it is negative if there is none.
func timed(ctx context.Context, txn *badger.Txn, from []byte, now message.Instant, limit int) (
	ids []message.ID, next time.Duration) {
	for item := range scan(ctx, txn, from[:1], from) {
		at := message.Instant(binary.BigEndian.Uint64(item.Key()[1:]))
		if at > now || len(ids) == limit {
			return ids, max(at.Sub(now), 0)
		}
		ids = append(ids, keyID(item.Key()))
	}
	return ids, -1
}

// Get implements sink.Store. For a message that is there and can't be read, the error is
// badgerfile.ErrCorrupt.
func (t *tree) Get(
	ctx context.Context, account string, id message.ID,
) (m message.Record, err error) {
	err = t.view(ctx, "get", func(v *snapshot) error {
		found, err := v.read(id)
		if err == nil && account != "" && found.Account != account {
			err = sink.ErrNotFound
		}
		if err == nil {
			m = found.Record
		}
		return err
	})
	return m, err
}

// newest returns the items of all blocks under a prefix that have first ≤ id < below, the newest
// first. A block that can't be read is logged and left out.
func (t *tree) newest(
	ctx context.Context, v *snapshot, prefix []byte, first, below message.ID,
) iter.Seq[item] {
	return func(yield func(item) bool) {
		it := v.txn.NewIterator(badger.IteratorOptions{Prefix: prefix, Reverse: true})
		defer it.Close()
		from := bytes.Repeat([]byte{0xff}, extentLen)
		// It begins at the end of the span of below, as a block that ends there may begin earlier.
		binary.BigEndian.PutUint64(from, (spanOf(below)+1)<<(spanBits+16)-1)
		var open []item // newest first; the blocks that follow may have newer ones
		for it.Seek(append(bytes.Clone(prefix), from...)); ctx.Err() == nil; it.Next() {
			var e extent
			if it.Valid() {
				e = extentOf(it.Item().Key())
			}
			for len(open) > 0 && (!it.Valid() || open[0].id.Compare(e.last()) > 0) {
				if !yield(open[0]) {
					return
				}
				open = open[1:]
			}
			if !it.Valid() || e.last().Compare(first) < 0 {
				return
			}
			if e.first().Compare(below) >= 0 {
				continue
			}
			items, err := readBlock(it.Item())
			_ = t.legible(err)
			for _, i := range items {
				if i.id.Compare(first) >= 0 && i.id.Compare(below) < 0 {
					open = append(open, i)
				}
			}
			slices.SortFunc(open, func(a, b item) int { return b.id.Compare(a.id) })
			// The log may have brought one again.
			open = slices.CompactFunc(open, func(a, b item) bool { return a.id == b.id })
		}
	}
}

// List implements sink.Store. It walks the index of a client_ref, of a status, or of the account,
// or all messages. A query by other fields passes all that it finds there in its span of time, for
// as long as a list may take.
func (t *tree) List(ctx context.Context, q message.Query) (page message.Page, err error) {
	if q.Limit < 1 || q.Limit > 1000 {
		return page, fmt.Errorf("list: limit %d, want 1 to 1000", q.Limit)
	}
	prefix, may := []byte{prefixMessage}, matcher(&q)
	switch {
	case q.ClientRef != "":
		prefix = refPrefix(q.ClientRef)
	case looked(q.Status):
		prefix = []byte{prefixStatus, byte(q.Status)}
	case q.Account != "":
		prefix = accountPrefix(prefixAccount, q.Account)
	default: // the messages themselves have no summary
		may = func([]byte) bool { return true }
	}
	first, below := q.IDRange()
	err = t.view(ctx, "list", func(v *snapshot) error {
		began, passed := time.Now(), 0
		for i := range t.newest(ctx, v, prefix, first, below) {
			passed++
			if passed%2048 == 0 && time.Since(began) > t.cfg.searchTime {
				page.Next = i.id
			}
			var err error
			if may(i.data) {
				err = t.each(ctx, []message.ID{i.id}, v.read, func(r *record) error {
					switch {
					case !q.Matches(&r.Record):
					case len(page.Records) == q.Limit:
						page.Next = page.Records[q.Limit-1].ID
					case q.Outline:
						r.Message = r.Message.WithoutContent()
						fallthrough
					default:
						page.Records = append(page.Records, r.Record)
					}
					return nil
				})
			}
			if err != nil || !page.Next.IsZero() {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return message.Page{}, fmt.Errorf("list: %w", err)
	}
	return page, nil
}

// Usage implements sink.Store. Its order is that of the keys.
func (t *tree) Usage(
	ctx context.Context, q message.UsageQuery,
) (list []message.UsageCount, err error) {
	prefix := accountPrefix(prefixUsage, q.Account)
	err = t.view(ctx, "usage", func(v *snapshot) error {
		for key, data := range t.values(ctx, v.txn, prefix, nil) {
			tail := key[len(prefix):]
			at := time.Unix(int64(binary.BigEndian.Uint32(tail))*daySeconds, 0).UTC()
			if !at.Before(q.From) && at.Before(q.To) {
				list = append(list, message.UsageCount{
					Day:     at,
					Channel: message.Channel(tail[4]),
					Status:  message.Status(tail[5]),
					Count:   binary.BigEndian.Uint64(data),
				})
			}
		}
		return nil
	})
	return list, err
}
