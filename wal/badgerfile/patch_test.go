package badgerfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/fb"
	"github.com/dgraph-io/badger/v4/options"
	"github.com/dgraph-io/badger/v4/table"
	"golang.org/x/sys/unix"

	"forebay/appliance/test/testenv"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func requirePatch(t *testing.T) {
	t.Helper()
	testenv.Require(t, IsPatched(), "Badger is not patched; run the test with make")
}

const compactionKeyCount = 2000

// openBeforeCompaction returns a database without compactors. Its even keys are in several tables
// of the last level, and its odd keys in one table of level 0.
func openBeforeCompaction(t *testing.T, mode options.ChecksumVerificationMode) *DB {
	opts := badger.DefaultOptions(t.TempDir()).WithLogger(nil).WithNumCompactors(0).
		WithMemTableSize(1 << 20).WithValueThreshold(1 << 10).WithValueLogFileSize(1 << 20).
		WithBaseTableSize(16 << 10).WithCompression(options.None).WithBlockCacheSize(1 << 20).
		WithChecksumVerificationMode(mode).WithNumLevelZeroTables(1)
	for first := range 2 {
		db, err := badger.Open(opts.WithCompactL0OnClose(first == 0))
		must(t, err)
		batch := db.NewWriteBatch()
		for i := first; i < compactionKeyCount; i += 2 {
			must(t, batch.Set(fmt.Appendf(nil, "key%04d", i), make([]byte, 200)))
		}
		must(t, errors.Join(batch.Flush(), db.Close()))
	}
	d, err := Open(opts, slog.New(slog.DiscardHandler), func(error) {})
	must(t, err)
	t.Cleanup(func() { must(t, d.Close()) })
	return d
}

func checkAllKeysExist(t *testing.T, d *DB) {
	t.Helper()
	txn := d.NewTransaction(false)
	defer txn.Discard()
	for i := range compactionKeyCount {
		if _, err := txn.Get(fmt.Appendf(nil, "key%04d", i)); err != nil {
			t.Fatalf("key %d: %v", i, err)
		}
	}
}

func TestCompactionThatCannotCreateTablesKeepsItsInput(t *testing.T) {
	requirePatch(t)
	for _, failures := range []uint64{1, 100} {
		synctest.Test(t, func(t *testing.T) {
			d := openBeforeCompaction(t, options.NoVerification)
			newest := d.Tables()[0].ID
			for i := range failures {
				must(t, os.WriteFile(table.NewFilename(newest+3+i, d.log.dir), nil, 0o600))
			}
			if err := d.Flatten(); err == nil || d.Err() == nil || d.CorruptionErr() != nil {
				t.Errorf("got %v, Err %v and CorruptionErr %v, want only the first two",
					err, d.Err(), d.CorruptionErr())
			}
			checkAllKeysExist(t, d)
		})
	}
}

func TestCompactionThatCannotReadTableKeepsAndMarksIt(t *testing.T) {
	testenv.SkipIfShort(t)
	requirePatch(t)
	// A block ends with its number of entries, its checksum, and the checksum's length.
	for name, locate := range map[string]func(file []byte, blockEnd int) int{
		"first block":     func([]byte, int) int { return 100 },
		"later block":     func(_ []byte, end int) int { return end + 100 },
		"checksum length": func(_ []byte, end int) int { return end - 4 },
		"entry count":     func(file []byte, end int) int { return end - 8 - int(file[end-1]) },
		"key in index":    func(b []byte, _ int) int { return bytes.LastIndex(b, []byte("key")) },
	} {
		for variant, v := range map[string]struct {
			mode       options.ChecksumVerificationMode
			tableIndex int
			cached     bool
		}{
			"level 0":    {mode: options.OnBlockRead},
			"last level": {mode: options.OnBlockRead, tableIndex: 2},
			"cached":     {mode: options.OnBlockRead, cached: true},
			"unverified": {mode: options.NoVerification},
		} {
			if v.cached && name == "checksum length" {
				continue // a cached block no longer uses it
			}
			t.Run(name+"/"+variant, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					d := openBeforeCompaction(t, v.mode)
					if v.cached {
						checkAllKeysExist(t, d)
						synctest.Wait()
					}
					path := table.NewFilename(d.Tables()[v.tableIndex].ID, d.log.dir)
					repair := corruptTable(t, path, locate)
					checkCompactionMarksTable(t, d, path)
					repair()
					d, err := Open(d.Opts(), slog.New(slog.DiscardHandler), func(error) {})
					must(t, err)
					defer d.Close()
					must(t, d.Flatten())
					checkAllKeysExist(t, d)
				})
			})
		}
	}
}

func TestReadOfCorruptBlockFailsAndMarksTable(t *testing.T) {
	requirePatch(t)
	const key = "key0051" // in the second block of the table in level 0
	get := func(d *DB) error {
		return d.Read(nil, func(txn *badger.Txn) error {
			_, err := txn.Get([]byte(key))
			return err
		})
	}
	scan := func(from string, reverse bool) func(*DB) error {
		return func(d *DB) error {
			return d.Read(nil, func(txn *badger.Txn) error {
				it := txn.NewIterator(badger.IteratorOptions{Reverse: reverse})
				defer it.Close()
				for it.Seek([]byte(from)); it.Valid(); {
					it.Next()
				}
				return nil
			})
		}
	}
	inValue := func(_ []byte, end int) int { return end + 100 }
	for name, test := range map[string]struct {
		read   func(*DB) error
		locate func(file []byte, blockEnd int) int
		cached bool
	}{
		"get":          {get, inValue, false},
		"cached get":   {get, inValue, true},
		"scan":         {scan("", false), inValue, false},
		"reverse scan": {scan("", true), inValue, false},
		"seek":         {scan(key, false), inValue, false},
		"reverse seek": {scan(key, true), inValue, false},
		"backup":       {func(d *DB) error { return d.Backup(t.Context(), io.Discard) }, inValue, false},
		"entry count":  {scan("", false), func(b []byte, end int) int { return end - 8 - int(b[end-1]) }, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d := openBeforeCompaction(t, options.NoVerification)
				if test.cached {
					must(t, test.read(d))
					synctest.Wait()
				}
				path := table.NewFilename(d.Tables()[0].ID, d.log.dir)
				corruptTable(t, path, test.locate)
				if err := test.read(d); !errors.Is(err, ErrCorrupt) || d.Err() == nil {
					t.Errorf("got %v and Err %v, want ErrCorrupt", err, d.Err())
				}
				checkNextStartReports(t, d, path)
			})
		})
	}
}

// corruptTable flips a bit at the offset that locate derives from the end of the first block.
func corruptTable(t *testing.T, path string, locate func([]byte, int) int) (repair func()) {
	data, err := os.ReadFile(path)
	must(t, err)
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	must(t, err)
	t.Cleanup(func() { f.Close() })
	index, err := readTableIndex(f)
	must(t, err)
	var block fb.BlockOffset
	index.Offsets(&block, 0)
	offset := locate(data, int(block.Len()))
	flip := func() {
		data[offset] ^= 1
		_, err := f.WriteAt(data[offset:offset+1], int64(offset))
		must(t, err)
	}
	flip()
	return flip
}

// checkCompactionMarksTable closes d.
func checkCompactionMarksTable(t *testing.T, d *DB, path string) {
	t.Helper()
	if d.Flatten() == nil || d.CorruptionErr() == nil || !strings.Contains(d.Err().Error(), path) {
		t.Fatalf("got %v, want a failed compaction that names %s", d.Err(), path)
	}
	checkNextStartReports(t, d, path)
}

// checkNextStartReports closes d.
func checkNextStartReports(t *testing.T, d *DB, path string) {
	t.Helper()
	must(t, d.Close())
	var reported []string
	must(t, CheckDirExceptBlocks(t.Context(), d.log.dir, func(path string, _ error) {
		reported = append(reported, path)
	}))
	if !slices.Equal(reported, []string{path}) {
		t.Errorf("the next start reports %q, want %s", reported, path)
	}
}

// A pipe takes the manifest's place, because it accepts a write and fails a sync.
func TestCompactionThatCannotSyncManifestKeepsInputAndOutput(t *testing.T) {
	requirePatch(t)
	for _, reachedDisk := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			d := openBeforeCompaction(t, options.NoVerification)
			r, w, err := os.Pipe()
			must(t, err)
			defer r.Close()
			manifest := d.swapManifestFile(w)
			if d.Flatten() == nil {
				t.Fatal("the compaction has succeeded")
			}
			must(t, d.swapManifestFile(manifest).Close())
			if reachedDisk {
				_, err = manifest.ReadFrom(r)
				must(t, err)
			}
			if d.Flatten() == nil {
				t.Error("the manifest has accepted a second change")
			}
			must(t, d.Close())
			d, err = Open(d.Opts(), slog.New(slog.DiscardHandler), func(error) {})
			must(t, err)
			defer d.Close()
			checkAllKeysExist(t, d)
		})
	}
}

func TestCompactionOnFullDiskIsRetriedSlowly(t *testing.T) {
	for _, cause := range []error{unix.ENOSPC, unix.EDQUOT} {
		synctest.Test(t, func(t *testing.T) {
			l := &logger{log: slog.New(slog.DiscardHandler)}
			l.onError = func(err error) { t.Error(err) }
			start := time.Now()
			l.Warningf("While running doCompact: error while creating table: %v", cause)
			if pause := time.Since(start); pause != time.Second/2 {
				t.Errorf("%v: paused for %v, want 500ms", cause, pause)
			}
		})
	}
}
