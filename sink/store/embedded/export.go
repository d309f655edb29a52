package embedded

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink"
	"forebay/wal/disk"
	"forebay/wal/message"
)

// A batch ends with the key at which it reaches one of these limits.
const (
	exportBatchItems = 1000
	exportBatchBytes = 2 << 20
)

// removalMarker is a file in the store's directory. It exists while the store is being deleted.
const removalMarker = "REMOVING"

// Export implements sink.ImportSource. It changes no key of the store, and applies no retention.
type Export struct {
	*database
	summary          sink.ImportSummary
	replayFrom       time.Time
	onRemoval        func() error
	lastInterruption *interruption // set before Badger is available
}

// NewExport returns an Export of the store in cfg.Dir. replayFrom is a time before which the WAL
// has no message. onRemoval is as in FinishRemoval. The caller must call Close.
func NewExport(cfg Config, replayFrom time.Time, onRemoval func() error) (*Export, error) {
	cp, err := ReadCheckpoint(cfg.Dir)
	if err != nil {
		return nil, err
	}
	e := &Export{replayFrom: replayFrom, onRemoval: onRemoval}
	e.database = newStore(cfg.withDefaults()).database
	e.checkpoint = cp
	e.summary = sink.ImportSummary{
		Version:         fmt.Sprintf("%s/%d", cp.ID, cp.Position),
		LastID:          cp.ID,
		RetentionCutoff: time.UnixMilli(cp.RetentionCutoff),
	}
	e.applySettings(cfg.Settings)
	return e, nil
}

// Summary implements sink.ImportSource.
func (e *Export) Summary() sink.ImportSummary { return e.summary }

// Open implements sink.ImportSource.
func (e *Export) Open(ctx context.Context) error {
	db, err := e.checkFilesAndOpen(ctx, false)
	if err != nil {
		return fmt.Errorf("open embedded store in %s: %w", e.cfg.Dir, err)
	}
	defer e.db.Store(db)
	e.lastInterruption = newInterruption(e.checkpoint)
	return db.View(func(txn *badger.Txn) error {
		data, err := getVerifiedValue(txn, releasedKey)
		if err == nil {
			_, err = binary.Decode(data, binary.BigEndian, e.lastInterruption)
		}
		return e.skipUnreadable(err)
	})
}

// skipUnreadable returns nil for a missing or corrupt value, and logs the latter.
func (e *Export) skipUnreadable(err error) error {
	if err = e.treatCorruptAsNotFound(err); errors.Is(err, sink.ErrNotFound) {
		return nil
	}
	return err
}

// exportSection covers the keys that have the first byte of firstKey, from firstKey on. A cursor is
// the index of a section, followed by the next key to read.
type exportSection struct {
	firstKey []byte
	add      func(*exportBatch, *badger.Item) error
}

func firstBlockKeyAt(t time.Time) []byte {
	id := message.MinIDAt(t)
	return append([]byte{keyPrefixMessage}, id[:]...)
}

// ReadLiveData implements sink.ImportSource.
func (e *Export) ReadLiveData(ctx context.Context, cursor []byte) (sink.ImportBatch, error) {
	keysFrom := e.replayFrom.Add(-e.Settings().IdempotencyTTL)
	// Cursors are stored in the database, so new sections must be added at the end.
	batch, err := e.readSections(ctx, cursor, []exportSection{
		{[]byte{keyPrefixSuppression}, (*exportBatch).addSuppression},
		{[]byte{keyPrefixUsage}, (*exportBatch).addUsage},
		{[]byte{keyPrefixUnmatchedReport}, (*exportBatch).addReport},
		// The index of idempotency keys is not used, because most of its entries have expired.
		{firstBlockKeyAt(keysFrom), (*exportBatch).addKeyHolders},
		{[]byte{keyPrefixReadyDelivery}, (*exportBatch).addDelivery},
		{[]byte{keyPrefixDeferredBySubqueue}, (*exportBatch).addDelivery},
		{firstBlockKeyAt(e.replayFrom), (*exportBatch).addBlock},
	})
	if err != nil || batch.Next != nil {
		return batch, err
	}

	positions, err := e.StopPositions(ctx)
	batch.StopPositions = &positions
	return batch, err
}

// ReadHistory implements sink.ImportSource.
func (e *Export) ReadHistory(ctx context.Context, cursor []byte) (sink.ImportBatch, error) {
	allBlocks := exportSection{[]byte{keyPrefixMessage}, (*exportBatch).addBlock}
	batch, err := e.readSections(ctx, cursor, []exportSection{allBlocks})
	if err == nil && batch.Next == nil {
		err = e.checkTables(ctx) // an unpatched Badger silently skips a table's corrupt parts
	}
	return batch, err
}

func (e *Export) readSections(
	ctx context.Context, cursor []byte, sections []exportSection,
) (sink.ImportBatch, error) {
	if len(cursor) == 0 {
		cursor = []byte{0}
	}
	index, from := cursor[0], cursor[1:]
	section := sections[index]
	if len(from) == 0 {
		from = section.firstKey
	}
	return e.readBatch(ctx, func(b *exportBatch) error {
		for item := range scanPrefix(ctx, b.snap.txn, section.firstKey[:1], from) {
			if b.isFull() {
				b.Next = append([]byte{index}, item.Key()...)
				return nil
			}
			b.itemCount++
			if err := e.skipUnreadable(section.add(b, item)); err != nil {
				return err
			}
		}
		if int(index)+1 < len(sections) {
			b.Next = []byte{index + 1}
		}
		return nil
	})
}

// ReadMessages implements sink.ImportSource.
func (e *Export) ReadMessages(
	ctx context.Context, ids []message.ID,
) (sink.ImportBatch, []message.ID, error) {
	batch, err := e.readBatch(ctx, func(b *exportBatch) (err error) {
		for ; len(ids) > 0 && !b.isFull() && err == nil; ids = ids[1:] {
			err = b.addMessage(b.snap.readWholeMessage(ids[0]))
		}
		return err
	})
	return batch, ids, err
}

func (e *Export) readBatch(
	ctx context.Context, fill func(*exportBatch) error,
) (sink.ImportBatch, error) {
	b := &exportBatch{export: e, now: e.cfg.Now().Node}
	b.Usage = map[sink.UsageKey]int64{}
	err := e.withSnapshot(ctx, "export", func(snap *snapshot) error {
		b.snap = snap
		return fill(b)
	})
	if err != nil {
		return sink.ImportBatch{}, fmt.Errorf("read embedded store: %w", err)
	}
	return b.ImportBatch, nil
}

// exportBatch is a sink.ImportBatch that is being filled.
type exportBatch struct {
	sink.ImportBatch
	export               *Export
	snap                 *snapshot
	now                  message.NodeInstant
	itemCount, byteCount int // the Badger keys and the bytes of messages that were read
}

func (b *exportBatch) isFull() bool {
	return max(b.itemCount, len(b.Messages), len(b.KeyHolders)) >= exportBatchItems ||
		b.byteCount >= exportBatchBytes
}

// cutAccount is the inverse of accountIndexKeyPrefix.
func cutAccount(key []byte) (account string, rest []byte) {
	length, n := binary.Uvarint(key[1:])
	rest = key[1+n:]
	return string(rest[:length]), rest[length:]
}

func (b *exportBatch) addSuppression(item *badger.Item) error {
	data, err := verifiedItemData(item)
	if err != nil {
		return err
	}
	entries, err := decodeSuppressions(item.Key(), data)
	b.Suppressions = append(b.Suppressions, entries...)
	return err
}

func (b *exportBatch) addUsage(item *badger.Item) error {
	data, err := verifiedItemData(item)
	if err == nil {
		b.Usage[decodeUsageKey(item.Key())] = int64(binary.BigEndian.Uint64(data))
	}
	return err
}

// addReport is the inverse of Store.saveUnmatchedReport.
func (b *exportBatch) addReport(item *badger.Item) error {
	data, err := verifiedItemData(item)
	if err != nil {
		return err
	}
	state, err := message.DecodeState(data)
	key := item.Key()
	b.Reports = append(b.Reports, message.Report{
		Channel:    message.Channel(key[1]),
		ProviderID: state.ProviderID,
		Status:     state.Status,
		At:         time.UnixMilli(int64(binary.BigEndian.Uint64(key[len(key)-9:]))).UTC(),
		Failure:    state.Error,
		Pricing:    state.Pricing,
	})
	return err
}

func (b *exportBatch) addKeyHolders(item *badger.Item) error {
	entries, err := readBlock(item)
	for _, entry := range entries {
		b.byteCount += len(entry.recordData)
		// A duplicate has that status from the start. ReadHistory logs undecodable messages.
		r, err := decodeEnvelope(entry.id, entry.recordData)
		if err == nil && r.IdempotencyKey != "" && r.DuplicateOf.IsZero() {
			b.KeyHolders = append(b.KeyHolders, r.Record)
		}
	}
	return err
}

func (b *exportBatch) addDelivery(item *badger.Item) error {
	r, err := b.snap.readWholeMessage(idFromKey(item.Key()))
	if err = b.addMessage(r, err); err != nil || r.EventID.IsZero() {
		return err
	}
	return b.addMessage(b.snap.readWholeMessage(r.EventID))
}

func (b *exportBatch) addBlock(item *badger.Item) error {
	entries, err := readBlock(item)
	for i := 0; i < len(entries) && err == nil; i++ {
		err = b.addMessage(b.snap.readWholeMessage(entries[i].id))
	}
	return err
}

// addMessage takes the result of reading a message.
func (b *exportBatch) addMessage(r record, readErr error) error {
	if readErr != nil {
		return b.export.skipUnreadable(readErr)
	}
	m := sink.ImportedMessage{Record: r.Record}
	if r.needsDelivery() {
		m.MaybeSent = m.MaybeSent || b.export.lastInterruption.mayHaveLostOutcome(&r.Record)
		if r.dueAt != 0 {
			m.DueIn = max(r.dueAt.Sub(b.now), time.Millisecond)
		}
		if r.expiresAt != message.MaxNodeInstant {
			m.ExpiresIn = new(r.expiresAt.Sub(b.now))
		}
	}
	b.Messages = append(b.Messages, m)
	b.byteCount += r.EncodedSizeHint()
	return nil
}

// Remove implements sink.ImportSource. After a crash, FinishRemoval deletes what is left.
func (e *Export) Remove() error {
	err := e.Close()
	if err == nil {
		err = os.WriteFile(filepath.Join(e.cfg.Dir, removalMarker), nil, 0o600)
	}
	if err != nil {
		return fmt.Errorf("remove embedded store: %w", err)
	}
	return FinishRemoval(e.cfg.Dir, e.onRemoval)
}

// FinishRemoval deletes the store in dir if Export.Remove has begun to do so. It deletes the files
// in place, because dir may be a mount point or a symbolic link. It first calls onRemoval, which
// records that the store is no longer needed.
func FinishRemoval(dir string, onRemoval func() error) error {
	files, _ := os.ReadDir(dir) // whoever needs the store reports an unreadable directory
	if !slices.ContainsFunc(files, func(f fs.DirEntry) bool { return f.Name() == removalMarker }) {
		return nil
	}
	err := disk.SyncDir(dir)
	if err == nil {
		err = onRemoval()
	}
	for _, file := range files {
		if err == nil && !file.IsDir() && file.Name() != removalMarker {
			err = os.Remove(filepath.Join(dir, file.Name()))
		}
	}
	if err == nil {
		err = disk.SyncDir(dir)
	}
	if err == nil {
		err = os.Remove(filepath.Join(dir, removalMarker))
	}
	if err != nil {
		return fmt.Errorf("remove embedded store: %w", err)
	}
	_ = os.Remove(dir) // fails for a mount point
	return nil
}
