// Package storage is a node's directory of the replicated state.
//
//	DIR/node      the number of the node, and the id of its group
//	DIR/raft.db   the log and the vote, in bbolt (raft-boltdb); a commit takes two fsyncs
//	DIR/snapshot  the newest snapshot
//
// Open reads all of it. If something is missing or damaged, it says what and does not start without
// it. Nothing is ever repaired by deleting it. A Watchdog notices a disk that hangs.
package storage

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strconv"
	"syscall"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"
	"golang.org/x/sys/unix"

	"forebay/wal/disk"
)

const (
	LogFile      = "raft.db"
	NodeFile     = "node" // says which node's directory it is; written before raft's first entry
	SnapshotFile = "snapshot"

	lockTimeout = time.Second // how long to wait for the lock of raft.db, which another process holds for as long as it runs
)

// CorruptError names a file that cannot be read. Nothing of it is repaired or removed.
type CorruptError struct {
	Path string
	Err  error
}

func (e *CorruptError) Error() string {
	return fmt.Sprintf("%s is damaged: %v; nothing was repaired or removed", e.Path, e.Err)
}

func (e *CorruptError) Unwrap() error { return e.Err }

// ErrVersion means that a file is whole, and that another version of the program wrote it.
var ErrVersion = errors.New("another version of forebay wrote it: install that again")

// wrapReadError is the error for a file that cannot be read. Nobody must replace one that is whole.
func wrapReadError(path string, err error) error {
	if errors.Is(err, ErrVersion) {
		return fmt.Errorf("%s is not for this version of forebay: %w. The file is whole, and nothing was changed", path, err)
	}
	return &CorruptError{Path: path, Err: err}
}

// ErrInUse means that another process has the directory open.
var ErrInUse = errors.New("in use by another process (is an appliance running on this data directory?)")

// Config says how to open a directory. All fields must be set.
type Config struct {
	Dir          string
	Node         uint16
	CheckCommand func(command []byte) error // returns an error if a command is damaged or of another version
	FSM          raft.FSM                   // Open applies the newest snapshot and the whole log to it
}

type Storage struct {
	Dir           string
	IncarnationID string // the id of the node's group; empty if it has never been in one
	Log           *raftboltdb.BoltStore
	Snapshots     *SnapshotStore

	// As of Open:
	LastIndex uint64        // index of the last entry
	Members   []raft.Server // those of the group
	HasState  bool          // the node has been in a group

	syncChecker  *disk.SyncGuard            // watches the syncs of the log
	checkCommand func(command []byte) error // Config.Check
}

// Open opens a directory, and makes it if it is missing. The error is a *CorruptError if a file
// cannot be read, and wraps ErrInUse while another process has the directory.
func Open(cfg Config) (*Storage, error) {
	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, fmt.Errorf("make directory: %w", err)
	}
	path := filepath.Join(cfg.Dir, LogFile)
	incarnationID, err := readIncarnationID(cfg.Dir, path, cfg.Node)
	if err != nil {
		return nil, err
	}
	s := &Storage{Dir: cfg.Dir, IncarnationID: incarnationID, checkCommand: cfg.CheckCommand, Snapshots: &SnapshotStore{path: filepath.Join(cfg.Dir, SnapshotFile)}}
	if incarnationID != "" {
		if err := s.verifyAndReplay(cfg); err != nil {
			return nil, err
		}
	}
	if err := s.openLog(false, nil); err != nil {
		return nil, err
	}
	if s.syncChecker, err = disk.OpenSyncGuard(path); err == nil {
		if s.HasState, err = raft.HasExistingState(s.Log, s.Log, s.Snapshots); err != nil {
			err = &CorruptError{Path: path, Err: err}
		} else if s.HasState && incarnationID == "" {
			err = &CorruptError{Path: filepath.Join(s.Dir, NodeFile), Err: errors.New("it was there and is missing now")}
		}
	}
	if err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

// openLog opens the log with openFile, or with os.OpenFile if that is nil.
func (s *Storage) openLog(readOnly bool, openFile func(string, int, os.FileMode) (*os.File, error)) error {
	err := RecoverCorruption(s.LogPath(), func() (err error) {
		s.Log, err = raftboltdb.New(raftboltdb.Options{
			Path: s.LogPath(),
			BoltOptions: &bbolt.Options{
				ReadOnly: readOnly,
				OpenFile: openFile,
				Timeout:  lockTimeout,
				// Without this, each commit writes the list of free pages, which takes megabytes
				// after a burst.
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

// readLock releases the flock that bbolt takes on a file that it opens read-only. bbolt itself only
// closes such a file. A child process that was forked meanwhile would then keep the lock until its
// exec, and the log could not be opened for writing.
type readLock struct {
	dup *os.File // of bbolt's descriptor, so it shares the lock; nil until openFile succeeds
}

// openFile is for bbolt.Options.OpenFile.
func (l *readLock) openFile(name string, flag int, mode os.FileMode) (*os.File, error) {
	f, err := os.OpenFile(name, flag, mode)
	if err != nil {
		return nil, err
	}
	fd, err := unix.FcntlInt(f.Fd(), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		_ = f.Close()
		return nil, &fs.PathError{Op: "dup", Path: name, Err: err}
	}
	l.dup = os.NewFile(uintptr(fd), name)
	return f, nil
}

func (l *readLock) release() {
	if l.dup != nil {
		_ = unix.Flock(int(l.dup.Fd()), unix.LOCK_UN)
		_ = l.dup.Close()
	}
}

func (s *Storage) LogPath() string { return filepath.Join(s.Dir, LogFile) }

// classifyOpenError says what an error means with which the log was opened. If the disk refuses a write or
// a sync, the log is not damaged: nothing is missing after the next start that works.
func classifyOpenError(path string, err error) error {
	switch {
	case errors.Is(err, bolterrors.ErrTimeout):
		return fmt.Errorf("open %s: %w", path, ErrInUse)
	case errors.As(err, new(*fs.PathError)):
		return fmt.Errorf("open raft log: %w", err) // permission, no space, no such disk
	case errors.As(err, new(*CorruptError)):
		return err
	case errors.As(err, new(syscall.Errno)):
		return fmt.Errorf("open %s: %w; see to its disk, then start again", path, err)
	}
	return &CorruptError{Path: path, Err: err}
}

type identity struct {
	Node          uint16 `json:"node"`
	IncarnationID string `json:"raft_cluster_id"`
}

// readIncarnationID returns the id of the directory's group, which is empty if it has none yet. It refuses
// the directory of another node, and one without a log: raft would take that for a new one, without
// any accounts.
func readIncarnationID(dir, logPath string, node uint16) (string, error) {
	var id identity
	err := disk.ReadChecksummedJSON(filepath.Join(dir, NodeFile), &id)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return "", nil
	case errors.Is(err, disk.ErrCorrupt):
		return "", &CorruptError{Path: filepath.Join(dir, NodeFile), Err: err}
	case err != nil:
		return "", fmt.Errorf("read owner of raft state: %w", err)
	case id.Node != node:
		return "", fmt.Errorf("%s belongs to node %d, and this is node %d: set node in the configuration back, "+
			"or replace the state with `forebay restore FILE --component raft`", dir, id.Node, node)
	}
	if info, err := os.Stat(logPath); err != nil || info.Size() == 0 {
		return "", &CorruptError{Path: logPath, Err: errors.Join(err, errors.New("it was there and is missing or empty now"))}
	}
	return id.IncarnationID, nil
}

// WriteIdentity writes down which node's directory it is, and the id of its group.
func (s *Storage) WriteIdentity(node uint16, incarnationID string) error {
	if err := disk.WriteChecksummedJSON(filepath.Join(s.Dir, NodeFile), identity{node, incarnationID}); err != nil {
		return fmt.Errorf("write owner of raft state: %w", err)
	}
	s.IncarnationID = incarnationID
	return nil
}

// verifyAndReplay reads the newest snapshot and the whole log before anything is written to them. Every
// entry after the snapshot has to be there and whole. Earlier ones may be missing, as the log does
// not have the entry with which a group begins. Damage in other pages of the file shows when bbolt
// opens it for writing.
func (s *Storage) verifyAndReplay(cfg Config) error {
	snapshotIndex, err := s.restoreSnapshot(cfg)
	if err != nil {
		return wrapReadError(s.Snapshots.path, err)
	}
	var lock readLock
	defer lock.release()
	if err := s.openLog(true, lock.openFile); err != nil {
		return err
	}
	var first, last uint64
	err = RecoverCorruption(s.LogPath(), func() (err error) {
		if first, err = s.Log.FirstIndex(); err == nil {
			last, err = s.Log.LastIndex()
		}
		if err == nil && first > snapshotIndex+1 {
			return fmt.Errorf("begins with entry %d, and the newest snapshot ends with %d", first, snapshotIndex)
		}
		for i := max(first, 1); i <= last && err == nil; i++ {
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
	s.LastIndex = max(last, snapshotIndex)
	if err = errors.Join(err, s.Log.Close()); err != nil && !errors.As(err, new(*CorruptError)) {
		return wrapReadError(s.LogPath(), err)
	}
	return err
}

// restoreSnapshot gives the snapshot to the FSM and returns the index of its last entry, or 0 if there is
// no snapshot. This node must be one of the members that the snapshot names.
func (s *Storage) restoreSnapshot(cfg Config) (snapshotIndex uint64, err error) {
	meta, content, err := s.Snapshots.Open("")
	if errors.Is(err, fs.ErrNotExist) {
		return 0, nil
	}
	s.Members = meta.Configuration.Servers
	localID := raft.ServerID(strconv.Itoa(int(cfg.Node)))
	if err == nil && !slices.ContainsFunc(s.Members, func(server raft.Server) bool { return server.ID == localID }) {
		err = errors.New("it is that of another node")
	}
	if err == nil {
		err = cfg.FSM.Restore(content)
	}
	return meta.Index, err
}

func (s *Storage) readEntry(index uint64, entry *raft.Log, check func(command []byte) error) error {
	err := s.Log.GetLog(index, entry)
	switch {
	case err != nil:
	case entry.Index != index:
		err = fmt.Errorf("says it is entry %d", entry.Index)
	case entry.Type > raft.LogConfiguration:
		err = fmt.Errorf("is of unknown type %d", entry.Type)
	case entry.Type == raft.LogCommand:
		err = check(entry.Data)
	}
	if err != nil {
		return fmt.Errorf("entry %d: %w", index, err)
	}
	return nil
}

func (s *Storage) Close() error {
	if s.syncChecker != nil {
		_ = s.syncChecker.Close() // nothing is ever written through it
	}
	if err := s.Log.Close(); err != nil {
		return fmt.Errorf("close raft log: %w", err)
	}
	return nil
}

// RecoverCorruption turns a panic of f into an error, and also the fault when f reads behind the end of a
// mapped file. That is how bbolt reacts to damage.
func RecoverCorruption(path string, f func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if v := recover(); v != nil {
			err = &CorruptError{Path: path, Err: fmt.Errorf("%v", v)}
		}
	}()
	return f()
}
