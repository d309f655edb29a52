package badgerfile

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/pb"
	"github.com/dgraph-io/ristretto/v2/z"
	"google.golang.org/protobuf/proto"
)

const (
	// backupChunkBytes is the size at which Backup writes the entries that it has collected.
	backupChunkBytes = 1 << 20
	kvOverheadBytes  = 200 // about the size of a pb.KV
)

// Backup writes a consistent snapshot of the database to w, in Badger's backup format: lists of
// keys and values, each preceded by its length. Badger's own Backup is not used, because it reads
// up to 32 buffers of 16 MiB ahead of a slow writer.
func (d *DB) Backup(ctx context.Context, w io.Writer) error {
	if err := d.Acquire(); err != nil {
		return err
	}
	defer d.Release()
	txn := d.NewTransaction(false)
	defer txn.Discard()
	it := txn.NewIterator(badger.IteratorOptions{})
	defer it.Close()
	var encoded []byte
	for it.Rewind(); it.Valid(); {
		list, err := readBackupChunk(it)
		if err = cmp.Or(context.Cause(ctx), d.CorruptionErr(), err); err != nil {
			return err
		}
		encoded = binary.LittleEndian.AppendUint64(encoded[:0], uint64(proto.Size(list)))
		if encoded, err = (proto.MarshalOptions{}).MarshalAppend(encoded, list); err != nil {
			return err
		}
		if _, err := w.Write(encoded); err != nil {
			return err
		}
	}
	return d.CorruptionErr()
}

func readBackupChunk(it *badger.Iterator) (*pb.KVList, error) {
	list := &pb.KVList{}
	for size := 0; it.Valid() && size < backupChunkBytes; it.Next() {
		item := it.Item()
		value, err := item.ValueCopy(nil)
		if err != nil {
			return nil, err
		}
		list.Kv = append(list.Kv, &pb.KV{Key: item.KeyCopy(nil), Value: value,
			UserMeta: []byte{item.UserMeta()}, Version: item.Version(),
			ExpiresAt: item.ExpiresAt()})
		size += len(item.Key()) + len(value) + kvOverheadBytes
	}
	return list, nil
}

// createDB creates a database, populates it by calling the fill function, and closes it. createDB
// also returns an error for failures that Badger reports only to its logger.
func createDB(
	opts badger.Options, open func(badger.Options) (*badger.DB, error), fill func(*badger.DB) error,
) error {
	l := &logger{log: slog.New(slog.DiscardHandler), dir: opts.Dir, onError: func(error) {}}
	db, unlock, err := openWithDirLock(opts.WithLogger(l), open)
	if err != nil {
		return err
	}
	defer unlock()
	return errors.Join(fill(db), db.Close(), l.err())
}

// LoadBackup creates a database from the backup in r, and then calls afterLoad with the new
// database. LoadBackup always reads r to the end, because r may verify a checksum and can report a
// mismatch only at the end.
func LoadBackup(opts badger.Options, r io.Reader, afterLoad func(*badger.DB) error) error {
	return createDB(opts, badger.Open, func(db *badger.DB) error {
		const maxPendingWrites = 16 // maximum number of write batches in flight
		err := db.Load(r, maxPendingWrites)
		if err == nil {
			_, err = io.Copy(io.Discard, r)
		}
		if err != nil {
			return fmt.Errorf("read backup: %w", err)
		}
		return afterLoad(db)
	})
}

// Rebuild creates a new database from the corrupt database in corruptDir. It copies every readable
// entry for which the callback keep returns true. It then calls the callback addEntries, which can
// write further entries; these take precedence over the copied ones.
func Rebuild(
	opts badger.Options, corruptDir string, keep func(KeyVersion) bool,
	addEntries func(set func(key, value []byte)),
) error {
	open := badger.OpenManaged // managed mode preserves the entries' versions
	return createDB(opts, open, func(db *badger.DB) (err error) {
		batch := db.NewManagedWriteBatch()
		defer batch.Cancel()
		var maxVersion uint64
		readErr := ScanFiles(corruptDir, nil, true, func(e KeyVersion) {
			maxVersion = max(maxVersion, e.Version)
			if keep(e) {
				err = cmp.Or(err, copyEntry(batch, e))
			}
		})
		addEntries(func(key, value []byte) {
			err = cmp.Or(err, batch.SetEntryAt(badger.NewEntry(key, value), maxVersion+1))
		})
		if err != nil || readErr != nil {
			return cmp.Or(err, readErr)
		}
		return batch.Flush()
	})
}

func copyEntry(batch *badger.WriteBatch, e KeyVersion) error {
	key := bytes.Clone(e.Key)
	if e.Deleted {
		return batch.DeleteAt(key, e.Version)
	}
	entry := &badger.Entry{Key: key, Value: bytes.Clone(e.Value), ExpiresAt: e.ExpiresAt}
	return batch.SetEntryAt(entry, e.Version)
}

// CreateDirAtomically calls fill to populate a temporary sibling of dir, and then renames the
// sibling to dir. The error wraps fs.ErrExist if dir exists and is not empty.
func CreateDirAtomically(dir string, fill func(tmpDir string) error) error {
	if entries, _ := os.ReadDir(dir); len(entries) > 0 {
		return fmt.Errorf("%w: %s is not empty; move it away first", fs.ErrExist, dir)
	}
	tmpDir := filepath.Clean(dir) + ".restored"
	if err := os.RemoveAll(tmpDir); err != nil {
		return err
	}
	defer os.RemoveAll(tmpDir)
	if err := os.MkdirAll(tmpDir, 0o700); err != nil {
		return err
	}
	if err := fill(tmpDir); err != nil {
		return err
	}
	_ = os.Remove(dir)                             // removes dir only if it exists and is empty
	if err := os.Rename(tmpDir, dir); err != nil { // The rename fails if dir still exists.
		return err
	}
	return z.SyncDir(filepath.Dir(tmpDir))
}
