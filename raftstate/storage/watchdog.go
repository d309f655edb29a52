package storage

import (
	"fmt"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// Watchdog watches raft's writes to the log. If a leader's disk hangs, raft goes on sending
// heartbeats, as another goroutine does that. The node would keep the leadership for ever and
// answer nothing (hashicorp/raft issues 503, 612, 666). So whoever sends heartbeats must ask
// Stalled first.
type Watchdog struct {
	raft.LogStore
	raft.StableStore

	checkSync    func() error               // returns an error if a write that has succeeded may be lost all the same
	checkCommand func(command []byte) error // returns an error if this program cannot read a command
	fatal        func(error)                // ends the process

	Running atomic.Bool // raft has started

	writingSince atomic.Pointer[time.Time] // when raft began to write entries; nil while it does not
	lastErr      atomic.Pointer[error]     // that of the last write that has failed
}

const stallTimeout = 3 * time.Second // how long raft may write entries before the others are to elect another leader

// NewWatchdog returns the log of d with a watchdog. fatal must end the process.
func (s *Storage) NewWatchdog(fatal func(error)) *Watchdog {
	return &Watchdog{LogStore: s.Log, StableStore: s.Log, checkSync: s.syncChecker.Check, checkCommand: s.checkCommand, fatal: fatal}
}

// IsStalled reports whether the disk keeps raft waiting for longer than stallTimeout.
func (w *Watchdog) IsStalled() bool {
	writeStart := w.writingSince.Load()
	return writeStart != nil && time.Since(*writeStart) > stallTimeout
}

func (w *Watchdog) checkedWrite(write func() error) error {
	err := write()
	if err == nil {
		err = w.checkSync()
	}
	if err != nil {
		w.lastErr.Store(&err)
	}
	return err
}

// LastError returns the error of the last write that has failed, if there was one.
func (w *Watchdog) LastError() error {
	if err := w.lastErr.Load(); err != nil {
		return *err
	}
	return nil
}

func (w *Watchdog) StoreLog(l *raft.Log) error {
	return w.checkedWrite(func() error { return w.LogStore.StoreLog(l) })
}

// StoreLogs refuses entries that this program cannot read, as the next start has to read them.
func (w *Watchdog) StoreLogs(logs []*raft.Log) error {
	for _, l := range logs {
		if err := w.checkCommand(l.Data); err != nil && l.Type == raft.LogCommand {
			return fmt.Errorf("entry %d: %w", l.Index, err)
		}
	}
	now := time.Now()
	w.writingSince.Store(&now) // raft writes from a single goroutine
	defer w.writingSince.Store(nil)
	return w.checkedWrite(func() error { return w.LogStore.StoreLogs(logs) })
}

func (w *Watchdog) Set(key, val []byte) error {
	return w.checkedWrite(func() error { return w.StableStore.Set(key, val) })
}

const termKey = "CurrentTerm" // under which raft stores its term

// SetUint64 implements raft.StableStore. If raft cannot write its term, it panics and does not say
// why. So fatal says it, and the goroutine ends here.
func (w *Watchdog) SetUint64(key []byte, val uint64) error {
	err := w.checkedWrite(func() error { return w.StableStore.SetUint64(key, val) })
	if err != nil && string(key) == termKey && w.Running.Load() {
		w.fatal(fmt.Errorf("write to the raft log: %w; see to its disk, then start again", err))
		runtime.Goexit()
	}
	return err
}
