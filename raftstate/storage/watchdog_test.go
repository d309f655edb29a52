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

// slowLog takes its time for each write.
type slowLog struct {
	*raft.InmemStore
	takes time.Duration
}

func (l *slowLog) StoreLogs(logs []*raft.Log) error {
	time.Sleep(l.takes)
	return l.InmemStore.StoreLogs(logs)
}

// TestStalled: a write within the limit is nobody's business. One beyond it is seen while it hangs,
// and forgotten when it is over.
func TestStalled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := watchdog(&slowLog{raft.NewInmemStore(), time.Minute}, nil, func(err error) { t.Error(err) })
		written := make(chan error)
		go func() { written <- w.StoreLogs([]*raft.Log{{Index: 1, Term: 1}}) }()
		time.Sleep(stallTimeout)
		if w.IsStalled() {
			t.Error("stalled at the limit")
		}
		time.Sleep(time.Nanosecond)
		if !w.IsStalled() {
			t.Error("not stalled after the limit")
		}
		if err := <-written; err != nil || w.IsStalled() {
			t.Errorf("after it was written: stalled %v, %v", w.IsStalled(), err)
		}
	})
}

func watchdog(log interface {
	raft.LogStore
	raft.StableStore
}, dead func() error, fatal func(error)) *Watchdog {
	if dead == nil {
		dead = func() error { return nil }
	}
	return &Watchdog{LogStore: log, StableStore: log, checkSync: dead, checkCommand: func([]byte) error { return nil }, fatal: fatal}
}

// TestNoWriteIsBelievedThatIsNotConfirmed: what the store calls done counts only if
// the file system still lives.
func TestNoWriteIsBelievedThatIsNotConfirmed(t *testing.T) {
	var dead error
	log := raft.NewInmemStore()
	w := watchdog(log, func() error { return dead }, func(err error) { t.Error(err) })
	writes := map[string]func() error{
		"one entry": func() error { return w.StoreLog(&raft.Log{Index: 1, Term: 1}) },
		"entries":   func() error { return w.StoreLogs([]*raft.Log{{Index: 2, Term: 1}}) },
		"a vote":    func() error { return w.Set([]byte("LastVoteCand"), []byte("2")) },
		"a term":    func() error { return w.SetUint64([]byte("CurrentTerm"), 7) },
	}
	for _, dead = range []error{nil, errors.New("the file system has failed")} {
		for name, write := range writes {
			if err := write(); !errors.Is(err, dead) {
				t.Errorf("%s: got %v, want %v", name, err, dead)
			}
		}
	}
}

// fullStore writes no term from that one on.
type fullStore struct {
	raft.StableStore
	from uint64
}

func (s fullStore) SetUint64(key []byte, val uint64) error {
	if string(key) == termKey && val >= s.from {
		return syscall.ENOSPC
	}
	return s.StableStore.SetUint64(key, val)
}

// TestATermThatIsNotWritten: the process ends by Fatal, which says why, and not by raft's
// panic.
func TestATermThatIsNotWritten(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store, fatal := raft.NewInmemStore(), make(chan error, 1)
		w := watchdog(store, nil, func(err error) { fatal <- err })
		conf := raft.DefaultConfig()
		conf.LocalID, conf.Logger = "1", hclog.NewNullLogger()
		address, transport := raft.NewInmemTransport("")
		servers := raft.Configuration{Servers: []raft.Server{{ID: "1", Address: address}}}
		if err := raft.BootstrapCluster(conf, store, store, raft.NewDiscardSnapshotStore(), transport, servers); err != nil {
			t.Fatal(err)
		}
		w.StableStore = fullStore{store, 2} // the first election's
		w.Running.Store(true)
		r, err := raft.NewRaft(conf, &raft.MockFSM{}, store, w, raft.NewDiscardSnapshotStore(), transport)
		if err != nil {
			t.Fatal(err)
		}
		if err := <-fatal; !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("got %v, want ENOSPC", err)
		}
		if err := r.Shutdown().Error(); err != nil {
			t.Error(err)
		}
	})
}
