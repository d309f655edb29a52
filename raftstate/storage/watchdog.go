package storage

import (
	"fmt"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// WatchdogLogStore wraps Raft's log store and stable store to detect stalled and lost writes. If a
// leader's disk hangs, Raft keeps sending heartbeats from another goroutine, so the node would stay
// leader forever without committing anything (hashicorp/raft issues 503, 612 and 666). The
// transport must therefore send no heartbeats while IsStalled returns true. The followers then
// elect another leader.
type WatchdogLogStore struct {
	raft.LogStore
	raft.StableStore
	storage *Storage

	// checkSync returns an error if a write that reported success may not have reached the disk.
	checkSync    func() error
	checkCommand func(command []byte) error // fails if this binary cannot decode the command
	onFatalError func(error)                // terminates the process

	RaftStarted atomic.Bool // set by the caller once Raft has started

	writeStartedAt atomic.Pointer[time.Time] // the start of the current StoreLogs call, or nil
	lastErr        atomic.Pointer[error]     // the result of the last write
}

// logWriteStallTimeout is how long a write to the leader's Raft log may take. If the write takes
// longer, the leader stops sending heartbeats, so that the other nodes elect a new leader.
const logWriteStallTimeout = 3 * time.Second

// NewWatchdog wraps the Raft log of s in a WatchdogLogStore. fatal must terminate the process.
func (s *Storage) NewWatchdog(fatal func(error)) *WatchdogLogStore {
	return &WatchdogLogStore{
		LogStore: currentLog{s}, StableStore: currentLog{s}, storage: s,
		checkSync: currentLog{s}.checkSync, checkCommand: s.checkCommand, onFatalError: fatal,
	}
}

// IsStalled reports whether the current write to the Raft log has taken longer than
// logWriteStallTimeout.
func (w *WatchdogLogStore) IsStalled() bool {
	writeStart := w.writeStartedAt.Load()
	return writeStart != nil && time.Since(*writeStart) > logWriteStallTimeout
}

func (w *WatchdogLogStore) writeAndCheckSync(write func() error) error {
	err := write()
	if err == nil {
		err = w.checkSync()
	}
	w.lastErr.Store(&err)
	return err
}

// LastError returns the error of the last write, or nil if that write succeeded.
func (w *WatchdogLogStore) LastError() error {
	if err := w.lastErr.Load(); err != nil {
		return *err
	}
	return nil
}

// StoreLog implements raft.LogStore.
func (w *WatchdogLogStore) StoreLog(l *raft.Log) error {
	return w.writeAndCheckSync(func() error { return w.LogStore.StoreLog(l) })
}

// StoreLogs implements raft.LogStore. It rejects commands that this binary cannot decode. If such a
// command were stored, the node would fail to read its Raft log at the next startup.
func (w *WatchdogLogStore) StoreLogs(logs []*raft.Log) error {
	for _, l := range logs {
		if l.Type != raft.LogCommand {
			continue
		}
		if err := w.checkCommand(l.Data); err != nil {
			return fmt.Errorf("entry %d: %w", l.Index, err)
		}
	}
	now := time.Now()
	// Raft writes its log from a single goroutine, so writes never overlap and a single
	// writeStartedAt field is enough.
	w.writeStartedAt.Store(&now)
	defer w.writeStartedAt.Store(nil)
	return w.writeAndCheckSync(func() error { return w.LogStore.StoreLogs(logs) })
}

// Set implements raft.StableStore.
func (w *WatchdogLogStore) Set(key, val []byte) error {
	return w.writeAndCheckSync(func() error { return w.StableStore.Set(key, val) })
}

const termKey = "CurrentTerm" // Raft's stable store key for the current term

// SetUint64 implements raft.StableStore. If writing the Raft term fails, SetUint64 does not return.
// It reports the cause through w.onFatalError and exits the calling goroutine. Returning the error
// would make the Raft library panic without a useful message.
func (w *WatchdogLogStore) SetUint64(key []byte, val uint64) error {
	err := w.writeAndCheckSync(func() error { return w.StableStore.SetUint64(key, val) })
	if err != nil && string(key) == termKey && w.RaftStarted.Load() {
		w.onFatalError(fmt.Errorf("write raft log: %w; check the disk, then restart the node", err))
		runtime.Goexit()
	}
	return err
}
