// Package storage manages a node's Raft directory.
//
//	DIR/node      the node ID and the cluster's incarnation ID
//	DIR/raft.db   the Raft log, term and vote in bbolt (raft-boltdb); a commit takes two fsyncs
//	DIR/snapshot  the newest snapshot
//
// Open reads and verifies all three files. If a file is missing or corrupt, Open fails with an
// error that names the file. It never repairs anything by deleting data. A WatchdogLogStore detects
// a stalled disk.
package storage

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"
	"golang.org/x/sys/unix"

	"forebay/wal/compat"
	"forebay/wal/disk"
)

// The files in the Raft directory.
const (
	LogFile      = "raft.db"
	NodeFile     = "node" // this file is written before the first Raft log entry
	SnapshotFile = "snapshot"

	// lockTimeout is how long Open waits for the lock on raft.db. Waiting longer would not help,
	// because a process that has the lock keeps it for as long as the process runs.
	lockTimeout = time.Second
)

// CorruptError reports a file that is corrupt or missing. The file is neither repaired nor removed.
type CorruptError struct {
	Path string
	Err  error
}

func (e *CorruptError) Error() string {
	return fmt.Sprintf("%s is corrupt: %v; nothing was repaired or removed", e.Path, e.Err)
}

func (e *CorruptError) Unwrap() error { return e.Err }

// wrapReadError returns the error for a file that cannot be decoded. A version mismatch is not
// reported as a CorruptError. That error would advise the operator to replace the file, although
// the file is intact.
func wrapReadError(path string, err error) error {
	if errors.Is(err, compat.ErrIncompatible) {
		return fmt.Errorf("read %s: %w. The file is intact, and nothing was changed", path, err)
	}
	return &CorruptError{Path: path, Err: err}
}

// ErrInUse means that another process has the directory open.
var ErrInUse = errors.New("in use by another process (is Forebay already running on this data " +
	"directory?)")

// Config configures Open. All fields are required.
type Config struct {
	Dir  string
	Node uint16
	// CheckCommand returns an error if a command is corrupt or has an unsupported version. It is
	// called before a command is replayed or stored.
	CheckCommand func(command []byte) error
	// FSM is the state machine into which Open replays the snapshot and the entire Raft log.
	FSM raft.FSM
}

// Storage is an open Raft directory.
type Storage struct {
	Dir           string
	IncarnationID string // empty if the node has never been in a cluster
	Log           *raftboltdb.BoltStore
	Snapshots     *SnapshotStore

	// The next three fields describe the directory at the time of Open, and are not updated.
	LastIndex uint64        // the last index in the snapshot or the Raft log
	Members   []raft.Server // the latest Raft configuration
	HasState  bool          // the node has Raft state, because it is or was a member of a cluster

	logMu        sync.RWMutex               // guards Log and syncGuard; see RewriteLog
	syncGuard    *disk.SyncGuard            // detects lost writes to the Raft log
	checkCommand func(command []byte) error // copied from Config.CheckCommand
}

// Open opens and verifies a Raft directory, creating the directory if necessary. If a file is
// corrupt, Open returns a *CorruptError. If another process has the directory open, the error wraps
// ErrInUse.
func Open(cfg Config) (*Storage, error) {
	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, fmt.Errorf("create raft directory: %w", err)
	}

	path := filepath.Join(cfg.Dir, LogFile)
	incarnationID, err := readIncarnationID(cfg.Dir, path, cfg.Node)
	if err != nil {
		return nil, err
	}
	s := &Storage{Dir: cfg.Dir, IncarnationID: incarnationID, checkCommand: cfg.CheckCommand,
		Snapshots: &SnapshotStore{path: filepath.Join(cfg.Dir, SnapshotFile)}}

	if incarnationID != "" {
		if err := s.verifyAndReplay(cfg); err != nil {
			return nil, err
		}
	}

	if err := s.openLog(false, nil); err != nil {
		return nil, err
	}
	if s.syncGuard, err = disk.OpenSyncGuard(path); err == nil {
		if s.HasState, err = raft.HasExistingState(s.Log, s.Log, s.Snapshots); err != nil {
			err = &CorruptError{Path: path, Err: err}
		} else if s.HasState && incarnationID == "" {
			err = &CorruptError{Path: filepath.Join(s.Dir, NodeFile), Err: errors.New(
				"the file is missing")}
		}
	}
	if err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

// Replay verifies a Raft directory and replays it into cfg.FSM, with the same errors as Open. It
// writes nothing, so it also works on a full or read-only disk.
func Replay(cfg Config) error {
	_, err := replay(cfg)
	return err
}

// ReadMembers returns the sorted node IDs in a Raft directory's latest configuration, or none if the
// directory has no state. It is like Replay, but decodes neither commands nor the snapshot.
func ReadMembers(dir string, node uint16) (members []uint16, _ error) {
	s, err := replay(Config{Dir: dir, Node: node, FSM: discardingFSM{},
		CheckCommand: func([]byte) error { return nil }})
	for _, server := range s.Members {
		id, _ := strconv.ParseUint(string(server.ID), 10, 16)
		members = append(members, uint16(id))
	}
	slices.Sort(members)
	return members, err
}

type discardingFSM struct{ raft.FSM }

func (discardingFSM) Apply(*raft.Log) any                  { return nil }
func (discardingFSM) Restore(snapshot io.ReadCloser) error { return snapshot.Close() }

func replay(cfg Config) (*Storage, error) {
	snapshots := &SnapshotStore{path: filepath.Join(cfg.Dir, SnapshotFile)}
	s := &Storage{Dir: cfg.Dir, Snapshots: snapshots}
	incarnationID, err := readIncarnationID(cfg.Dir, s.LogPath(), cfg.Node)
	if err != nil || incarnationID == "" {
		return s, err
	}
	return s, s.verifyAndReplay(cfg)
}

// openLog opens the Raft log with openFile, or with os.OpenFile if openFile is nil.
func (s *Storage) openLog(readOnly bool, openFile func(string, int, os.FileMode) (*os.File, error)) error {
	err := CatchCorruptionPanic(s.LogPath(), func() (err error) {
		s.Log, err = raftboltdb.New(raftboltdb.Options{
			Path: s.LogPath(),
			BoltOptions: &bbolt.Options{
				ReadOnly: readOnly,
				OpenFile: openFile,
				Timeout:  lockTimeout,
				// Without this option, every commit writes bbolt's freelist, which can grow to
				// megabytes after a burst.
				NoFreelistSync: true,
				FreelistType:   bbolt.FreelistMapType,
			},
		})
		return err
	})
	if err != nil {
		return classifyOpenError(s.LogPath(), err)
	}
	return nil
}

// raftLogReadLock makes it possible to release the flock that bbolt takes when it opens a file
// read-only. bbolt never unlocks such a file explicitly, and only closes the file descriptor.
// Closing is not enough if a child process was forked while the file was open, because the child
// holds the lock until it calls exec. During that time, the Raft log could not be reopened for
// writing.
type raftLogReadLock struct {
	// A duplicate of bbolt's file descriptor, which shares bbolt's flock; set by openFile.
	duplicatedDescriptor *os.File
}

// openFile implements the hook bbolt.Options.OpenFile. It opens the file and saves a duplicate of
// the file descriptor in l.duplicatedDescriptor.
func (l *raftLogReadLock) openFile(name string, flag int, mode os.FileMode) (*os.File, error) {
	f, err := os.OpenFile(name, flag, mode)
	if err != nil {
		return nil, err
	}
	fd, err := unix.FcntlInt(f.Fd(), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		_ = f.Close()
		return nil, &fs.PathError{Op: "dup", Path: name, Err: err}
	}
	l.duplicatedDescriptor = os.NewFile(uintptr(fd), name)
	return f, nil
}

func (l *raftLogReadLock) release() {
	if l.duplicatedDescriptor != nil {
		_ = unix.Flock(int(l.duplicatedDescriptor.Fd()), unix.LOCK_UN)
		_ = l.duplicatedDescriptor.Close()
	}
}

// LogPath returns the path of the Raft log file.
func (s *Storage) LogPath() string { return filepath.Join(s.Dir, LogFile) }

// classifyOpenError wraps an error from opening the Raft log. It does not report a failed write or
// sync as corruption, because such a failure loses no data: the Raft log can be opened once the
// disk works again.
func classifyOpenError(path string, err error) error {
	switch {
	case errors.Is(err, bolterrors.ErrTimeout):
		return fmt.Errorf("open %s: %w", path, ErrInUse)
	case errors.As(err, new(*fs.PathError)):
		return fmt.Errorf("open raft log: %w", err) // for example, permission denied or disk full
	case errors.As(err, new(*CorruptError)):
		return err
	case errors.As(err, new(syscall.Errno)):
		return fmt.Errorf("open %s: %w; check the disk, then restart the node", path, err)
	}
	return &CorruptError{Path: path, Err: err}
}

// nodeIdentity is the content of NodeFile.
type nodeIdentity struct {
	Node          uint16 `json:"node"`
	IncarnationID string `json:"raft_cluster_id"`
}

// readIncarnationID returns the cluster's incarnation ID from NodeFile, or "" if that file does not
// exist yet. It returns an error if the directory belongs to another node. It also returns an error
// if NodeFile exists but the Raft log is missing, because Raft would then treat the node as new and
// start without any accounts.
func readIncarnationID(dir, logPath string, node uint16) (string, error) {
	var id nodeIdentity
	err := disk.ReadChecksummedJSON(filepath.Join(dir, NodeFile), &id)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return "", nil
	case errors.Is(err, disk.ErrCorrupt):
		return "", &CorruptError{Path: filepath.Join(dir, NodeFile), Err: err}
	case err != nil:
		return "", fmt.Errorf("read node identity: %w", err)
	case id.Node != node:
		return "", fmt.Errorf("%s belongs to node %d, but this is node %d: restore the previous "+
			"value of node in the configuration, or replace the state with `forebay restore FILE "+
			"--component raft`", dir, id.Node, node)
	}
	if info, err := os.Stat(logPath); err != nil || info.Size() == 0 {
		return "", &CorruptError{Path: logPath, Err: errors.Join(err, errors.New(
			"the file is missing or empty"))}
	}
	return id.IncarnationID, nil
}

// WriteIdentity durably records the node ID and the cluster's incarnation ID in the node file.
func (s *Storage) WriteIdentity(node uint16, incarnationID string) error {
	if err := disk.WriteChecksummedJSON(filepath.Join(s.Dir, NodeFile), nodeIdentity{node, incarnationID}); err != nil {
		return fmt.Errorf("write node identity: %w", err)
	}
	s.IncarnationID = incarnationID
	return nil
}

// verifyAndReplay opens the snapshot and the Raft log read-only, verifies them, and replays them
// into cfg.FSM. Every Raft log entry after the snapshot must be present and intact. Entries that
// the snapshot covers may be missing, because a new cluster starts from a snapshot and an empty
// Raft log.
//
// In the Raft log's bbolt file, verifyAndReplay checks only the log entries. bbolt detects
// corruption in other parts of that file later, when it opens the file for writing.
func (s *Storage) verifyAndReplay(cfg Config) error {
	snapshotIndex, err := s.restoreSnapshot(cfg)
	if err != nil {
		return wrapReadError(s.Snapshots.path, err)
	}

	var lock raftLogReadLock
	defer lock.release()
	if err := s.openLog(true, lock.openFile); err != nil {
		return err
	}

	var firstIndex, lastIndex uint64
	err = CatchCorruptionPanic(s.LogPath(), func() (err error) {
		if firstIndex, err = s.Log.FirstIndex(); err == nil {
			lastIndex, err = s.Log.LastIndex()
		}
		if err == nil && firstIndex > snapshotIndex+1 {
			return fmt.Errorf("raft log starts at entry %d, but the newest snapshot ends at "+
				"entry %d", firstIndex, snapshotIndex)
		}

		for i := max(firstIndex, 1); i <= lastIndex && err == nil; i++ {
			var entry raft.Log
			err = s.readEntry(i, &entry, cfg.CheckCommand)
			if i > snapshotIndex && err == nil {
				cfg.FSM.Apply(&entry)
				if entry.Type == raft.LogConfiguration {
					s.Members = raft.DecodeConfiguration(entry.Data).Servers
				}
			} else if i <= snapshotIndex && errors.Is(err, raft.ErrLogNotFound) {
				err = nil
			}
		}
		return err
	})

	s.LastIndex = max(lastIndex, snapshotIndex)
	if err = errors.Join(err, s.Log.Close()); err != nil && !errors.As(err, new(*CorruptError)) {
		return wrapReadError(s.LogPath(), err)
	}
	return err
}

// restoreSnapshot restores the stored Raft snapshot into cfg.FSM. It returns the index of the last
// Raft log entry that the snapshot covers, or 0 if there is no snapshot. The snapshot must list
// this node as a cluster member.
func (s *Storage) restoreSnapshot(cfg Config) (snapshotIndex uint64, err error) {
	meta, content, err := s.Snapshots.Open("")
	if errors.Is(err, fs.ErrNotExist) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	s.Members = meta.Configuration.Servers
	localID := raft.ServerID(strconv.Itoa(int(cfg.Node)))
	if !slices.ContainsFunc(s.Members, func(server raft.Server) bool { return server.ID == localID }) {
		return 0, errors.Join(errors.New("the snapshot belongs to another node"), content.Close())
	}
	return meta.Index, cfg.FSM.Restore(content) // Restore closes content
}

func (s *Storage) readEntry(index uint64, entry *raft.Log, checkCommand func(command []byte) error) error {
	err := s.Log.GetLog(index, entry)
	switch {
	case err != nil:
	case entry.Index != index:
		err = fmt.Errorf("stored index is %d", entry.Index)
	case entry.Type > raft.LogConfiguration:
		err = fmt.Errorf("unknown entry type %d", entry.Type)
	case entry.Type == raft.LogCommand:
		err = checkCommand(entry.Data)
	}
	if err != nil {
		return fmt.Errorf("entry %d: %w", index, err)
	}
	return nil
}

// Close closes the Raft log and releases its file lock, so that other processes can open the Raft
// log.
func (s *Storage) Close() error {
	s.logMu.Lock()
	defer s.logMu.Unlock()
	if s.syncGuard != nil {
		// The error is ignored: nothing is written through syncGuard, so closing it cannot lose
		// data.
		_ = s.syncGuard.Close()
	}
	if err := s.Log.Close(); err != nil {
		return fmt.Errorf("close raft log: %w", err)
	}
	return nil
}

// CatchCorruptionPanic calls f and converts a panic into a *CorruptError for path. It also catches
// the memory fault from reading past the end of a memory-mapped file. In bbolt, a corrupt file can
// cause both panics and memory faults.
func CatchCorruptionPanic(path string, f func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if v := recover(); v != nil {
			err = &CorruptError{Path: path, Err: fmt.Errorf("%v", v)}
		}
	}()
	return f()
}
