package badgerfile

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/table"
)

// Check checks all files of a database that no process has open, before Badger opens it: Badger
// silently drops what follows damage, and deletes every table that the manifest doesn't name. Check
// calls report for each damaged file. What a kill leaves is not damage: a log file or a manifest
// that ends within a change, and tables that the manifest does not name yet, whose entries are
// still where they came from.
func Check(ctx context.Context, dir string, report func(path string, fault error)) error {
	manifest := filepath.Join(dir, badger.ManifestFilename)
	tables, err := manifestTables(dir)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		if HoldsData(dir) {
			report(manifest, fmt.Errorf("%w: it is gone", ErrDamaged))
		}
		return nil
	case err != nil:
		report(manifest, err)
		return nil
	}
	lost, err := lostEnd(dir, tables)
	if err != nil {
		return err
	}
	if lost != "" {
		report(manifest, fmt.Errorf("%w: its end is missing: it does not name %s, "+
			"and Badger would delete that", ErrDamaged, lost))
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, e := range entries {
		id, isTable := table.ParseFileID(e.Name())
		if !e.Type().IsRegular() || isTable && !tables[id] {
			continue
		}
		delete(tables, id)
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		path := filepath.Join(dir, e.Name())
		err := mapped(path, func(data []byte) error { return checkFile(path, data) })
		if errors.Is(err, ErrDamaged) {
			report(path, err)
		} else if err != nil {
			return err
		}
	}
	for id := range tables {
		report(table.NewFilename(id, dir), fmt.Errorf("%w: it is gone", ErrDamaged))
	}
	return nil
}

// CheckFile checks one file by its kind. The error wraps ErrDamaged, or is that of reading it.
func CheckFile(path string) error {
	data, err := os.ReadFile(path) // not mapped: a process that has the database open may cut it
	if err != nil {
		return err
	}
	return guard(func() error { return checkFile(path, data) })
}

func checkFile(path string, data []byte) error {
	head := []byte(nil)
	switch filepath.Ext(path) {
	case ".sst":
		return checkTable(data)
	case ".mem", ".vlog": // Badger does not open a database if a file lacks its head
		head = make([]byte, 8)
	}
	if filepath.Base(path) == badger.KeyRegistryFileName {
		const ivSize = 16 // before the head
		head = []byte("Hello Badger")
		data = data[min(ivSize, len(data)):]
	}
	stillborn := len(data) == 0 && filepath.Ext(path) != ""
	if !stillborn && !bytes.HasPrefix(data, head) {
		return fmt.Errorf("%w: it does not begin as Badger's files do", ErrDamaged)
	}
	if filepath.Ext(path) == ".mem" {
		return readMem(data, false, func(Entry) {})
	}
	return nil
}

// WrittenWith returns the size of the memtables that a killed database had; 0 means that it was
// closed cleanly. If it is opened with smaller ones, Badger ends the process.
func WrittenWith(dir string) (size int64) {
	names, _ := filepath.Glob(filepath.Join(dir, "*.mem"))
	for _, name := range names {
		if info, err := os.Stat(name); err == nil {
			size = max(size, info.Size()/2)
		}
	}
	return size
}

// HoldsData reports whether there is a file of a database in dir that can hold records.
func HoldsData(dir string) bool {
	tables, _ := filepath.Glob(filepath.Join(dir, "*.sst"))
	logs, _ := filepath.Glob(filepath.Join(dir, "*.mem"))
	return len(tables)+len(logs) > 0
}

// manifestTables returns the tables that the manifest names. Its last change may have been cut
// short.
func manifestTables(dir string) (map[uint64]bool, error) {
	path := filepath.Join(dir, badger.ManifestFilename)
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	m, end, err := badger.ReplayManifestFile(f, 0, badger.DefaultOptions(dir))
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrDamaged, err)
	}
	if followed(data[min(end, int64(len(data))):]) {
		return nil, fmt.Errorf("%w: at byte %d a change does not match its length; "+
			"Badger would drop it and all after it", ErrDamaged, end)
	}
	ids := map[uint64]bool{}
	for id := range m.Tables {
		ids[id] = true
	}
	return ids, nil
}

// lostEnd returns a table that a manifest no longer names because its end is missing. name is empty
// if there is none. A kill leaves tables without a name, too, but their entries are elsewhere as
// well: a table that was just being made has them from a log file or other tables, and one that was
// about to be deleted has given them to newer tables. The head (HeadKey) tells which it is.
func lostEnd(dir string, named map[uint64]bool) (name string, err error) {
	newest := slices.Max(append(slices.Collect(maps.Keys(named)), 0))
	names, err := filepath.Glob(filepath.Join(dir, "*.sst"))
	for _, path := range names {
		if id, _ := table.ParseFileID(path); id <= newest {
			continue
		}
		heads := map[uint64]bool{}
		note := func(e Entry) {
			if string(e.Key) == HeadKey {
				heads[e.Version] = true
			}
		}
		readHeads := func(data []byte) error { return readTable(data, []byte(HeadKey), note) }
		if err := mapped(path, readHeads); err != nil || len(heads) == 0 {
			continue // the table was not finished
		}
		here := slices.Max(slices.Collect(maps.Keys(heads)))
		clear(heads)
		unreadable := Read(dir, []byte(HeadKey), false, note) // Check finds that again
		if unreadable == nil && !heads[here] {
			name = filepath.Base(path)
		}
	}
	return name, err
}

// followed reports whether another whole change follows in what Badger takes for the manifest's
// last change, cut short.
//
//	4 bytes  length
//	4 bytes  CRC-32C of what follows
func followed(cut []byte) bool {
	for at := 1; at+8 < len(cut); at++ {
		n := binary.BigEndian.Uint32(cut[at:])
		sum := binary.BigEndian.Uint32(cut[at+4:])
		rest := cut[at+8:]
		if n > 0 && int64(n) <= int64(len(rest)) && crc32.Checksum(rest[:n], castagnoli) == sum {
			return true
		}
	}
	return false
}

var ErrDamaged = errors.New("damaged") // wrapped by everything that fails a check

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// RemoveStillborn removes empty log files, which a kill leaves right after they are created: with
// one, Badger does not open the database. The caller holds the lock, as a running process may be
// about to write to them.
func RemoveStillborn(dir string) error {
	for _, pattern := range []string{"*.mem", "*.vlog"} {
		names, _ := filepath.Glob(filepath.Join(dir, pattern)) // only a bad pattern is an error
		for _, name := range names {
			info, err := os.Lstat(name)
			if err == nil && info.Mode().IsRegular() && info.Size() == 0 {
				err = os.Remove(name)
			}
			if err != nil {
				return fmt.Errorf("remove an empty log file: %w", err)
			}
		}
	}
	return nil
}
