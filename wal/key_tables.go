package wal

import (
	"io/fs"
	"maps"
	"sync"

	"github.com/dgraph-io/badger/v4/table"

	"forebay/wal/badgerfile"
)

// keyTables measures the idempotency keys in Badger's tables. The result comes from the files
// alone, so it stays right across restarts, expiry and compactions. Tables are immutable, so each
// is measured once.
type keyTables struct {
	dir string

	mu   sync.Mutex // guards byID
	byID map[uint64]badgerfile.PrefixUsage
}

// usage returns the idempotency keys' usage of a table. ok is false if the table cannot be read,
// which is normal while Badger writes or deletes it.
func (k *keyTables) usage(id uint64) (u badgerfile.PrefixUsage, ok bool) {
	k.mu.Lock()
	u, ok = k.byID[id]
	k.mu.Unlock()
	if ok {
		return u, true
	}
	u, err := badgerfile.MeasurePrefix(table.NewFilename(id, k.dir), keyPrefixIdempotency)
	if err != nil {
		return u, false
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.byID[id] = u
	return u, true
}

// measureDir returns the disk space allocated to the database, and the part of it that holds
// idempotency keys. That part includes expired keys, and the copies that a running compaction has
// made. It does not include the keys in the memtables, whose log files have a fixed size.
func (k *keyTables) measureDir() (totalBytes, keyBytes int64, err error) {
	exists := map[uint64]bool{}
	err = walkAllocatedFiles(k.dir, func(file fs.DirEntry, size int64) {
		totalBytes += size
		if id, isTable := table.ParseFileID(file.Name()); isTable {
			exists[id] = true
			u, _ := k.usage(id)
			keyBytes += int64(u.Share * float64(size))
		}
	})
	k.mu.Lock()
	defer k.mu.Unlock()
	maps.DeleteFunc(k.byID, func(id uint64, _ badgerfile.PrefixUsage) bool { return !exists[id] })
	return totalBytes, keyBytes, err
}
