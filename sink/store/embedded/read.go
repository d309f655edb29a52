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

// withSnapshot calls the read function with a consistent snapshot of the store. If ctx is done,
// withSnapshot returns an error even if the function succeeded, because the function's scans may
// have stopped early.
func (d *database) withSnapshot(ctx context.Context, op string, read func(*snapshot) error) error {
	defer d.metrics.Observe(op, time.Now(), d.Settings().SlowQueryThreshold)
	db, err := d.acquireDB(ctx)
	if err != nil {
		return err
	}
	defer db.Release()
	timeoutCtx, cancel := context.WithTimeout(ctx, 10*time.Second) // in case the disk hangs
	defer cancel()
	err = db.Read(timeoutCtx.Done(), func(txn *badger.Txn) error {
		snap := &snapshot{txn: txn}
		defer snap.close()
		return cmp.Or(read(snap), context.Cause(ctx))
	})
	if errors.Is(err, message.ErrDiskStalled) {
		err = cmp.Or(context.Cause(ctx), error(&sink.UnavailableError{Err: err}))
	}
	if err == nil && sink.NeedsDurableReads(ctx) {
		err = d.awaitSync(ctx)
	}
	return d.unlessCorrupt(db, err)
}

// awaitSync waits for the current writer, whose commit is visible before it is synced.
func (d *database) awaitSync(ctx context.Context) error {
	w, err := d.beginWrite(ctx)
	if err != nil {
		return err
	}
	defer w.close()
	if d.fatalErrorCtx.Err() != nil {
		return d.unavailableError()
	}
	return nil
}

// snapshot is a consistent, read-only view of the messages. It is not safe for concurrent use.
type snapshot struct {
	txn           *badger.Txn
	blockIter     *badger.Iterator // iterates over message blocks; created on first use
	blockPrefix   []byte           // the key prefix to which blockIter is limited
	recentBlocks  [4][]blockEntry  // a cache of the most recently read blocks
	nextCacheSlot int              // the index of the oldest entry in recentBlocks
}

func (snap *snapshot) close() {
	if snap.blockIter != nil {
		snap.blockIter.Close()
	}
	snap.txn.Discard()
}

// findBlockEntry finds the block that contains a message, and returns the encoded message. If there
// is no such message, the error is sink.ErrNotFound.
func (snap *snapshot) findBlockEntry(id message.ID) (blockEntry, error) {
	for _, block := range snap.recentBlocks {
		if item, ok := searchBlock(block, id); ok {
			return item, nil
		}
	}

	seekKey := append([]byte{keyPrefixMessage}, id[:]...)
	// The first four bytes of an ID stay the same for about a minute, and so for a whole time
	// bucket. The prefix keeps a lookup from skipping the tombstones of later, expired blocks.
	if prefix := seekKey[:1+4]; !bytes.Equal(prefix, snap.blockPrefix) {
		if snap.blockIter != nil {
			snap.blockIter.Close()
		}
		snap.blockIter = snap.txn.NewIterator(badger.IteratorOptions{Prefix: prefix})
		snap.blockPrefix = prefix
	}

	notFoundErr := error(sink.ErrNotFound)
	for snap.blockIter.Seek(seekKey); snap.blockIter.Valid(); snap.blockIter.Next() {
		ids := idRangeFromKey(snap.blockIter.Item().Key())
		if timeBucketOf(ids.lastID()) != timeBucketOf(id) {
			break
		}
		if ids.firstID().Compare(id) > 0 {
			continue
		}

		block, err := readBlock(snap.blockIter.Item())
		// If the block is corrupt, keep looking: the message may have been reinserted from the WAL
		// into another block.
		if err != nil {
			notFoundErr = err
			continue
		}
		if item, ok := searchBlock(block, id); ok {
			snap.recentBlocks[snap.nextCacheSlot] = block
			snap.nextCacheSlot = (snap.nextCacheSlot + 1) % len(snap.recentBlocks)
			return item, nil
		}
	}
	return blockEntry{}, notFoundErr
}

func searchBlock(block []blockEntry, id message.ID) (blockEntry, bool) {
	index, found := slices.BinarySearchFunc(block, id, func(item blockEntry, id message.ID) int {
		return item.id.Compare(id)
	})
	if !found {
		return blockEntry{}, false
	}
	return block[index], true
}

// readEnvelope returns a message's envelope with its current state, or sink.ErrNotFound.
func (snap *snapshot) readEnvelope(id message.ID) (record, error) {
	item, err := snap.findBlockEntry(id)
	if err != nil {
		return record{}, err
	}
	return decodeBlockEntry(snap.txn, item)
}

// decodeBlockEntry decodes an envelope from its entry in a block, and gives the message its current
// state.
func decodeBlockEntry(txn *badger.Txn, item blockEntry) (record, error) {
	r, err := decodeEnvelope(item.id, item.recordData)
	if err != nil {
		return r, err
	}
	return withCurrentState(txn, r)
}

// withCurrentState returns r with the message's current state, in place of the state that the
// message had when it was inserted.
func withCurrentState(txn *badger.Txn, r record) (record, error) {
	if r.Status == message.Stored { // a message with the status Stored never changes state
		return r, nil
	}
	key := messageStateKey(r.ID)
	data, err := getVerifiedValue(txn, key)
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

// treatCorruptAsNotFound logs a corruption error and converts it to sink.ErrNotFound. Other errors
// are returned unchanged. The conversion keeps one corrupt message from blocking operations on
// other messages. If the WAL still has a copy of the corrupt message, that copy is later inserted
// into the store again.
func (d *database) treatCorruptAsNotFound(err error) error {
	if !isCorrupt(err) {
		return err
	}
	d.logger.Error("Skipping corrupt data in the store.", "err", err)
	return sink.ErrNotFound
}

// verifyTablesOnMissingMessage handles an error that occurred while reading a message found through
// an index. A message and its index entries are written together, so a missing message suggests
// that Badger has silently skipped a corrupt block. The first time a message is missing, this
// method therefore checks all Badger tables for corruption. If the tables are intact, the message
// was not skipped but is really gone, and `forebay verify` will report the loss.
func (d *database) verifyTablesOnMissingMessage(ctx context.Context, err error) error {
	if errors.Is(err, sink.ErrNotFound) && !d.tablesVerified.Load() {
		if err := d.checkTables(ctx); err != nil {
			return err
		}
		d.tablesVerified.Store(true)
	}
	return d.treatCorruptAsNotFound(err)
}

// forEachIndexedMessage reads the messages with the given ids, which the caller has taken from an
// index. It calls visit for each message, and skips missing and corrupt messages.
func (d *database) forEachIndexedMessage(
	ctx context.Context, ids []message.ID, read func(message.ID) (record, error),
	visit func(*record) error,
) error {
	for _, id := range ids {
		m, err := read(id)
		if err = d.verifyTablesOnMissingMessage(ctx, err); errors.Is(err, sink.ErrNotFound) {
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

// scanPrefix iterates over the items whose keys start with prefix. The "from" argument is the key
// at which to start; nil means the first key. The iteration stops early if ctx is done.
func scanPrefix(ctx context.Context, txn *badger.Txn, prefix, from []byte) iter.Seq[*badger.Item] {
	return func(yield func(*badger.Item) bool) {
		// Leave PrefetchValues off. With that option, Badger would start a goroutine for each
		// value.
		it := txn.NewIterator(badger.IteratorOptions{Prefix: prefix})
		defer it.Close()
		for it.Seek(from); it.Valid() && ctx.Err() == nil; it.Next() {
			if !yield(it.Item()) {
				return
			}
		}
	}
}

// scanPrefixBackward iterates in descending order over the keys that start with prefix and are not
// greater than from. It yields each key with its stored value, which has not been verified. Both
// slices are valid only until the next iteration. The keys must not have a TTL.
//
// Going backward, Badger ignores the prefix until it has found two live keys, so it would skip all
// tombstones that precede the prefix. The iterator therefore asks for every version of every key,
// including tombstones. Badger returns the versions of a key oldest first.
func scanPrefixBackward(
	ctx context.Context, txn *badger.Txn, prefix, from []byte,
) iter.Seq2[[]byte, []byte] {
	return func(yield func(key, value []byte) bool) {
		options := badger.IteratorOptions{Prefix: prefix, Reverse: true, AllVersions: true}
		it := txn.NewIterator(options)
		defer it.Close()
		var key, value []byte
		for it.Seek(from); it.Valid() && ctx.Err() == nil; {
			key = it.Item().KeyCopy(key)
			isDeleted := false
			for ; it.Valid() && bytes.Equal(it.Item().Key(), key); it.Next() {
				isDeleted = it.Item().IsDeletedOrExpired()
				// After an error, the value is empty and fails the caller's checksum.
				value, _ = it.Item().ValueCopy(value)
			}
			if !isDeleted && !yield(key, value) {
				return
			}
		}
	}
}

// parsedBlock is a decoded block of messages. A corrupt block has an error and no items.
type parsedBlock struct {
	idRange
	items       []blockEntry
	storedBytes int64 // the size of the compressed block
	err         error
}

// scanBlocks iterates over the message blocks, ordered by the last message ID in each block. It
// starts at the first block whose last message ID is greater than or equal to from.
func scanBlocks(ctx context.Context, txn *badger.Txn, from message.ID) iter.Seq[parsedBlock] {
	return func(yield func(parsedBlock) bool) {
		startKey := append([]byte{keyPrefixMessage}, from[:]...)
		for item := range scanPrefix(ctx, txn, []byte{keyPrefixMessage}, startKey) {
			items, err := readBlock(item)
			if !yield(parsedBlock{idRangeFromKey(item.Key()), items, item.ValueSize(), err}) {
				return
			}
		}
	}
}

// scanVerifiedValues is like scanPrefix, but yields keys and their verified data. It logs and skips
// unreadable values.
func (d *database) scanVerifiedValues(
	ctx context.Context, txn *badger.Txn, prefix, from []byte,
) iter.Seq2[[]byte, []byte] {
	return func(yield func(key, data []byte) bool) {
		for item := range scanPrefix(ctx, txn, prefix, from) {
			if data, err := verifiedItemData(item); err != nil {
				d.logger.Error("Skipping an unreadable value in the store.", "err", err)
			} else if !yield(item.Key(), data) {
				return
			}
		}
	}
}

// idsWithPrefix scans the keys that start with prefix, and returns the message ID with which each
// key ends.
func idsWithPrefix(ctx context.Context, txn *badger.Txn, prefix []byte) (ids []message.ID) {
	for item := range scanPrefix(ctx, txn, prefix, nil) {
		ids = append(ids, idFromKey(item.Key()))
	}
	return ids
}

// listDueMessageIDs returns the IDs of up to limit messages in the time-ordered index of the given
// kind that are due by the given time.
func listDueMessageIDs(
	ctx context.Context, txn *badger.Txn, kind byte, now message.NodeInstant, limit int,
) (ids []message.ID) {
	for item := range scanPrefix(ctx, txn, []byte{kind}, nil) {
		if message.NodeInstant(binary.BigEndian.Uint64(item.Key()[1:])) > now || len(ids) == limit {
			break
		}
		ids = append(ids, idFromKey(item.Key()))
	}
	return ids
}

// Get implements sink.Store. If the message exists but cannot be read, the error wraps
// badgerfile.ErrCorrupt.
func (d *database) Get(ctx context.Context, account string, id message.ID) (message.Record, error) {
	return d.get(ctx, account, id, (*snapshot).readWholeMessage)
}

// GetEnvelope implements sink.Store. Its errors are those of Get.
func (d *database) GetEnvelope(
	ctx context.Context, account string, id message.ID,
) (message.Record, error) {
	return d.get(ctx, account, id, (*snapshot).readEnvelope)
}

func (d *database) get(
	ctx context.Context, account string, id message.ID,
	read func(*snapshot, message.ID) (record, error),
) (m message.Record, err error) {
	err = d.withSnapshot(ctx, "get", func(snap *snapshot) error {
		found, err := read(snap, id)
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

// appendEntriesInRange appends the items with first ≤ ID < end of a block under prefix. The entries
// of messages get only their ID, because a time bucket can hold any number of large messages.
func appendEntriesInRange(
	dst, items []blockEntry, prefix []byte, first, end message.ID,
) []blockEntry {
	for _, item := range items {
		if prefix[0] == keyPrefixMessage {
			item.recordData = nil
		}
		if item.id.Compare(first) >= 0 && item.id.Compare(end) < 0 {
			dst = append(dst, item)
		}
	}
	return dst
}

// scanNewestFirst iterates over the block items under prefix with first ≤ ID < end, newest first;
// see appendEntriesInRange. It logs and skips unreadable blocks.
func (d *database) scanNewestFirst(
	ctx context.Context, snap *snapshot, prefix []byte, first, end message.ID,
) iter.Seq[blockEntry] {
	return func(yield func(blockEntry) bool) {
		seekSuffix := bytes.Repeat([]byte{0xff}, idRangeLen)
		// Blocks are sorted by their last ID, so a block that sorts after the ID end may still hold
		// IDs below end. Seeking to end would miss such a block. Seek instead to the last block of
		// the time bucket that contains end.
		binary.BigEndian.PutUint64(seekSuffix, (timeBucketOf(end)+1)<<(timeBucketBits+16)-1)
		// bufferedItems holds the items that have been read but not yet yielded, newest first. The
		// ID ranges of blocks can overlap, so an item is held back until no unread block can
		// contain a newer ID.
		var bufferedItems []blockEntry
		yieldItemsAfter := func(id message.ID) bool {
			for len(bufferedItems) > 0 && bufferedItems[0].id.Compare(id) > 0 {
				if !yield(bufferedItems[0]) {
					return false
				}
				bufferedItems = bufferedItems[1:]
			}
			return true
		}
		seekKey := slices.Concat(prefix, seekSuffix)
		for key, value := range scanPrefixBackward(ctx, snap.txn, prefix, seekKey) {
			ids := idRangeFromKey(key)
			if !yieldItemsAfter(ids.lastID()) || ids.lastID().Compare(first) < 0 {
				return
			}
			if ids.firstID().Compare(end) >= 0 {
				continue
			}
			items, err := verifyAndDecodeBlock(key, value)
			_ = d.treatCorruptAsNotFound(err)
			bufferedItems = appendEntriesInRange(bufferedItems, items, prefix, first, end)
			slices.SortFunc(bufferedItems, func(a, b blockEntry) int { return b.id.Compare(a.id) })
			// A message that was reinserted from the WAL may be in two blocks.
			sameID := func(a, b blockEntry) bool { return a.id == b.id }
			bufferedItems = slices.CompactFunc(bufferedItems, sameID)
		}
		yieldItemsAfter(message.ID{})
	}
}

// scanOldestFirst is like scanNewestFirst, but iterates in ascending order of ID.
func (d *database) scanOldestFirst(
	ctx context.Context, snap *snapshot, prefix []byte, first, end message.ID,
) iter.Seq[blockEntry] {
	return func(yield func(blockEntry) bool) {
		// Any block of a time bucket may hold the bucket's oldest ID. Therefore collect and sort
		// all of a bucket's items before yielding any of them.
		var bucketItems []blockEntry
		yieldBucket := func() bool {
			slices.SortFunc(bucketItems, func(a, b blockEntry) int { return a.id.Compare(b.id) })
			for i, item := range bucketItems {
				// A message that was reinserted from the WAL may be in two blocks.
				isRepeated := i > 0 && item.id == bucketItems[i-1].id
				if !isRepeated && !yield(item) {
					return false
				}
			}
			bucketItems = bucketItems[:0]
			return true
		}
		for block := range scanPrefix(ctx, snap.txn, prefix, slices.Concat(prefix, first[:])) {
			bucket := timeBucketOf(idRangeFromKey(block.Key()).lastID())
			if bucket > timeBucketOf(end) {
				break
			}
			if len(bucketItems) > 0 && bucket > timeBucketOf(bucketItems[0].id) && !yieldBucket() {
				return
			}
			items, err := readBlock(block)
			_ = d.treatCorruptAsNotFound(err)
			bucketItems = appendEntriesInRange(bucketItems, items, prefix, first, end)
		}
		yieldBucket()
	}
}

// List implements sink.Store. Depending on the query, it scans the client_ref index, the status
// index, the account index, the delivery queue, or all messages. The scan covers only the query's
// time range, and checks each message against the query's remaining filters. The scan stops when
// the page is full or the search timeout expires.
func (d *database) List(ctx context.Context, q message.Query) (page message.Page, err error) {
	if q.Limit < 1 || q.Limit > 1000 {
		return page, fmt.Errorf("list: limit %d, want 1 to 1000", q.Limit)
	}

	prefix, mayMatch := []byte{keyPrefixMessage}, indexEntryFilter(&q)
	switch {
	case q.Account != "" && q.ClientRef != "":
		prefix = accountClientRefKeyPrefix(q.Account, q.ClientRef)
	case q.Account != "" && isIndexedStatus(q.Status):
		prefix = accountStatusKeyPrefix(q.Account, q.Status)
	case q.ClientRef != "":
		prefix = clientRefIndexKeyPrefix(q.ClientRef)
	case isIndexedStatus(q.Status):
		prefix = []byte{keyPrefixStatusIndex, byte(q.Status)}
	case q.Account != "":
		prefix = accountIndexKeyPrefix(prefixAccountIndex, q.Account)
	// No index applies, so scan the messages themselves. The mayMatch filter works only on index
	// entries, so replace it with a function that accepts everything.
	default:
		mayMatch = func([]byte) bool { return true }
	}

	firstID, endID := q.IDRange()
	scan := d.scanNewestFirst
	if q.OldestFirst {
		scan = d.scanOldestFirst
	}

	err = d.withSnapshot(ctx, "list", func(snap *snapshot) error {
		candidates := scan(ctx, snap, prefix, firstID, endID)
		if q.Pending || (q.Status == message.Queued && prefix[0] == keyPrefixMessage) {
			if deliveries, ok := scanDeliveries(ctx, snap, &q); ok {
				candidates, mayMatch = deliveries, func([]byte) bool { return true }
			}
		}

		budget := readBudget(sink.MaxBatchBytes)
		add := func(r *record) (err error) {
			switch {
			case !q.Matches(&r.Record):
				return nil
			case len(page.Records) == q.Limit, budget.isSpent():
				page.Next = page.Records[len(page.Records)-1].ID
				return nil
			case q.OmitContent:
				r.Parts, r.IsContentOmitted = nil, true
				err = budget.charge(r)
			default:
				*r, err = snap.loadContent(snap.txn, r.ID, &budget)
			}
			if err = d.treatCorruptAsNotFound(err); errors.Is(err, sink.ErrNotFound) {
				return nil
			}
			page.Records = append(page.Records, r.Record)
			return err
		}

		start, scanned := time.Now(), 0
		for item := range candidates {
			scanned++
			if scanned%2048 == 0 && time.Since(start) > d.cfg.searchTimeout {
				page.Next = item.id
			}
			var err error
			if mayMatch(item.recordData) {
				err = d.forEachIndexedMessage(ctx, []message.ID{item.id}, snap.readEnvelope, add)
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

// CountByClientRef implements sink.Store.
func (d *database) CountByClientRef(
	ctx context.Context, q message.CountQuery,
) (message.CountPage, error) {
	page := message.CountPage{Counts: message.Counts{}}
	filter := message.Query{Account: q.Account, ClientRef: q.ClientRef, Mode: q.Mode,
		Submitted: true, OldestFirst: true, Cursor: q.After}
	prefix := accountClientRefKeyPrefix(q.Account, q.ClientRef)
	firstID, _ := filter.IDRange()
	err := d.withSnapshot(ctx, "count", func(snap *snapshot) error {
		var ids []message.ID
		for item := range scanPrefix(ctx, snap.txn, prefix, slices.Concat(prefix, firstID[:])) {
			if ids = append(ids, idFromKey(item.Key())); len(ids) == q.Limit {
				page.Next = ids[q.Limit-1]
				break
			}
		}
		return d.forEachIndexedMessage(ctx, ids, snap.readEnvelope, func(r *record) error {
			if filter.Matches(&r.Record) {
				page.Counts[message.NewCountKey(r.Channel, r.StatusAt(q.At), r.IsFallback)]++
			}
			return nil
		})
	})
	if err != nil {
		return message.CountPage{}, fmt.Errorf("count: %w", err)
	}
	return page, nil
}

// ListCallbacks implements sink.Store. A callback's client_ref is the ID of the message that the
// callback reports on.
func (d *database) ListCallbacks(
	ctx context.Context, ids []message.ID,
) (callbacks []message.Record, err error) {
	err = d.withSnapshot(ctx, "list_callbacks", func(snap *snapshot) error {
		it := snap.txn.NewIterator(badger.IteratorOptions{Prefix: []byte{keyPrefixClientRef}})
		defer it.Close()
		budget := readBudget(sink.MaxBatchBytes)
		for _, id := range ids {
			var candidateIDs []message.ID
			ref := id.String()
			prefix := clientRefIndexKeyPrefix(ref)
			for it.Seek(prefix); it.ValidForPrefix(prefix); it.Next() {
				candidateIDs = append(candidateIDs, idFromKey(it.Item().Key()))
			}
			add := func(r *record) error {
				if !r.IsCallback || r.ClientRef != ref {
					return nil
				}
				err := budget.charge(r)
				if err == nil {
					callbacks = append(callbacks, r.Record)
				}
				return err
			}
			err := d.forEachIndexedMessage(ctx, candidateIDs, snap.readEnvelope, add)
			if err != nil {
				return err
			}
		}
		return nil
	})
	if _, err = wasCut(err); err != nil {
		return nil, fmt.Errorf("list callbacks: %w", err)
	}
	return callbacks, nil
}

// ResendHistories implements sink.Store.
func (d *database) ResendHistories(
	ctx context.Context, groups []message.ResendGroup,
) ([]message.ResendHistory, error) {
	histories := make([]message.ResendHistory, len(groups))
	err := d.withSnapshot(ctx, "find_resends", func(snap *snapshot) error {
		for i, group := range groups {
			for item := range scanPrefix(ctx, snap.txn, resendGroupKeyPrefix(group), nil) {
				ids := []message.ID{idFromKey(item.Key())}
				err := d.forEachIndexedMessage(ctx, ids, snap.readEnvelope, func(r *record) error {
					if r.ResendGroup() == group {
						histories[i].Add(&r.Record)
					}
					return nil
				})
				if err != nil {
					return err
				}
			}

			if !histories[i].DependsOnOriginal() {
				continue
			}
			original, err := snap.readOriginal(group)
			if err = d.treatCorruptAsNotFound(err); err == nil {
				histories[i].AddOriginal(&original.Record)
			} else if !errors.Is(err, sink.ErrNotFound) {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("find resends: %w", err)
	}
	return histories, nil
}

// readOriginal returns the envelope of the first message of a group, which may be the delivery of
// an event, or sink.ErrNotFound.
func (snap *snapshot) readOriginal(group message.ResendGroup) (record, error) {
	r, err := snap.readEnvelope(group.OriginalID)
	for id := range group.OriginalID.DeliveryIDs() {
		if err != nil || r.ResendGroup() == group {
			return r, err
		}
		r, err = snap.readEnvelope(id)
	}
	return record{}, sink.ErrNotFound
}

// Usage implements sink.Store. The results need no sorting, because the usage keys in Badger are
// already ordered by day, channel and status.
func (d *database) Usage(
	ctx context.Context, q message.UsageQuery,
) (usageCounts []message.UsageCount, err error) {
	prefix := accountIndexKeyPrefix(keyPrefixUsage, q.Account)
	err = d.withSnapshot(ctx, "usage", func(snap *snapshot) error {
		for key, data := range d.scanVerifiedValues(ctx, snap.txn, prefix, nil) {
			if u := decodeUsageKey(key); !u.Day.Before(q.From) && u.Day.Before(q.To) {
				usageCounts = append(usageCounts, message.UsageCount{
					Day:     u.Day,
					Channel: u.Channel,
					Status:  u.Status,
					Count:   binary.BigEndian.Uint64(data),
				})
			}
		}
		return nil
	})
	return usageCounts, err
}
