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
	dir            string
	fullTableBytes int64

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
//
// maxExemptBytes stands for a number of files, so a small table uses up as much as a full one.
func (k *keyTables) measureDir(maxExemptBytes int64) (s dirSize, err error) {
	var chargedBytes int64
	exists := map[uint64]bool{}
	err = walkAllocatedFiles(k.dir, func(file fs.DirEntry, size int64) {
		s.total += size
		if id, isTable := table.ParseFileID(file.Name()); isTable {
			exists[id] = true
			u, _ := k.usage(id)
			s.keys += int64(u.Share * float64(size))
			chargedBytes += int64(u.Share * float64(max(size, k.fullTableBytes)))
		}
	})
	k.mu.Lock()
	defer k.mu.Unlock()
	maps.DeleteFunc(k.byID, func(id uint64, _ badgerfile.PrefixUsage) bool { return !exists[id] })
	s.counted = s.total - s.keys + min(s.keys, max(chargedBytes-maxExemptBytes, 0))
	return s, err
}
