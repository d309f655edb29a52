package storage

import (
	"errors"
	"fmt"
	"os"

	"github.com/hashicorp/raft"
	"go.etcd.io/bbolt"

	"forebay/wal/disk"
)

// RewriteLog replaces the Raft log's file with a copy that contains only the live entries. bbolt
// does not overwrite the pages of deleted entries, so those entries otherwise stay readable in the
// file. Raft's reads and writes wait while the copy is made, so truncate the log first.
//
// After a crash, the file is either the original or the complete copy. If the file cannot be opened
// again, RewriteLog reports a fatal error.
func (w *WatchdogLogStore) RewriteLog() error {
	s := w.storage
	s.logMu.Lock()
	defer s.logMu.Unlock()

	copyErr := errors.Join(s.syncGuard.Close(), s.Log.Close())
	if copyErr == nil {
		copyErr = replaceWithCompactedCopy(s.LogPath())
	}

	closedLog := s.Log
	// The directory is synced even after an error, because the error may have followed the rename.
	// Entries that are appended to the copy would be lost if a crash undid the rename.
	err := disk.SyncDir(s.Dir)
	if err == nil {
		err = s.openLog(false, nil)
	}
	var guard *disk.SyncGuard
	if err == nil {
		guard, err = disk.OpenSyncGuard(s.LogPath())
	}
	if err != nil {
		if s.Log == nil {
			s.Log = closedLog // fails every call, instead of panicking
		}
		err = fmt.Errorf("reopen raft log: %w; check the disk, then restart the node", err)
		w.onFatalError(err)
		return err
	}
	s.syncGuard = guard

	if copyErr != nil {
		return fmt.Errorf("rewrite raft log: %w", copyErr)
	}
	return nil
}

func replaceWithCompactedCopy(path string) error {
	copyPath := path + ".copy"
	if err := os.RemoveAll(copyPath); err != nil { // left by a crash
		return err
	}
	defer os.Remove(copyPath)
	options := &bbolt.Options{Timeout: lockTimeout, NoFreelistSync: true}
	original, err := bbolt.Open(path, 0o600, options)
	if err != nil {
		return err
	}
	// Keep the original locked until the rename, so that no other process can write to it.
	defer original.Close()
	compacted, err := bbolt.Open(copyPath, 0o600, options)
	if err != nil {
		return err
	}
	if err := errors.Join(bbolt.Compact(compacted, original, 0), compacted.Close()); err != nil {
		return err
	}
	return os.Rename(copyPath, path)
}

// currentLog implements raft.LogStore and raft.StableStore. It passes each call on to Storage.Log,
// which RewriteLog replaces.
type currentLog struct{ *Storage }

func (l currentLog) FirstIndex() (uint64, error) {
	l.logMu.RLock()
	defer l.logMu.RUnlock()
	return l.Log.FirstIndex()
}

func (l currentLog) LastIndex() (uint64, error) {
	l.logMu.RLock()
	defer l.logMu.RUnlock()
	return l.Log.LastIndex()
}

func (l currentLog) GetLog(index uint64, entry *raft.Log) error {
	l.logMu.RLock()
	defer l.logMu.RUnlock()
	return l.Log.GetLog(index, entry)
}

func (l currentLog) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

func (l currentLog) StoreLogs(entries []*raft.Log) error {
	l.logMu.RLock()
	defer l.logMu.RUnlock()
	return l.Log.StoreLogs(entries)
}

func (l currentLog) DeleteRange(first, last uint64) error {
	l.logMu.RLock()
	defer l.logMu.RUnlock()
	return l.Log.DeleteRange(first, last)
}

func (l currentLog) Get(key []byte) ([]byte, error) {
	l.logMu.RLock()
	defer l.logMu.RUnlock()
	return l.Log.Get(key)
}

func (l currentLog) Set(key, value []byte) error {
	l.logMu.RLock()
	defer l.logMu.RUnlock()
	return l.Log.Set(key, value)
}

func (l currentLog) GetUint64(key []byte) (uint64, error) {
	l.logMu.RLock()
	defer l.logMu.RUnlock()
	return l.Log.GetUint64(key)
}

func (l currentLog) SetUint64(key []byte, value uint64) error {
	l.logMu.RLock()
	defer l.logMu.RUnlock()
	return l.Log.SetUint64(key, value)
}

func (l currentLog) checkSync() error {
	l.logMu.RLock()
	defer l.logMu.RUnlock()
	return l.syncGuard.CheckWritable()
}
