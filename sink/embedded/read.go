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
func (d *database) view(ctx context.Context, op string, read func(*snapshot) error) error {
	defer d.metrics.Observe(op, time.Now(), d.Settings().SlowQuery)
	db, err := d.acquire(ctx)
	if err != nil {
		return err
	}
	defer db.Release()
	timeoutCtx, cancel := context.WithTimeout(ctx, 10*time.Second) // with a disk that hangs
	defer cancel()
	err = db.Read(timeoutCtx.Done(), func(txn *badger.Txn) error {
		snap := &snapshot{txn: txn}
		defer snap.close()
		return cmp.Or(read(snap), context.Cause(ctx))
	})
	if errors.Is(err, message.ErrDiskStalled) {
		err = cmp.Or(context.Cause(ctx), error(&sink.UnavailableError{Err: err}))
	}
	return err
}

// snapshot reads messages as they were at one moment. It belongs to one goroutine.
type snapshot struct {
	txn           *badger.Txn
	blockIter     *badger.Iterator // of messages; nil until it is needed
	recentBlocks  [4][]blockItem   // the blocks that were read last
	nextCacheSlot int              // the place of the oldest one in recent
}

func (snap *snapshot) close() {
	if snap.blockIter != nil {
		snap.blockIter.Close()
	}
	snap.txn.Discard()
}

// findItem returns a message as it stands in its block. If there is none, the error is
// sink.ErrNotFound.
func (snap *snapshot) findItem(id message.ID) (blockItem, error) {
	for _, block := range snap.recentBlocks {
		if item, ok := searchBlock(block, id); ok {
			return item, nil
		}
	}
	if snap.blockIter == nil {
		snap.blockIter = snap.txn.NewIterator(badger.IteratorOptions{Prefix: []byte{prefixMessage}})
	}
	notFoundErr := error(sink.ErrNotFound)
	from := append([]byte{prefixMessage}, id[:]...)
	for snap.blockIter.Seek(from); snap.blockIter.Valid(); snap.blockIter.Next() {
		ids := idRangeFromKey(snap.blockIter.Item().Key())
		if timeBucketOf(ids.last()) != timeBucketOf(id) {
			break
		}
		if ids.first().Compare(id) > 0 {
			continue
		}
		block, err := readBlock(snap.blockIter.Item())
		if err != nil { // the message may also be in another one, if the log has brought it again
			notFoundErr = err
			continue
		}
		if item, ok := searchBlock(block, id); ok {
			snap.recentBlocks[snap.nextCacheSlot] = block
			snap.nextCacheSlot = (snap.nextCacheSlot + 1) % len(snap.recentBlocks)
			return item, nil
		}
	}
	return blockItem{}, notFoundErr
}

func searchBlock(block []blockItem, id message.ID) (blockItem, bool) {
	index, found := slices.BinarySearchFunc(block, id, func(item blockItem, id message.ID) int {
		return item.id.Compare(id)
	})
	if !found {
		return blockItem{}, false
	}
	return block[index], true
}

// readMessage returns a message as it is now, or sink.ErrNotFound.
func (snap *snapshot) readMessage(id message.ID) (record, error) {
	item, err := snap.findItem(id)
	if err != nil {
		return record{}, err
	}
	return decodeItem(snap.txn, item)
}

// decodeItem returns a message as it is now, from what stands in its block.
func decodeItem(txn *badger.Txn, item blockItem) (record, error) {
	r, err := decodeRecord(item.id, item.data)
	if err != nil {
		return r, err
	}
	return withCurrentState(txn, r)
}

// withCurrentState returns a message with the state that it has now, in place of the one with which it was
// stored.
func withCurrentState(txn *badger.Txn, r record) (record, error) {
	if r.Status == message.Stored { // nothing changes that any more
		return r, nil
	}
	key := stateKey(r.ID)
	data, err := getValue(txn, key)
	if errors.Is(err, sink.ErrNotFound) {
		return r, nil
	}
	if err == nil {
		if err = decodeMutableState(&r, data); err != nil {
			err = corruptValueError(key, err)
		}
	}
	return r, err
}

// skipCorrupt logs that something is damaged, and returns sink.ErrNotFound for it, so that it doesn't
// stop what is done with other messages. If the log still has the message, it is inserted anew.
// Other errors stay as they are.
func (d *database) skipCorrupt(err error) error {
	if !isCorrupt(err) {
		return err
	}
	d.logger.Error("What is damaged in the store is passed over.", "err", err)
	return sink.ErrNotFound
}

// handleIndexedReadError returns what it means that a message could not be read that an index names. Both are
// written together. So if the message is not there, Badger has probably passed over a damaged block
// without an error, and all tables are checked. If they are sound, the message was lost earlier,
// and the audit will tell.
func (d *database) handleIndexedReadError(ctx context.Context, err error) error {
	if errors.Is(err, sink.ErrNotFound) && !d.tablesVerified.Load() {
		if err := d.checkTables(ctx); err != nil {
			return err
		}
		d.tablesVerified.Store(true)
	}
	return d.skipCorrupt(err)
}

// forEachIndexed calls visit with the messages that an index names. read reads them.
func (d *database) forEachIndexed(ctx context.Context, ids []message.ID, read func(message.ID) (record, error),
	visit func(*record) error) error {
	for _, id := range ids {
		m, err := read(id)
		if err = d.handleIndexedReadError(ctx, err); errors.Is(err, sink.ErrNotFound) {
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

// scanPrefix returns all items under a prefix, from a key on (nil: from the first). It ends early if ctx
// ends.
func scanPrefix(ctx context.Context, txn *badger.Txn, prefix, from []byte) iter.Seq[*badger.Item] {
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
	idRange
	items []blockItem
	err   error
}

// scanBlocks returns the blocks of messages that end with the id from or a later one, in that order.
func scanBlocks(ctx context.Context, txn *badger.Txn, from message.ID) iter.Seq[block] {
	return func(yield func(block) bool) {
		first := append([]byte{prefixMessage}, from[:]...)
		for item := range scanPrefix(ctx, txn, []byte{prefixMessage}, first) {
			items, err := readBlock(item)
			if !yield(block{idRangeFromKey(item.Key()), items, err}) {
				return
			}
		}
	}
}

// scanValues is scan with the keys and their data. What can't be read is logged and left out.
func (d *database) scanValues(
	ctx context.Context, txn *badger.Txn, prefix, from []byte,
) iter.Seq2[[]byte, []byte] {
	return func(yield func(key, data []byte) bool) {
		for item := range scanPrefix(ctx, txn, prefix, from) {
			if data, err := itemData(item); err != nil {
				d.logger.Error("What can't be read in the store is passed over.", "err", err)
			} else if !yield(item.Key(), data) {
				return
			}
		}
	}
}

// idsWithPrefix returns the ids with which the keys under a prefix end.
func idsWithPrefix(ctx context.Context, txn *badger.Txn, prefix []byte) (ids []message.ID) {
	for item := range scanPrefix(ctx, txn, prefix, nil) {
		ids = append(ids, idFromKey(item.Key()))
	}
	return ids
}

// dueIDs returns up to limit messages of an index by time whose time has come, from a key on. next
// says how long from now the time of the next one is; it is negative if there is none.
func dueIDs(ctx context.Context, txn *badger.Txn, from []byte, now message.Instant, limit int) (
	ids []message.ID, next time.Duration) {
	for item := range scanPrefix(ctx, txn, from[:1], from) {
		at := message.Instant(binary.BigEndian.Uint64(item.Key()[1:]))
		if at > now || len(ids) == limit {
			return ids, max(at.Sub(now), 0)
		}
		ids = append(ids, idFromKey(item.Key()))
	}
	return ids, -1
}

// Get implements sink.Store. For a message that is there and can't be read, the error is
// badgerfile.ErrCorrupt.
func (d *database) Get(
	ctx context.Context, account string, id message.ID,
) (m message.Record, err error) {
	err = d.view(ctx, "get", func(snap *snapshot) error {
		found, err := snap.readMessage(id)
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

// scanNewestFirst returns the items of all blocks under a prefix that have first ≤ id < below, the newest
// first. A block that can't be read is logged and left out.
func (d *database) scanNewestFirst(
	ctx context.Context, snap *snapshot, prefix []byte, first, end message.ID,
) iter.Seq[blockItem] {
	return func(yield func(blockItem) bool) {
		it := snap.txn.NewIterator(badger.IteratorOptions{Prefix: prefix, Reverse: true})
		defer it.Close()
		from := bytes.Repeat([]byte{0xff}, idRangeLen)
		// It begins at the end of the span of below, as a block that ends there may begin earlier.
		binary.BigEndian.PutUint64(from, (timeBucketOf(end)+1)<<(timeBucketBits+16)-1)
		var buffered []blockItem // newest first; the blocks that follow may have newer ones
		for it.Seek(append(bytes.Clone(prefix), from...)); ctx.Err() == nil; it.Next() {
			var ids idRange
			if it.Valid() {
				ids = idRangeFromKey(it.Item().Key())
			}
			for len(buffered) > 0 && (!it.Valid() || buffered[0].id.Compare(ids.last()) > 0) {
				if !yield(buffered[0]) {
					return
				}
				buffered = buffered[1:]
			}
			if !it.Valid() || ids.last().Compare(first) < 0 {
				return
			}
			if ids.first().Compare(end) >= 0 {
				continue
			}
			items, err := readBlock(it.Item())
			_ = d.skipCorrupt(err)
			for _, item := range items {
				if item.id.Compare(first) >= 0 && item.id.Compare(end) < 0 {
					buffered = append(buffered, item)
				}
			}
			slices.SortFunc(buffered, func(a, b blockItem) int { return b.id.Compare(a.id) })
			// The log may have brought one again.
			buffered = slices.CompactFunc(buffered, func(a, b blockItem) bool { return a.id == b.id })
		}
	}
}

// List implements sink.Store. It walks the index of a client_ref, of a status, or of the account,
// or all messages. A query by other fields passes all that it finds there in its span of time, for
// as long as a list may take.
func (d *database) List(ctx context.Context, q message.Query) (page message.Page, err error) {
	if q.Limit < 1 || q.Limit > 1000 {
		return page, fmt.Errorf("list: limit %d, want 1 to 1000", q.Limit)
	}
	prefix, mayMatch := []byte{prefixMessage}, summaryMatcher(&q)
	switch {
	case q.ClientRef != "":
		prefix = clientRefPrefix(q.ClientRef)
	case hasStatusIndex(q.Status):
		prefix = []byte{prefixStatus, byte(q.Status)}
	case q.Account != "":
		prefix = accountPrefix(prefixAccount, q.Account)
	default: // the messages themselves have no summary
		mayMatch = func([]byte) bool { return true }
	}
	first, end := q.IDRange()
	err = d.view(ctx, "list", func(snap *snapshot) error {
		start, scanned := time.Now(), 0
		for item := range d.scanNewestFirst(ctx, snap, prefix, first, end) {
			scanned++
			if scanned%2048 == 0 && time.Since(start) > d.cfg.searchTimeout {
				page.Next = item.id
			}
			var err error
			if mayMatch(item.data) {
				err = d.forEachIndexed(ctx, []message.ID{item.id}, snap.readMessage, func(r *record) error {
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
func (d *database) Usage(
	ctx context.Context, q message.UsageQuery,
) (list []message.UsageCount, err error) {
	prefix := accountPrefix(prefixUsage, q.Account)
	err = d.view(ctx, "usage", func(snap *snapshot) error {
		for key, data := range d.scanValues(ctx, snap.txn, prefix, nil) {
			tail := key[len(prefix):]
			day := time.Unix(int64(binary.BigEndian.Uint32(tail))*secondsPerDay, 0).UTC()
			if !day.Before(q.From) && day.Before(q.To) {
				list = append(list, message.UsageCount{
					Day:     day,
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
