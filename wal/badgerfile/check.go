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

// CheckDir checks all files of a database that no process has open, before Badger opens it: Badger
// silently drops what follows damage, and deletes every table that the manifest doesn't name. Check
// calls report for each damaged file. What a kill leaves is not damage: a log file or a manifest
// that ends within a change, and tables that the manifest does not name yet, whose entries are
// still where they came from.
func CheckDir(ctx context.Context, dir string, report func(path string, problem error)) error {
	manifest := filepath.Join(dir, badger.ManifestFilename)
	tables, err := readManifestTables(dir)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		if HasDataFiles(dir) {
			report(manifest, fmt.Errorf("%w: it is gone", ErrCorrupt))
		}
		return nil
	case err != nil:
		report(manifest, err)
		return nil
	}
	orphan, err := findOrphanedTable(dir, tables)
	if err != nil {
		return err
	}
	if orphan != "" {
		report(manifest, fmt.Errorf("%w: its end is missing: it does not name %s, "+
			"and Badger would delete that", ErrCorrupt, orphan))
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
		err := withMappedFile(path, func(data []byte) error { return checkFileData(path, data) })
		if errors.Is(err, ErrCorrupt) {
			report(path, err)
		} else if err != nil {
			return err
		}
	}
	for id := range tables {
		report(table.NewFilename(id, dir), fmt.Errorf("%w: it is gone", ErrCorrupt))
	}
	return nil
}

// CheckFile checks one file by its kind. The error wraps ErrCorrupt, or is that of reading it.
func CheckFile(path string) error {
	data, err := os.ReadFile(path) // not mapped: a process that has the database open may cut it
	if err != nil {
		return err
	}
	return recoverCorruption(func() error { return checkFileData(path, data) })
}

func checkFileData(path string, data []byte) error {
	magic := []byte(nil)
	switch filepath.Ext(path) {
	case ".sst":
		return checkTable(data)
	case ".mem", ".vlog": // Badger does not open a database if a file lacks its head
		magic = make([]byte, 8)
	}
	if filepath.Base(path) == badger.KeyRegistryFileName {
		const ivSize = 16 // before the head
		magic = []byte("Hello Badger")
		data = data[min(ivSize, len(data)):]
	}
	isEmptyFile := len(data) == 0 && filepath.Ext(path) != ""
	if !isEmptyFile && !bytes.HasPrefix(data, magic) {
		return fmt.Errorf("%w: it does not begin as Badger's files do", ErrCorrupt)
	}
	if filepath.Ext(path) == ".mem" {
		return readMemFile(data, false, func(Entry) {})
	}
	return nil
}

// MemTableSizeBeforeCrash returns the size of the memtables that a killed database had; 0 means that it was
// closed cleanly. If it is opened with smaller ones, Badger ends the process.
func MemTableSizeBeforeCrash(dir string) (size int64) {
	names, _ := filepath.Glob(filepath.Join(dir, "*.mem"))
	for _, name := range names {
		if info, err := os.Stat(name); err == nil {
			size = max(size, info.Size()/2)
		}
	}
	return size
}

// HasDataFiles reports whether there is a file of a database in dir that can hold records.
func HasDataFiles(dir string) bool {
	tables, _ := filepath.Glob(filepath.Join(dir, "*.sst"))
	logs, _ := filepath.Glob(filepath.Join(dir, "*.mem"))
	return len(tables)+len(logs) > 0
}

// readManifestTables returns the tables that the manifest names. Its last change may have been cut
// short.
func readManifestTables(dir string) (map[uint64]bool, error) {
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
		return nil, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	if containsValidChange(data[min(end, int64(len(data))):]) {
		return nil, fmt.Errorf("%w: at byte %d a change does not match its length; "+
			"Badger would drop it and all after it", ErrCorrupt, end)
	}
	ids := map[uint64]bool{}
	for id := range m.Tables {
		ids[id] = true
	}
	return ids, nil
}

// findOrphanedTable returns a table that a manifest no longer names because its end is missing. name is empty
// if there is none. A kill leaves tables without a name, too, but their entries are elsewhere as
// well: a table that was just being made has them from a log file or other tables, and one that was
// about to be deleted has given them to newer tables. The head (CheckpointKey) tells which it is.
func findOrphanedTable(dir string, inManifest map[uint64]bool) (name string, err error) {
	maxTableID := slices.Max(append(slices.Collect(maps.Keys(inManifest)), 0))
	names, err := filepath.Glob(filepath.Join(dir, "*.sst"))
	for _, path := range names {
		if id, _ := table.ParseFileID(path); id <= maxTableID {
			continue
		}
		checkpointVersions := map[uint64]bool{}
		recordVersion := func(e Entry) {
			if string(e.Key) == CheckpointKey {
				checkpointVersions[e.Version] = true
			}
		}
		readCheckpoints := func(data []byte) error { return readTable(data, []byte(CheckpointKey), recordVersion) }
		if err := withMappedFile(path, readCheckpoints); err != nil || len(checkpointVersions) == 0 {
			continue // the table was not finished
		}
		tableVersion := slices.Max(slices.Collect(maps.Keys(checkpointVersions)))
		clear(checkpointVersions)
		readErr := ScanFiles(dir, []byte(CheckpointKey), false, recordVersion) // Check finds that again
		if readErr == nil && !checkpointVersions[tableVersion] {
			name = filepath.Base(path)
		}
	}
	return name, err
}

// containsValidChange reports whether another whole change follows in what Badger takes for the manifest's
// last change, cut short.
//
//	4 bytes  length
//	4 bytes  CRC-32C of what follows
func containsValidChange(tail []byte) bool {
	for offset := 1; offset+8 < len(tail); offset++ {
		n := binary.BigEndian.Uint32(tail[offset:])
		sum := binary.BigEndian.Uint32(tail[offset+4:])
		rest := tail[offset+8:]
		if n > 0 && int64(n) <= int64(len(rest)) && crc32.Checksum(rest[:n], castagnoli) == sum {
			return true
		}
	}
	return false
}

var ErrCorrupt = errors.New("damaged") // wrapped by everything that fails a check

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// RemoveEmptyLogFiles removes empty log files, which a kill leaves right after they are created: with
// one, Badger does not open the database. The caller holds the lock, as a running process may be
// about to write to them.
func RemoveEmptyLogFiles(dir string) error {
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
