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

// Dump writes the state for a backup: with the addresses of the members, and without the secrets of
// keys.
func (g *Group) Dump(w io.Writer) error {
	if !g.ready.Load() {
		return ErrNotReady
	}
	members := map[uint16]string{}
	for node, s := range g.replica.servers() {
		members[node] = string(s.Address)
	}
	s, err := g.seen.Load().clone() // not g.fsm, which has hardly anything until there is a leader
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
// group: see mayFound.
const backupFile = "from-backup"

// Restore has a node bring what Dump has written, from its next start on. dir must be empty or
// missing. former is the directory where the node's previous state is now; empty means there was
// none. Keys that were revoked in that state stay revoked.
func Restore(node uint16, dir, former string, dump io.Reader) error {
	s, err := decodeSnapshot(dump)
	if err == nil {
		if former != "" {
			if past, _ := stateIn(node, former); past != nil {
				s.Accounts.ApplyRevocationsFrom(past.Accounts)
				s.Endpoints.ApplyChangesFrom(past.Endpoints)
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

// openDisk opens a node's directory and returns the state that it has. That of a node which has
// never been in a group is from a backup, or empty; then cfg gets the addresses that the backup
// has.
func openDisk(cfg *Config) (*storage.Storage, *fsm, error) {
	past := newFSM(cfg.Fatal, newMetrics(nil))
	disk, err := storage.Open(storage.Config{Dir: cfg.Dir, Node: cfg.NodeID, CheckCommand: checkCommand, FSM: past})
	if err == nil && !disk.HasState {
		if err = past.readBackup(cfg); err != nil {
			err = errors.Join(err, disk.Close())
		}
	}
	if err != nil {
		return nil, nil, fmt.Errorf("open raft state: %w", err)
	}
	return disk, past, nil
}

// readBackup reads what Restore has left, if there is anything.
func (m *fsm) readBackup(cfg *Config) error {
	path := filepath.Join(cfg.Dir, backupFile)
	err := disk.ReadChecksummedJSON(path, &m.state)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil {
		err = m.complete()
	}
	if err != nil {
		return &storage.CorruptError{Path: path, Err: err}
	}
	if !cfg.Cluster.alone() {
		maps.Copy(m.Members, cfg.Cluster.Peers) // the configuration may be newer
		cfg.Cluster.Peers = m.Members
	}
	m.Members = nil
	return nil
}

// Holds reports whether dir has the whole state of a node that has been in a group.
func Holds(node uint16, dir string) bool { past, _ := stateIn(node, dir); return past != nil }

// stateIn returns the state in a directory that no process has open, and what else storage.Open has
// found there. nil means that there is none, or that it is not whole.
func stateIn(node uint16, dir string) (*fsm, *storage.Storage) {
	if _, err := os.Stat(filepath.Join(dir, storage.NodeFile)); err != nil {
		return nil, nil
	}
	disk, past, err := openDisk(&Config{NodeID: node, Dir: dir})
	if err != nil || disk.Close() != nil || !disk.HasState {
		return nil, nil
	}
	return past, disk
}
