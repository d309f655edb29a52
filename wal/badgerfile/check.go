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
	"github.com/dgraph-io/badger/v4/options"
	"github.com/dgraph-io/badger/v4/table"
)

// CheckDir checks all files of a database and calls reportProblem for each corrupt file. No process
// may have the database open. Call CheckDir before Badger opens the database: Badger silently drops
// the data after a corrupt entry, and deletes every table that is missing from the manifest.
//
// CheckDir does not report what a crash normally leaves behind:
//
//   - A partial write at the end of a log file or of the manifest.
//   - A new table that is not yet in the manifest. The table's entries still exist in the files
//     from which the table was built.
func CheckDir(
	ctx context.Context, dir string, reportProblem func(path string, problem error),
) error {
	return checkDir(ctx, dir, checkFileData, reportProblem)
}

// CheckDirExceptBlocks is like CheckDir, but of each table it checks only what Badger reads to open
// it: the index and the last block. The database must then be opened with OpenWithLazyCheck. A
// table that has failed a check before is checked in full.
func CheckDirExceptBlocks(
	ctx context.Context, dir string, reportProblem func(path string, problem error),
) error {
	check := func(path string, data []byte) error {
		_, err := os.Stat(path + corruptMarkerSuffix)
		if hasMarker := err == nil; hasMarker || filepath.Ext(path) != ".sst" {
			return checkFileData(path, data)
		}
		_, err = table.OpenInMemoryTable(data, 1, &table.Options{ChkMode: options.OnBlockRead})
		if err != nil {
			return fmt.Errorf("%w: cannot read the table's index or last block", ErrCorrupt)
		}
		return nil
	}
	return checkDir(ctx, dir, check, reportProblem)
}

func checkDir(
	ctx context.Context, dir string, check func(path string, data []byte) error,
	reportProblem func(path string, problem error),
) error {
	manifest := filepath.Join(dir, badger.ManifestFilename)
	tables, err := readManifestTables(dir)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		if HasDataFiles(dir) {
			reportProblem(manifest, fmt.Errorf("%w: file is missing", ErrCorrupt))
		}
		return nil
	case err != nil:
		reportProblem(manifest, err)
		return nil
	}

	orphanedTable, err := findOrphanedTable(dir, tables)
	if err != nil {
		return err
	}
	if orphanedTable != "" {
		reportProblem(manifest, fmt.Errorf("%w: manifest is truncated: it does not list %s, which "+
			"Badger would delete", ErrCorrupt, orphanedTable))
	}

	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, e := range entries {
		id, isTable := table.ParseFileID(e.Name())
		if !e.Type().IsRegular() || (isTable && !tables[id]) {
			continue
		}
		delete(tables, id)

		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		path := filepath.Join(dir, e.Name())
		err := withMappedFile(path, func(data []byte) error { return check(path, data) })
		if errors.Is(err, ErrCorrupt) {
			reportProblem(path, err)
		} else if err != nil {
			return err
		}
	}

	for id := range tables {
		reportProblem(table.NewFilename(id, dir), fmt.Errorf("%w: file is missing", ErrCorrupt))
	}
	return nil
}

// CheckFile checks one Badger file for corruption. Which checks apply depends on the file's type.
// If the file is corrupt, the error wraps ErrCorrupt. If the file cannot be read, CheckFile returns
// the read error.
func CheckFile(path string) error {
	// Read the file instead of using mmap. Another process that has the database open may truncate
	// the file during the check, and accessing the truncated part of a mapping would crash this
	// process.
	data, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	return catchCorruptionPanic(func() error { return checkFileData(path, data) })
}

func checkFileData(path string, data []byte) error {
	magic := []byte(nil)
	switch filepath.Ext(path) {
	case ".sst":
		return checkTable(data)
	case ".mem", ".vlog": // Badger cannot open the database if such a file lacks its header.
		magic = make([]byte, 8)
	}
	if filepath.Base(path) == badger.KeyRegistryFileName {
		const ivSize = 16 // the file starts with an initialization vector, then the magic string
		magic = []byte("Hello Badger")
		data = data[min(ivSize, len(data)):]
	}
	isEmptyFile := len(data) == 0 && filepath.Ext(path) != ""
	if !isEmptyFile && !bytes.HasPrefix(data, magic) {
		return fmt.Errorf("%w: invalid Badger file header", ErrCorrupt)
	}
	if filepath.Ext(path) == ".mem" {
		return readMemTableFile(data, false, func(KeyVersion) {})
	}
	return nil
}

// MemTableSizeAtCrash returns the memtable size that the database in dir was using when its
// process crashed, or 0 if the database was closed cleanly. Badger terminates the process if the
// database is reopened with smaller memtables.
func MemTableSizeAtCrash(dir string) (size int64) {
	names, _ := filepath.Glob(filepath.Join(dir, "*.mem"))
	for _, name := range names {
		if info, err := os.Stat(name); err == nil {
			size = max(size, info.Size()/2)
		}
	}
	return size
}

// HasDataFiles reports whether dir contains any Badger tables or log files.
func HasDataFiles(dir string) bool {
	tableFiles, _ := filepath.Glob(filepath.Join(dir, "*.sst"))
	memTableFiles, _ := filepath.Glob(filepath.Join(dir, "*.mem"))
	return len(tableFiles)+len(memTableFiles) > 0
}

// readManifestTables returns the IDs of the tables listed in Badger's manifest. It is not an error
// if the manifest's last entry was only partially written.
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
	m, validEndOffset, err := badger.ReplayManifestFile(f, 0, badger.DefaultOptions(dir))
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	if containsValidManifestChange(data[min(validEndOffset, int64(len(data))):]) {
		return nil, fmt.Errorf("%w: the change at byte %d does not match its length; Badger "+
			"would drop it and all later changes", ErrCorrupt, validEndOffset)
	}
	ids := map[uint64]bool{}
	for id := range m.Tables {
		ids[id] = true
	}
	return ids, nil
}

// findOrphanedTable returns the name of an orphaned table, or "" if there is none. An orphaned
// table is one that the manifest no longer lists because the manifest was truncated.
//
// An ordinary crash also leaves unlisted tables, but the entries in those tables exist elsewhere
// too. If a table was still being written, its entries are in a log file or in other tables. If a
// table was about to be deleted, its entries have been merged into newer tables. To tell an
// orphaned table from these, findOrphanedTable takes the table's newest checkpoint (CheckpointKey).
// The table is orphaned only if no log file and no listed table contains that checkpoint.
func findOrphanedTable(dir string, inManifest map[uint64]bool) (name string, err error) {
	maxTableID := slices.Max(append(slices.Collect(maps.Keys(inManifest)), 0))
	names, err := filepath.Glob(filepath.Join(dir, "*.sst"))
	for _, path := range names {
		if id, _ := table.ParseFileID(path); id <= maxTableID {
			continue
		}
		checkpointVersions := map[uint64]bool{}
		recordVersion := func(e KeyVersion) {
			if string(e.Key) == CheckpointKey {
				checkpointVersions[e.Version] = true
			}
		}
		readCheckpoints := func(data []byte) error {
			return readTable(data, []byte(CheckpointKey), recordVersion)
		}
		if err := withMappedFile(path, readCheckpoints); err != nil ||
			len(checkpointVersions) == 0 {
			continue // the table was only partially written
		}
		tableVersion := slices.Max(slices.Collect(maps.Keys(checkpointVersions)))
		clear(checkpointVersions)
		// readErr is not returned, because CheckDir later runs into the same error and reports it.
		readErr := ScanFiles(dir, []byte(CheckpointKey), false, recordVersion)
		if readErr == nil && !checkpointVersions[tableVersion] {
			name = filepath.Base(path)
		}
	}
	return name, err
}

// containsValidManifestChange reports whether tail contains an intact change record. tail is the
// end of the manifest, which Badger could not parse and would discard. A torn last write leaves no
// intact record after the damaged one, so a true result means that the manifest is corrupt. Each
// change record starts with this header:
//
//	4 bytes  length of the body
//	4 bytes  CRC-32C of the body
func containsValidManifestChange(tail []byte) bool {
	for offset := 1; offset+8 < len(tail); offset++ {
		n := binary.BigEndian.Uint32(tail[offset:])
		storedChecksum := binary.BigEndian.Uint32(tail[offset+4:])
		rest := tail[offset+8:]
		if n > 0 && int64(n) <= int64(len(rest)) &&
			crc32.Checksum(rest[:n], castagnoli) == storedChecksum {
			return true
		}
	}
	return false
}

// ErrCorrupt is wrapped by every error that reports a failed integrity check.
var ErrCorrupt = errors.New("corrupt")

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// RemoveEmptyLogFiles removes zero-length *.mem and *.vlog files, which prevent Badger from opening
// the database. Such a file is left behind if the process crashes right after creating it.
//
// The caller must hold the directory lock. Without the lock, an empty file could belong to another
// process that is about to write to it.
func RemoveEmptyLogFiles(dir string) error {
	for _, pattern := range []string{"*.mem", "*.vlog"} {
		// Glob fails only for a malformed pattern.
		names, _ := filepath.Glob(filepath.Join(dir, pattern))
		for _, name := range names {
			info, err := os.Lstat(name)
			if err == nil && info.Mode().IsRegular() && info.Size() == 0 {
				err = os.Remove(name)
			}
			if err != nil {
				return fmt.Errorf("remove empty log file: %w", err)
			}
		}
	}
	return nil
}
