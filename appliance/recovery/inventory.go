package recovery

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"forebay/appliance/config"
	"forebay/wal/badgerfile"
	"forebay/wal/disk"
	"forebay/wal/message"
)

// The parts of a data directory. Operators and backups call them the same.
const (
	partRaft  = "raft"  // accounts, plans, keys (hashes)
	partWAL   = "wal"   // the log
	partStore = "store" // the embedded store, if that is in use

	databaseMarker = "database" // in the inventory, in place of partStore, if messages are stored in a database
)

func activeParts(c config.Config) []string {
	if c.UsesEmbeddedStore() {
		return []string{partRaft, partWAL, partStore}
	}
	return []string{partRaft, partWAL}
}

func partDir(c config.Config, part string) string {
	switch part {
	case partWAL:
		return c.WALDir()
	case partRaft:
		return c.RaftConfig().Dir
	}
	return filepath.Join(c.DataDir, part)
}

func hasData(c config.Config, part string) bool {
	dir := partDir(c, part)
	switch part {
	case partRaft:
		info, err := os.Stat(filepath.Join(dir, "raft.db"))
		return err == nil && info.Size() > 0
	case partWAL:
		dir = filepath.Join(dir, "db")
	}
	return badgerfile.HasDataFiles(dir)
}

// An inventory remembers, in the file INVENTORY, which parts a data directory has. Each part begins
// anew in an empty directory. So without an inventory nobody would notice that a part was lost with
// all that was in it.
//
// The file is written before the first part is made. So if there is data without it, the inventory
// was lost: then all parts must be there, and it is written again. An inventory is not safe for
// concurrent use.
type inventory struct {
	cfg    config.Config
	dirID  string               // see resolveDirID
	parts  map[string]watermark // all that are used
	unlock func()
}

// watermark is how far a part has come. It never goes back.
type watermark struct {
	message.SeqPosition
	Any bool // the next start accepts whatever is there, even nothing: an operator wants that, or the part is new
}

type inventoryContents struct {
	Node  uint16               `json:"node"`
	DirID string               `json:"data_dir_id"`
	Parts map[string]watermark `json:"parts"`
}

const inventoryFile = "INVENTORY"

func (i *inventory) path() string { return filepath.Join(i.cfg.DataDir, inventoryFile) }

// openInventory locks the data directory, which must exist. The error is badgerfile.ErrInUse if
// another process uses it.
func openInventory(c config.Config) (*inventory, error) {
	unlock, err := badgerfile.LockDir(c.DataDir)
	if err != nil {
		return nil, fmt.Errorf("the data directory %s: %w", c.DataDir, err)
	}
	i := &inventory{cfg: c, parts: map[string]watermark{}, unlock: unlock}
	parts := activeParts(c)
	var saved inventoryContents
	err = disk.ReadChecksummedJSON(i.path(), &saved)
	i.dirID = resolveDirID(c.DataDir, saved.DirID)
	switch {
	case err == nil && saved.Node == c.NodeID:
		maps.Copy(i.parts, saved.Parts)
	case err != nil && !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, disk.ErrCorrupt):
		unlock()
		return nil, err
	case slices.ContainsFunc(parts, func(part string) bool { return hasData(c, part) }): // the inventory was lost
		for _, part := range parts {
			i.parts[part] = watermark{}
		}
	}
	for _, part := range parts {
		if _, known := i.parts[part]; !known {
			i.parts[part] = watermark{Any: true}
		}
	}
	return i, nil
}

// resolveDirID returns the name of a data directory: the known one, unless the directory is a copy, which
// has another inode.
func resolveDirID(dir, recordedID string) string {
	var stat syscall.Stat_t
	_ = syscall.Stat(dir, &stat) // can't fail: the directory is open
	inode := fmt.Sprintf("%d-", stat.Ino)
	if strings.HasPrefix(recordedID, inode) {
		return recordedID
	}
	return inode + rand.Text()
}

func (i *inventory) DirID() string { return i.dirID }

func (i *inventory) Close() error {
	i.unlock()
	return nil
}

// checkPartsPresent returns an error if a part is missing that was there at the last start.
func (i *inventory) checkPartsPresent() error {
	for _, part := range activeParts(i.cfg) {
		if part == partStore && i.parts[databaseMarker].Any { // the configuration may have been purged, but not the data
			return i.databaseUnconfiguredError()
		}
		if i.parts[part].Any {
			continue
		}
		if _, err := os.ReadDir(partDir(i.cfg, part)); errors.Is(err, fs.ErrNotExist) {
			return partError(i.cfg, part, false, "is missing, and was there at the last start")
		} else if err != nil {
			return err // the part may be there, and unreadable
		}
		if !hasData(i.cfg, part) {
			return partError(i.cfg, part, false, "is empty, and was not at the last start")
		}
	}
	return nil
}

func (i *inventory) isComplete() bool {
	return !slices.ContainsFunc(activeParts(i.cfg), func(part string) bool { return i.parts[part].Any })
}

// saveWatermarks writes down how far the given parts have come.
func (i *inventory) saveWatermarks(marks map[string]watermark) error {
	next := maps.Clone(i.parts)
	maps.Copy(next, marks)
	if err := disk.WriteChecksummedJSON(i.path(), inventoryContents{i.cfg.NodeID, i.dirID, next}); err != nil {
		return err
	}
	i.parts = next
	return nil
}
