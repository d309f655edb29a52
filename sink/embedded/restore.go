package embedded

import (
	"bytes"
	"context"
	"errors"
	"io"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// Restore makes a store in dir from a backup, if all of that can be read. dir must not hold a
// store. Nobody knows what was sent since the backup, so nothing is sent until Release is called.
func Restore(r io.Reader, dir string) error {
	return badgerfile.CreateDirAtomically(dir, func(fresh string) error {
		return badgerfile.LoadBackup(treeOptions(fresh, usualMemTable), r, func(db *badger.DB) error {
			if _, _, err := headOf(db); err != nil {
				return err
			}
			return db.Update(func(txn *badger.Txn) error {
				return txn.Set(heldKey, seal(heldKey, []byte{}))
			})
		})
	})
}

// Salvage makes a store in dir of what can still be read of a damaged one. dir must not hold a
// store. The record that a message was sent may be lost, so nothing is sent until Release is
// called.
func Salvage(ctx context.Context, damaged, dir string) error {
	return badgerfile.CreateDirAtomically(dir, func(fresh string) error {
		kinds := []byte{ // all other keys follow from these
			prefixMessage, prefixState, prefixClaim, prefixEarly, prefixUsage, prefixListed,
			headKey[0],
		}
		keep := func(e badgerfile.Entry) bool {
			_, err := unseal(e.Key, e.Value)
			return bytes.IndexByte(kinds, e.Key[0]) >= 0 && (e.Deleted || err == nil)
		}
		addNothing := func(func(key, value []byte)) {}
		err := badgerfile.Rebuild(treeOptions(fresh, usualMemTable), damaged, keep, addNothing)
		if err != nil {
			return err
		}
		s, err := Open(Config{Dir: fresh})
		if err != nil {
			return err
		}
		err = s.change(ctx, "salvage", func(w *writer) error {
			w.set(heldKey, []byte{})
			return index(ctx, w)
		})
		return errors.Join(err, s.Close())
	})
}

// index writes all keys anew by which messages are found. Messages that can't be read are left out.
func index(ctx context.Context, w *writer) error {
	for b := range blocks(ctx, w.before.txn, message.ID{}) {
		if err := w.room(ctx, 0); err != nil {
			return err
		}
		accounts := map[string][]byte{}
		for _, i := range b.items {
			r, err := decodeItem(w.before.txn, i)
			if isDamaged(err) {
				continue
			}
			if err != nil {
				return err
			}
			accounts[r.Account] = appendItem(accounts[r.Account], r.ID, summaryOf(&r.Record))
			w.replaceKeys(nil, indexKeys(&r))
		}
		w.setAccounts(b.extent, accounts)
	}
	return nil
}
