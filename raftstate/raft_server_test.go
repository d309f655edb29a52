package raftstate

import (
	"errors"
	"syscall"
	"testing"

	"github.com/hashicorp/raft"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/peernet"
	"forebay/raftstate/storage"
)

// fullDiskStore fails with ENOSPC when Raft writes its term.
type fullDiskStore struct{ raft.StableStore }

func (s fullDiskStore) SetUint64(key []byte, val uint64) error {
	if string(key) == "CurrentTerm" {
		return syscall.ENOSPC
	}
	return s.StableStore.SetUint64(key, val)
}

// Starting on a full disk must fail. The error must not suggest corruption, or an operator might
// needlessly restore a backup.
func TestFullDiskAtStartupIsNotReportedAsCorruption(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		cfg := Config{
			NodeID: 1, Dir: newPopulatedRaftDir(t, false), Settings: settingsWithPlans("basic"),
		}.withDefaults()
		raftStorage, _, err := openStorage(&cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer raftStorage.Close()
		fatal := func(err error) { t.Error(err) }
		r := &raftServer{cfg: cfg, raftStorage: raftStorage, watchdog: raftStorage.NewWatchdog(fatal)}
		r.watchdog.StableStore = fullDiskStore{raftStorage.Log}
		p := newPeerSet(cfg, r)
		if err := p.openPeerNet(peernet.BackupInfo{}); err != nil {
			t.Fatal(err)
		}
		defer p.net.Close()
		if err := newNode(p, t.Context(), fatal).startRaft(); !errors.Is(err, syscall.ENOSPC) ||
			errors.As(err, new(*storage.CorruptError)) {
			t.Errorf("got %v, want ENOSPC and no CorruptError", err)
		}
	})
}
