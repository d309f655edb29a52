package embedded

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// Restore creates a store in dir from a backup. It fails if any part of the backup is unreadable,
// or if dir already holds a store.
//
// Messages that are pending in the backup may have been sent after the backup was taken. To avoid
// sending them twice, delivery is paused until ResumeDelivery is called.
func Restore(r io.Reader, dir string) error {
	return badgerfile.CreateDirAtomically(dir, func(tmpDir string) error {
		opts := badgerOptions(tmpDir, defaultMemTableSize)
		return badgerfile.LoadBackup(opts, r, func(db *badger.DB) error {
			if _, _, err := loadOrInitCheckpoint(db); err != nil {
				return err
			}
			return db.Update(func(txn *badger.Txn) error {
				value := addChecksum(deliveryPausedKey, encodePauseTime())
				return txn.Set(deliveryPausedKey, value)
			})
		})
	})
}

// Salvage copies the readable parts of the store in corruptDir to a new store in dir, which must
// not already hold a store. In the salvaged data, a message that was already sent may look unsent.
// Delivery is therefore paused until ResumeDelivery is called.
func Salvage(ctx context.Context, corruptDir, dir string) error {
	return badgerfile.CreateDirAtomically(dir, func(tmpDir string) error {
		// Keys with any other prefix are derived from the keys with these prefixes.
		primaryPrefixes := []byte{
			keyPrefixMessage, keyPrefixMessageState, keyPrefixIdempotencyKey, keyPrefixOptIn,
			keyPrefixUnmatchedReport, keyPrefixUsage, keyPrefixSuppression, checkpointKey[0],
		}
		shouldKeep := func(e badgerfile.KeyVersion) bool {
			_, err := verifyChecksum(e.Key, e.Value)
			return bytes.IndexByte(primaryPrefixes, e.Key[0]) >= 0 && (e.Deleted || err == nil)
		}
		addNoExtraEntries := func(func(key, value []byte)) {}
		opts := badgerOptions(tmpDir, defaultMemTableSize)
		err := badgerfile.Rebuild(opts, corruptDir, shouldKeep, addNoExtraEntries)
		if err != nil {
			return err
		}
		s, err := Open(Config{Dir: tmpDir})
		if err != nil {
			return err
		}
		err = s.update(ctx, "salvage", func(w *writer) error {
			w.setKey(deliveryPausedKey, encodePauseTime())
			w.delete(listsPositionKey, messagesPositionKey) // their effects may be lost
			return cmp.Or(rebuildIndexes(ctx, w), rebuildStopIndex(ctx, w))
		})
		return errors.Join(err, s.Close())
	})
}

// rebuildIndexes rewrites the index keys of all messages. It skips corrupt messages.
func rebuildIndexes(ctx context.Context, w *writer) error {
	for b := range scanBlocks(ctx, w.snapshot.txn, message.ID{}) {
		if err := w.ensureTxnCapacity(ctx, 0); err != nil {
			return err
		}
		accounts := map[string][]byte{}
		for _, item := range b.items {
			r, err := decodeBlockEntry(w.snapshot.txn, item)
			if isCorrupt(err) {
				continue
			}
			if err != nil {
				return err
			}
			accounts[r.Account] = appendSummaryEntry(accounts[r.Account], &r.Record)
			w.replaceIndexEntries(nil, indexEntries(&r))
		}
		w.writeAccountIndex(b.idRange, accounts)
	}
	return nil
}
