package raftstate

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/raftstate/account"
	"forebay/raftstate/storage"
	"forebay/wal/compat"
	"forebay/wal/disk"
)

// WriteBackup writes the replicated state and the members' addresses to w. The backup contains only
// hashes of API keys, never their plaintext. WriteBackup returns ErrStateNotReady if this node is
// not ready.
func (n *Node) WriteBackup(w io.Writer) error {
	if !n.ready.Load() {
		return ErrStateNotReady
	}
	members := map[uint16]string{}
	for node, s := range n.server.servers() {
		members[node] = string(s.Address)
	}
	// Back up n.fsmForReads rather than n.fsm. After a restart, n.fsm is nearly empty until the
	// cluster has a leader.
	s, err := n.fsmForReads.Load().clone()
	if err == nil {
		s.MemberAddresses = members
		err = s.encode(w)
	}
	if err != nil {
		return fmt.Errorf("back up raft state: %w", err)
	}
	return nil
}

// stagedBackupFile is the file in the Raft directory where RestoreBackup leaves a backup for the
// node's next start. The backup is used only if no node has Raft state; see shouldBootstrap.
const stagedBackupFile = "from-backup"

// RestoreBackup installs a backup in dir, which must be empty or missing. The backup must come from
// Node.WriteBackup. The node loads the backup at its next start. The state may be older than the
// backup's format version, which the caller checks and records.
//
// previousDir is the directory to which the node's previous Raft state was moved, or "" if the node
// had no Raft state. API keys that were revoked in the previous state stay revoked.
//
// The backup's permissions are replaced with those in journaled, which have changed since the
// backup, and then with those of the previous state.
func RestoreBackup(
	node uint16, dir, previousDir string, backup io.Reader,
	journaled map[account.Subject]account.Permissions,
) error {
	s, err := decodeSnapshot(backup, compat.Supported())
	if err == nil {
		s.Accounts.ApplyPermissions(journaled)
		for subject, p := range journaled {
			if provider, ok := subject.Provider(); ok {
				s.repeatRevocation(provider, p.ReplyURLRevision)
			}
		}

		if previousDir != "" {
			if previous, _ := loadOfflineState(node, previousDir); previous != nil {
				s.Accounts.ApplyRevocationsFrom(previous.Accounts)
				if previous.ClusterID == s.ClusterID && previous.AppliedIndex > s.AppliedIndex {
					// Steps that the previous state has taken must not be repeated on its plans.
					s.upgradeTo(min(previous.Version, compat.Supported().Oldest))
					s.Accounts.ApplyPermissionsFrom(previous.Accounts)
					for provider, url := range previous.ReplyURLs {
						s.repeatRevocation(provider, url.Revision)
					}
				}
				s.Endpoints.ApplyChangesFrom(previous.Endpoints)
			}
		}
		s.DatabaseFencing.RestoredFromBackup = true
		err = os.MkdirAll(dir, 0o700)
	}
	if err == nil {
		err = disk.WriteChecksummedJSON(filepath.Join(dir, stagedBackupFile), s)
	}
	if err != nil {
		return fmt.Errorf("restore raft state: %w", err)
	}
	return nil
}

// openStorage opens a node's Raft directory and returns the state on disk. If the node has never
// been in a cluster, there are two cases:
//
//   - If RestoreBackup has staged a backup in the directory, the state comes from that backup. The
//     backup's member addresses are merged into cfg.Cluster.Peers.
//   - Otherwise the state is empty.
func openStorage(cfg *Config) (*storage.Storage, *fsm, error) {
	diskFSM := newFSM(cfg.OnFatal, newMetrics(nil))
	nodeFormat := cmp.Or(cfg.Format, diskFSM.format)
	// Replay the state with a tracker that stores nothing. The version is known only after the last
	// entry, and the storage would report a failure to write the version as corruption.
	format := compat.NewTracker(nodeFormat.Supported())
	diskFSM.format = format
	disk, err := storage.Open(storage.Config{Dir: cfg.Dir, Node: cfg.NodeID, FSM: diskFSM,
		CheckCommand: func(b []byte) error { _, err := acceptCommand(b, format); return err }})
	if err == nil && !disk.HasState {
		if err = diskFSM.loadStagedBackup(cfg); err != nil {
			err = errors.Join(err, disk.Close())
		}
	}
	if err != nil {
		return nil, nil, fmt.Errorf("open raft state: %w", err)
	}
	if err := nodeFormat.Raise("the Raft state", format.Recorded()); err != nil {
		err = fmt.Errorf("%w; check the disk, then restart the node", err)
		return nil, nil, errors.Join(err, disk.Close())
	}
	format, diskFSM.format = nodeFormat, nodeFormat // CheckCommand now raises the node's version
	return disk, diskFSM, nil
}

// loadStagedBackup loads the backup that RestoreBackup staged, if there is one.
func (m *fsm) loadStagedBackup(cfg *Config) error {
	path := filepath.Join(cfg.Dir, stagedBackupFile)
	var snapshot jsontext.Value
	err := disk.ReadChecksummedJSON(path, &snapshot)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return &storage.CorruptError{Path: path, Err: err}
	}
	if err := m.Restore(io.NopCloser(bytes.NewReader(snapshot))); err != nil {
		return fmt.Errorf("read %s: %w", path, err)
	}
	if !cfg.Cluster.isStandalone() {
		// Member addresses from the configuration override those in the backup, because the
		// configuration may be newer.
		maps.Copy(m.MemberAddresses, cfg.Cluster.Peers)
		cfg.Cluster.Peers = m.MemberAddresses
	}
	m.MemberAddresses = nil
	return nil
}

// HasState reports whether dir holds the intact Raft state of a node that has been in a cluster.
func HasState(node uint16, dir string) bool {
	diskState, _ := loadOfflineState(node, dir)
	return diskState != nil
}

// loadOfflineState reads the replicated state from a Raft directory that no process has open. It
// also returns the directory's Storage, which is already closed, but whose descriptive fields, such
// as LastIndex, remain valid. Both results are nil if the state is missing or corrupt.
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
