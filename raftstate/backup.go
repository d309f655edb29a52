package raftstate

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"

	"forebay/raftstate/storage"
	"forebay/wal/disk"
)

// WriteBackup writes the state for a backup: with the addresses of the members, and without the secrets of
// keys.
func (n *Node) WriteBackup(w io.Writer) error {
	if !n.ready.Load() {
		return ErrNotReady
	}
	members := map[uint16]string{}
	for node, s := range n.server.servers() {
		members[node] = string(s.Address)
	}
	s, err := n.visible.Load().clone() // not g.fsm, which has hardly anything until there is a leader
	if err == nil {
		s.Members = members
		err = s.encode(w)
	}
	if err != nil {
		return fmt.Errorf("dump raft state: %w", err)
	}
	return nil
}

// backupFile has the state from a backup that an empty node brings. It counts only if no node has a
// group: see shouldBootstrap.
const backupFile = "from-backup"

// RestoreBackup has a node bring what Dump has written, from its next start on. dir must be empty or
// missing. former is the directory where the node's previous state is now; empty means there was
// none. Keys that were revoked in that state stay revoked.
func RestoreBackup(node uint16, dir, previousDir string, backup io.Reader) error {
	s, err := decodeSnapshot(backup)
	if err == nil {
		if previousDir != "" {
			if previous, _ := loadOfflineState(node, previousDir); previous != nil {
				s.Accounts.ApplyRevocationsFrom(previous.Accounts)
				s.Endpoints.ApplyChangesFrom(previous.Endpoints)
			}
		}
		s.Database.Restored = true
		err = os.MkdirAll(dir, 0o700)
	}
	if err == nil {
		err = disk.WriteChecksummedJSON(filepath.Join(dir, backupFile), s)
	}
	if err != nil {
		return fmt.Errorf("restore raft state: %w", err)
	}
	return nil
}

// openStorage opens a node's directory and returns the state that it has. That of a node which has
// never been in a group is from a backup, or empty; then cfg gets the addresses that the backup
// has.
func openStorage(cfg *Config) (*storage.Storage, *fsm, error) {
	diskState := newFSM(cfg.Fatal, newMetrics(nil))
	disk, err := storage.Open(storage.Config{Dir: cfg.Dir, Node: cfg.NodeID, CheckCommand: checkCommand, FSM: diskState})
	if err == nil && !disk.HasState {
		if err = diskState.readBackup(cfg); err != nil {
			err = errors.Join(err, disk.Close())
		}
	}
	if err != nil {
		return nil, nil, fmt.Errorf("open raft state: %w", err)
	}
	return disk, diskState, nil
}

// readBackup reads what Restore has left, if there is anything.
func (m *fsm) readBackup(cfg *Config) error {
	path := filepath.Join(cfg.Dir, backupFile)
	err := disk.ReadChecksummedJSON(path, &m.state)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil {
		err = m.reindex()
	}
	if err != nil {
		return &storage.CorruptError{Path: path, Err: err}
	}
	if !cfg.Cluster.isStandalone() {
		maps.Copy(m.Members, cfg.Cluster.Peers) // the configuration may be newer
		cfg.Cluster.Peers = m.Members
	}
	m.Members = nil
	return nil
}

// HasState reports whether dir has the whole state of a node that has been in a group.
func HasState(node uint16, dir string) bool {
	diskState, _ := loadOfflineState(node, dir)
	return diskState != nil
}

// loadOfflineState returns the state in a directory that no process has open, and what else storage.Open has
// found there. nil means that there is none, or that it is not whole.
func loadOfflineState(node uint16, dir string) (*fsm, *storage.Storage) {
	if _, err := os.Stat(filepath.Join(dir, storage.NodeFile)); err != nil {
		return nil, nil
	}
	disk, diskState, err := openStorage(&Config{NodeID: node, Dir: dir})
	if err != nil || disk.Close() != nil || !disk.HasState {
		return nil, nil
	}
	return diskState, disk
}
