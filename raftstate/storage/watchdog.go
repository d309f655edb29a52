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

	check func() error               // returns an error if a write that has succeeded may be lost all the same
	reads func(command []byte) error // returns an error if this program cannot read a command
	fatal func(error)                // ends the process

	Running atomic.Bool // raft has started

	writing atomic.Pointer[time.Time] // when raft began to write entries; nil while it does not
	failed  atomic.Pointer[error]     // that of the last write that has failed
}

const stallLimit = 3 * time.Second // how long raft may write entries before the others are to elect another leader

// Watch returns the log of d with a watchdog. fatal must end the process.
func (d *Storage) Watch(fatal func(error)) *Watchdog {
	return &Watchdog{LogStore: d.Log, StableStore: d.Log, check: d.guard.Check, reads: d.reads, fatal: fatal}
}

// Stalled reports whether the disk keeps raft waiting for longer than stallLimit.
func (w *Watchdog) Stalled() bool {
	since := w.writing.Load()
	return since != nil && time.Since(*since) > stallLimit
}

func (w *Watchdog) watch(write func() error) error {
	err := write()
	if err == nil {
		err = w.check()
	}
	if err != nil {
		w.failed.Store(&err)
	}
	return err
}

// Failure returns the error of the last write that has failed, if there was one.
func (w *Watchdog) Failure() error {
	if err := w.failed.Load(); err != nil {
		return *err
	}
	return nil
}

func (w *Watchdog) StoreLog(l *raft.Log) error {
	return w.watch(func() error { return w.LogStore.StoreLog(l) })
}

// StoreLogs refuses entries that this program cannot read, as the next start has to read them.
func (w *Watchdog) StoreLogs(logs []*raft.Log) error {
	for _, l := range logs {
		if err := w.reads(l.Data); err != nil && l.Type == raft.LogCommand {
			return fmt.Errorf("entry %d: %w", l.Index, err)
		}
	}
	now := time.Now()
	w.writing.Store(&now) // raft writes from a single goroutine
	defer w.writing.Store(nil)
	return w.watch(func() error { return w.LogStore.StoreLogs(logs) })
}

func (w *Watchdog) Set(key, val []byte) error {
	return w.watch(func() error { return w.StableStore.Set(key, val) })
}

const termKey = "CurrentTerm" // under which raft stores its term

// SetUint64 implements raft.StableStore. If raft cannot write its term, it panics and does not say
// why. So fatal says it, and the goroutine ends here.
func (w *Watchdog) SetUint64(key []byte, val uint64) error {
	err := w.watch(func() error { return w.StableStore.SetUint64(key, val) })
	if err != nil && string(key) == termKey && w.Running.Load() {
		w.fatal(fmt.Errorf("write to the raft log: %w; see to its disk, then start again", err))
		runtime.Goexit()
	}
	return err
}
