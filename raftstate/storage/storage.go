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

	lockWait = time.Second // how long to wait for the lock of raft.db, which another process holds for as long as it runs
)

// DamagedError names a file that cannot be read. Nothing of it is repaired or removed.
type DamagedError struct {
	Path string
	Err  error
}

func (e *DamagedError) Error() string {
	return fmt.Sprintf("%s is damaged: %v; nothing was repaired or removed", e.Path, e.Err)
}

func (e *DamagedError) Unwrap() error { return e.Err }

// ErrVersion means that a file is whole, and that another version of the program wrote it.
var ErrVersion = errors.New("another version of forebay wrote it: install that again")

// unreadable is the error for a file that cannot be read. Nobody must replace one that is whole.
func unreadable(path string, err error) error {
	if errors.Is(err, ErrVersion) {
		return fmt.Errorf("%s is not for this version of forebay: %w. The file is whole, and nothing was changed", path, err)
	}
	return &DamagedError{Path: path, Err: err}
}

// ErrInUse means that another process has the directory open.
var ErrInUse = errors.New("in use by another process (is an appliance running on this data directory?)")

// Config says how to open a directory. All fields must be set.
type Config struct {
	Dir   string
	Node  uint16
	Check func(command []byte) error // returns an error if a command is damaged or of another version
	FSM   raft.FSM                   // Open applies the newest snapshot and the whole log to it
}

type Storage struct {
	Dir       string
	Group     string // the id of the node's group; empty if it has never been in one
	Log       *raftboltdb.BoltStore
	Snapshots *Snapshots

	// As of Open:
	Last     uint64        // index of the last entry
	Members  []raft.Server // those of the group
	HasState bool          // the node has been in a group

	guard *disk.SyncGuard            // watches the syncs of the log
	reads func(command []byte) error // Config.Check
}

// Open opens a directory, and makes it if it is missing. The error is a *DamagedError if a file
// cannot be read, and wraps ErrInUse while another process has the directory.
func Open(cfg Config) (*Storage, error) {
	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, fmt.Errorf("make directory: %w", err)
	}
	path := filepath.Join(cfg.Dir, LogFile)
	group, err := readOwner(cfg.Dir, path, cfg.Node)
	if err != nil {
		return nil, err
	}
	d := &Storage{Dir: cfg.Dir, Group: group, reads: cfg.Check, Snapshots: &Snapshots{path: filepath.Join(cfg.Dir, SnapshotFile)}}
	if group != "" {
		if err := d.verify(cfg); err != nil {
			return nil, err
		}
	}
	if err := d.openLog(false, nil); err != nil {
		return nil, err
	}
	if d.guard, err = disk.OpenSyncGuard(path); err == nil {
		if d.HasState, err = raft.HasExistingState(d.Log, d.Log, d.Snapshots); err != nil {
			err = &DamagedError{Path: path, Err: err}
		} else if d.HasState && group == "" {
			err = &DamagedError{Path: filepath.Join(d.Dir, NodeFile), Err: errors.New("it was there and is missing now")}
		}
	}
	if err != nil {
		return nil, errors.Join(err, d.Close())
	}
	return d, nil
}

// openLog opens the log with openFile, or with os.OpenFile if that is nil.
func (d *Storage) openLog(readOnly bool, openFile func(string, int, os.FileMode) (*os.File, error)) error {
	err := Guard(d.LogPath(), func() (err error) {
		d.Log, err = raftboltdb.New(raftboltdb.Options{
			Path: d.LogPath(),
			BoltOptions: &bbolt.Options{
				ReadOnly: readOnly,
				OpenFile: openFile,
				Timeout:  lockWait,
				// Without this, each commit writes the list of free pages, which takes megabytes
				// after a burst.
				NoFreelistSync: true,
				FreelistType:   bbolt.FreelistMapType,
			},
		})
		return err
	})
	if err != nil {
		return openError(d.LogPath(), err)
	}
	return nil
}

// readLock releases the flock that bbolt takes on a file that it opens read-only. bbolt itself only
// closes such a file. A child process that was forked meanwhile would then keep the lock until its
// exec, and the log could not be opened for writing.
type readLock struct {
	duplicate *os.File // of bbolt's descriptor, so it shares the lock; nil until openFile succeeds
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
	l.duplicate = os.NewFile(uintptr(fd), name)
	return f, nil
}

func (l *readLock) release() {
	if l.duplicate != nil {
		_ = unix.Flock(int(l.duplicate.Fd()), unix.LOCK_UN)
		_ = l.duplicate.Close()
	}
}

func (d *Storage) LogPath() string { return filepath.Join(d.Dir, LogFile) }

// openError says what an error means with which the log was opened. If the disk refuses a write or
// a sync, the log is not damaged: nothing is missing after the next start that works.
func openError(path string, err error) error {
	switch {
	case errors.Is(err, bolterrors.ErrTimeout):
		return fmt.Errorf("open %s: %w", path, ErrInUse)
	case errors.As(err, new(*fs.PathError)):
		return fmt.Errorf("open raft log: %w", err) // permission, no space, no such disk
	case errors.As(err, new(*DamagedError)):
		return err
	case errors.As(err, new(syscall.Errno)):
		return fmt.Errorf("open %s: %w; see to its disk, then start again", path, err)
	}
	return &DamagedError{Path: path, Err: err}
}

type owner struct {
	Node  uint16 `json:"node"`
	Group string `json:"raft_cluster_id"`
}

// readOwner returns the id of the directory's group, which is empty if it has none yet. It refuses
// the directory of another node, and one without a log: raft would take that for a new one, without
// any accounts.
func readOwner(dir, path string, node uint16) (string, error) {
	var o owner
	err := disk.ReadChecksummedJSON(filepath.Join(dir, NodeFile), &o)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return "", nil
	case errors.Is(err, disk.ErrCorrupt):
		return "", &DamagedError{Path: filepath.Join(dir, NodeFile), Err: err}
	case err != nil:
		return "", fmt.Errorf("read owner of raft state: %w", err)
	case o.Node != node:
		return "", fmt.Errorf("%s belongs to node %d, and this is node %d: set node in the configuration back, "+
			"or replace the state with `forebay restore FILE --component raft`", dir, o.Node, node)
	}
	if info, err := os.Stat(path); err != nil || info.Size() == 0 {
		return "", &DamagedError{Path: path, Err: errors.Join(err, errors.New("it was there and is missing or empty now"))}
	}
	return o.Group, nil
}

// Own writes down which node's directory it is, and the id of its group.
func (d *Storage) Own(node uint16, group string) error {
	if err := disk.WriteChecksummedJSON(filepath.Join(d.Dir, NodeFile), owner{node, group}); err != nil {
		return fmt.Errorf("write owner of raft state: %w", err)
	}
	d.Group = group
	return nil
}

// verify reads the newest snapshot and the whole log before anything is written to them. Every
// entry after the snapshot has to be there and whole. Earlier ones may be missing, as the log does
// not have the entry with which a group begins. Damage in other pages of the file shows when bbolt
// opens it for writing.
func (d *Storage) verify(cfg Config) error {
	covered, err := d.restore(cfg)
	if err != nil {
		return unreadable(d.Snapshots.path, err)
	}
	var lock readLock
	defer lock.release()
	if err := d.openLog(true, lock.openFile); err != nil {
		return err
	}
	var first, last uint64
	err = Guard(d.LogPath(), func() (err error) {
		if first, err = d.Log.FirstIndex(); err == nil {
			last, err = d.Log.LastIndex()
		}
		if err == nil && first > covered+1 {
			return fmt.Errorf("begins with entry %d, and the newest snapshot ends with %d", first, covered)
		}
		for i := max(first, 1); i <= last && err == nil; i++ {
			var entry raft.Log
			err = d.read(i, &entry, cfg.Check)
			if i > covered && err == nil {
				cfg.FSM.Apply(&entry)
				if entry.Type == raft.LogConfiguration {
					d.Members = raft.DecodeConfiguration(entry.Data).Servers
				}
			} else if i <= covered && errors.Is(err, raft.ErrLogNotFound) {
				err = nil
			}
		}
		return err
	})
	d.Last = max(last, covered)
	if err = errors.Join(err, d.Log.Close()); err != nil && !errors.As(err, new(*DamagedError)) {
		return unreadable(d.LogPath(), err)
	}
	return err
}

// restore gives the snapshot to the FSM and returns the index of its last entry, or 0 if there is
// no snapshot. This node must be one of the members that the snapshot names.
func (d *Storage) restore(cfg Config) (covered uint64, err error) {
	meta, content, err := d.Snapshots.Open("")
	if errors.Is(err, fs.ErrNotExist) {
		return 0, nil
	}
	d.Members = meta.Configuration.Servers
	here := raft.ServerID(strconv.Itoa(int(cfg.Node)))
	if err == nil && !slices.ContainsFunc(d.Members, func(s raft.Server) bool { return s.ID == here }) {
		err = errors.New("it is that of another node")
	}
	if err == nil {
		err = cfg.FSM.Restore(content)
	}
	return meta.Index, err
}

func (d *Storage) read(i uint64, entry *raft.Log, check func(command []byte) error) error {
	err := d.Log.GetLog(i, entry)
	switch {
	case err != nil:
	case entry.Index != i:
		err = fmt.Errorf("says it is entry %d", entry.Index)
	case entry.Type > raft.LogConfiguration:
		err = fmt.Errorf("is of unknown type %d", entry.Type)
	case entry.Type == raft.LogCommand:
		err = check(entry.Data)
	}
	if err != nil {
		return fmt.Errorf("entry %d: %w", i, err)
	}
	return nil
}

func (d *Storage) Close() error {
	if d.guard != nil {
		_ = d.guard.Close() // nothing is ever written through it
	}
	if err := d.Log.Close(); err != nil {
		return fmt.Errorf("close raft log: %w", err)
	}
	return nil
}

// Guard turns a panic of f into an error, and also the fault when f reads behind the end of a
// mapped file. That is how bbolt reacts to damage.
func Guard(path string, f func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if v := recover(); v != nil {
			err = &DamagedError{Path: path, Err: fmt.Errorf("%v", v)}
		}
	}()
	return f()
}
