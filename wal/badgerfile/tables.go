package badgerfile

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/table"
)

// Badger treats a block that fails its checksum as the end of its table. A lookup then returns an
// older version or nothing, and a scan skips keys. Without the patch, Badger tells nobody, and a
// compaction deletes those keys. This file checks the tables of an open database, and limits the
// damage of a corrupt one.
//
// Badger has no extension points for this, so the code sets some of its private fields. When you
// upgrade Badger, check that:
//   - Table.block looks up every block in the block cache before reading it, even for a compaction.
//   - A compaction replaces its input tables only after it has written to the manifest.
//   - Opening a database reads only the index and the last block of each table.

// OpenWithLazyCheck is like Open, but checks each existing table when a read or a compaction first
// uses it. The caller therefore needs only CheckDirExceptBlocks beforehand, but must consult
// CorruptionErr after each read. opts must have a block cache.
func OpenWithLazyCheck(opts badger.Options, log *slog.Logger, onError func(error)) (*DB, error) {
	// Badger must be idle until the hook below is in place. It starts without compactors, and the
	// log files that a crash has left are flushed to tables beforehand.
	idleOpts := opts.WithNumCompactors(0)
	if MemTableSizeAtCrash(opts.Dir) > 0 {
		d, err := Open(idleOpts.WithNumLevelZeroTablesStall(math.MaxInt), log, onError)
		if err == nil {
			err = d.Close()
		}
		if err != nil {
			return nil, err
		}
	}

	d, err := Open(idleOpts, log, onError)
	if err != nil {
		return nil, err
	}

	d.firstCheckByTableID = map[uint64]*sync.Once{}
	for _, info := range d.Tables() {
		d.firstCheckByTableID[info.ID] = new(sync.Once)
	}
	// The key of a block in the cache starts with the ID of its table.
	hook := privateField[func([]byte) (uint64, uint64)](d.DB, "blockCache.keyToHash")
	hash := *hook
	*hook = func(key []byte) (uint64, uint64) {
		d.checkTableOnFirstUse(uint64(binary.BigEndian.Uint32(key)))
		return hash(key)
	}

	*privateField[int](d.DB, "opt.NumCompactors") = opts.NumCompactors
	startCompactions(d.DB)
	return d, nil
}

// checkTableOnFirstUse returns once the table has been checked. It cannot keep Badger from reading
// a corrupt table; see failOnBadTable.
func (d *DB) checkTableOnFirstUse(id uint64) {
	firstCheck := d.firstCheckByTableID[id]
	if firstCheck == nil { // this process has written the table
		return
	}
	firstCheck.Do(func() {
		// The file cannot disappear, because Badger is using it.
		path := table.NewFilename(id, d.log.dir)
		err := withMappedFile(path, checkTable)
		for errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE) {
			time.Sleep(10 * time.Millisecond) // until a connection closes
			err = withMappedFile(path, checkTable)
		}
		if err != nil {
			d.failOnBadTable(path, err)
		}
	})
}

// CheckTables checks all tables for corruption, whether or not they have been checked before. A
// corrupt table sets CorruptionErr.
func (d *DB) CheckTables(ctx context.Context) error {
	for _, file := range d.Tables() {
		if err := cmp.Or(context.Cause(ctx), d.CorruptionErr()); err != nil {
			return err
		}
		path := table.NewFilename(file.ID, d.log.dir)
		err := CheckFile(path)
		sameTable := func(info badger.TableInfo) bool { return info.ID == file.ID }
		switch {
		case err == nil:
			if firstCheck := d.firstCheckByTableID[file.ID]; firstCheck != nil {
				firstCheck.Do(func() {})
			}
		// Ignore the error if a compaction has deleted the table in the meantime.
		case !slices.ContainsFunc(d.Tables(), sameTable):
		case errors.Is(err, ErrCorrupt):
			d.failOnBadTable(path, err)
		default:
			return err
		}
	}
	return d.CorruptionErr()
}

// CorruptionErr returns an error once a table has failed a check or a read. Any read that ends
// after that may have skipped data, so its result must be discarded.
func (d *DB) CorruptionErr() error {
	if err := d.corruptionErr.Load(); err != nil {
		return *err
	}
	return nil
}

// Update is like Badger's Update, but commits nothing if fn may have read a corrupt table.
func (d *DB) Update(fn func(*badger.Txn) error) error {
	return d.DB.Update(func(txn *badger.Txn) error {
		err := fn(txn)
		return cmp.Or(d.CorruptionErr(), err)
	})
}

// corruptMarkerSuffix follows a table's name in the name of an empty file. The file says that the
// table has failed a check, and makes CheckDirExceptBlocks check the table's blocks after all.
// Otherwise each restart would run until it met the same table again.
const corruptMarkerSuffix = ".corrupt"

// failOnBadTable marks the database as failed. Badger may go on to read the table, so this method
// also makes every compaction fail from now on, by taking the manifest file away from Badger.
//
// A few kinds of damage make an unpatched Badger panic before it compares a block's checksum. That
// ends the process, but changes no table, and the marker file makes the next start report the
// corruption.
func (d *DB) failOnBadTable(path string, problem error) {
	d.failOnce.Do(func() {
		d.withheldManifest = d.swapManifestFile(nil)
		d.markCorrupt(path, problem)
	})
}

// markCorrupt writes a table's marker file, and then sets Err and CorruptionErr.
func (d *DB) markCorrupt(path string, problem error) {
	// If the marker is lost, the corruption is found again at the table's next use.
	_ = os.WriteFile(path+corruptMarkerSuffix, nil, 0o600)
	err := fmt.Errorf("%s: %w", path, problem)
	d.log.fail(err)
	d.corruptionErr.Store(&err)
}

// returnManifestFile lets Badger flush its memtables and close after failOnBadTable.
func (d *DB) returnManifestFile() {
	if d.CorruptionErr() != nil && d.withheldManifest != nil {
		stopCompactions(d.DB)
		d.swapManifestFile(d.withheldManifest)
	}
}

// swapManifestFile replaces the file to which Badger appends the changes to its manifest. While the
// file is nil, every change fails.
func (d *DB) swapManifestFile(file *os.File) (previous *os.File) {
	mu := privateField[sync.Mutex](d.DB, "manifest.appendLock")
	mu.Lock()
	defer mu.Unlock()
	// Badger applies even a failed change to its copy of the manifest in memory, so it must never
	// rewrite the file from that copy.
	*privateField[int](d.DB, "manifest.deletionsRewriteThreshold") = math.MaxInt
	current := privateField[*os.File](d.DB, "manifest.fp")
	previous, *current = *current, file
	return previous
}

// privateField returns a pointer to the field of db that has the given dot-separated path. It
// panics if there is no such field of type T.
func privateField[T any](db *badger.DB, path string) *T {
	v := reflect.ValueOf(db)
	for name := range strings.SplitSeq(path, ".") {
		v = reflect.Indirect(v).FieldByName(name)
	}
	return reflect.NewAt(v.Type(), v.Addr().UnsafePointer()).Interface().(*T)
}
