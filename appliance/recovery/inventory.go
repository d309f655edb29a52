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
	partState = "raft"  // accounts, plans, keys (hashes)
	partLog   = "wal"   // the log
	partStore = "store" // the embedded store, if that is in use

	inDatabase = "database" // in the inventory, in place of partStore, if messages are stored in a database
)

func partsOf(c config.Config) []string {
	if c.UsesEmbeddedStore() {
		return []string{partState, partLog, partStore}
	}
	return []string{partState, partLog}
}

func partDir(c config.Config, part string) string {
	switch part {
	case partLog:
		return c.WALDir()
	case partState:
		return c.RaftConfig().Dir
	}
	return filepath.Join(c.DataDir, part)
}

func holdsData(c config.Config, part string) bool {
	dir := partDir(c, part)
	switch part {
	case partState:
		info, err := os.Stat(filepath.Join(dir, "raft.db"))
		return err == nil && info.Size() > 0
	case partLog:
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
	home   string          // see homeOf
	parts  map[string]mark // all that are used
	unlock func()
}

// mark is how far a part has come. It never goes back.
type mark struct {
	message.SeqPosition
	Any bool // the next start accepts whatever is there, even nothing: an operator wants that, or the part is new
}

type contents struct {
	Node  uint16          `json:"node"`
	Home  string          `json:"data_dir_id"`
	Parts map[string]mark `json:"parts"`
}

const inventoryFile = "INVENTORY"

func (i *inventory) file() string { return filepath.Join(i.cfg.DataDir, inventoryFile) }

// openInventory locks the data directory, which must exist. The error is badgerfile.ErrInUse if
// another process uses it.
func openInventory(c config.Config) (*inventory, error) {
	unlock, err := badgerfile.LockDir(c.DataDir)
	if err != nil {
		return nil, fmt.Errorf("the data directory %s: %w", c.DataDir, err)
	}
	i := &inventory{cfg: c, parts: map[string]mark{}, unlock: unlock}
	used := partsOf(c)
	var has contents
	err = disk.ReadChecksummedJSON(i.file(), &has)
	i.home = homeOf(c.DataDir, has.Home)
	switch {
	case err == nil && has.Node == c.NodeID:
		maps.Copy(i.parts, has.Parts)
	case err != nil && !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, disk.ErrCorrupt):
		unlock()
		return nil, err
	case slices.ContainsFunc(used, func(part string) bool { return holdsData(c, part) }): // the inventory was lost
		for _, part := range used {
			i.parts[part] = mark{}
		}
	}
	for _, part := range used {
		if _, known := i.parts[part]; !known {
			i.parts[part] = mark{Any: true}
		}
	}
	return i, nil
}

// homeOf returns the name of a data directory: the known one, unless the directory is a copy, which
// has another inode.
func homeOf(dir, known string) string {
	var at syscall.Stat_t
	_ = syscall.Stat(dir, &at) // can't fail: the directory is open
	inode := fmt.Sprintf("%d-", at.Ino)
	if strings.HasPrefix(known, inode) {
		return known
	}
	return inode + rand.Text()
}

func (i *inventory) Home() string { return i.home }

func (i *inventory) Close() error {
	i.unlock()
	return nil
}

// check returns an error if a part is missing that was there at the last start.
func (i *inventory) check() error {
	for _, part := range partsOf(i.cfg) {
		if part == partStore && i.parts[inDatabase].Any { // the configuration may have been purged, but not the data
			return i.refuseForgotten()
		}
		if i.parts[part].Any {
			continue
		}
		if _, err := os.ReadDir(partDir(i.cfg, part)); errors.Is(err, fs.ErrNotExist) {
			return refuse(i.cfg, part, false, "is missing, and was there at the last start")
		} else if err != nil {
			return err // the part may be there, and unreadable
		}
		if !holdsData(i.cfg, part) {
			return refuse(i.cfg, part, false, "is empty, and was not at the last start")
		}
	}
	return nil
}

func (i *inventory) complete() bool {
	return !slices.ContainsFunc(partsOf(i.cfg), func(part string) bool { return i.parts[part].Any })
}

// note writes down how far the given parts have come.
func (i *inventory) note(marks map[string]mark) error {
	next := maps.Clone(i.parts)
	maps.Copy(next, marks)
	if err := disk.WriteChecksummedJSON(i.file(), contents{i.cfg.NodeID, i.home, next}); err != nil {
		return err
	}
	i.parts = next
	return nil
}
