package storage

import (
	"errors"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// slowRaftLogStore is a Raft log store that delays every write.
type slowRaftLogStore struct {
	*raft.InmemStore
	delay time.Duration
}

func (l *slowRaftLogStore) StoreLogs(logs []*raft.Log) error {
	time.Sleep(l.delay)
	return l.InmemStore.StoreLogs(logs)
}

// A write counts as stalled once it has taken longer than logWriteStallTimeout. The stall ends when
// the write completes.
func TestWatchdogReportsStallAfterTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestWatchdog(&slowRaftLogStore{raft.NewInmemStore(), time.Minute}, nil, func(err error) {
			t.Error(err)
		})
		writeErr := make(chan error)
		go func() { writeErr <- w.StoreLogs([]*raft.Log{{Index: 1, Term: 1}}) }()
		time.Sleep(logWriteStallTimeout)
		if w.IsStalled() {
			t.Error("stalled at exactly stallTimeout, want not stalled")
		}
		time.Sleep(time.Nanosecond)
		if !w.IsStalled() {
			t.Error("not stalled after stallTimeout, want stalled")
		}
		if err := <-writeErr; err != nil || w.IsStalled() {
			t.Errorf("after the write completed: got stalled %v, %v, want not stalled", w.IsStalled(), err)
		}
	})
}

func newTestWatchdog(log interface {
	raft.LogStore
	raft.StableStore
}, checkSync func() error, onFatalError func(error)) *WatchdogLogStore {
	if checkSync == nil {
		checkSync = func() error { return nil }
	}
	return &WatchdogLogStore{LogStore: log, StableStore: log, checkSync: checkSync, checkCommand: func([]byte) error {
		return nil
	}, onFatalError: onFatalError}
}

// If the WatchdogLogStore's sync check finds that the file system has failed, the write must fail.
// This applies even if the underlying Raft log store reported success.
func TestWriteFailsIfSyncCheckFails(t *testing.T) {
	var syncErr error
	log := raft.NewInmemStore()
	w := newTestWatchdog(log, func() error { return syncErr }, func(err error) { t.Error(err) })
	writes := map[string]func() error{
		"one entry": func() error { return w.StoreLog(&raft.Log{Index: 1, Term: 1}) },
		"entries":   func() error { return w.StoreLogs([]*raft.Log{{Index: 2, Term: 1}}) },
		"a vote":    func() error { return w.Set([]byte("LastVoteCand"), []byte("2")) },
		"a term":    func() error { return w.SetUint64([]byte("CurrentTerm"), 7) },
	}
	for _, syncErr = range []error{nil, errors.New("the file system has failed")} {
		for name, write := range writes {
			if err := write(); !errors.Is(err, syncErr) {
				t.Errorf("%s: got %v, want %v", name, err, syncErr)
			}
		}
	}
}

// fullDiskStore fails with ENOSPC when Raft writes a term of firstFailingTerm or higher.
type fullDiskStore struct {
	raft.StableStore
	firstFailingTerm uint64
}

func (s fullDiskStore) SetUint64(key []byte, val uint64) error {
	if string(key) == termKey && val >= s.firstFailingTerm {
		return syscall.ENOSPC
	}
	return s.StableStore.SetUint64(key, val)
}

// If the Raft term cannot be written, the process must exit through the fatal callback, which
// reports the cause. It must not exit through a panic in the Raft library.
func TestFailedTermWriteIsFatal(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store, fatalErrs := raft.NewInmemStore(), make(chan error, 1)
		w := newTestWatchdog(store, nil, func(err error) { fatalErrs <- err })
		conf := raft.DefaultConfig()
		conf.LocalID, conf.Logger = "1", hclog.NewNullLogger()
		address, transport := raft.NewInmemTransport("")
		servers := raft.Configuration{Servers: []raft.Server{{ID: "1", Address: address}}}
		if err := raft.BootstrapCluster(conf, store, store, raft.NewDiscardSnapshotStore(), transport,
			servers); err != nil {
			t.Fatal(err)
		}
		w.StableStore = fullDiskStore{store, 2} // Fail the write of term 2, which is the term of the first election.
		w.RaftStarted.Store(true)
		r, err := raft.NewRaft(conf, &raft.MockFSM{}, store, w, raft.NewDiscardSnapshotStore(), transport)
		if err != nil {
			t.Fatal(err)
		}
		if err := <-fatalErrs; !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("got %v, want ENOSPC", err)
		}
		if err := r.Shutdown().Error(); err != nil {
			t.Error(err)
		}
	})
}
