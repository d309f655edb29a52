package wal

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/dgraph-io/badger/v4"
	"go.uber.org/goleak"

	"forebay/appliance/test/testenv"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// childRoleEnvVar is the environment variable that selects the role of this test binary when it
// runs as a child process. A test uses a child process if the test has to kill the process, or if
// Badger may terminate the process.
const childRoleEnvVar = "FOREBAY_WAL_CHILD"

func TestMain(m *testing.M) {
	roles := map[string]func() error{"write": runWriterChild, "open": runWALOpenerChild}
	if run := roles[os.Getenv(childRoleEnvVar)]; run != nil {
		if err := run(); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(3)
		}
		os.Exit(0)
	}
	// Each rapid check opens WALs, so rapid's default of 100 checks would take minutes. Run 10
	// checks normally, and 200 in a long test run. The command line is parsed later, so an explicit
	// -rapid.checks flag overrides this value.
	if err := flag.Set("rapid.checks", strconv.Itoa(testenv.IterationCount(10, 200))); err != nil {
		panic(err)
	}
	debug.SetGCPercent(300) // collect less often, because every WAL allocates large, short-lived buffers
	goleak.VerifyTestMain(m,
		// Badger leaks these goroutines when it fails to open a database.
		goleak.IgnoreAnyFunction("github.com/dgraph-io/badger/v4.(*DB).monitorCache"),
		goleak.IgnoreAnyFunction("github.com/dgraph-io/ristretto/v2/z.(*AllocatorPool).freeupAllocators"))
}

// childCommand returns a command that runs this test binary in the given role, with additional
// environment variables.
func childCommand(t testing.TB, role string, env ...string) *exec.Cmd {
	t.Helper()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(self)
	cmd.Env = append(append(os.Environ(), childRoleEnvVar+"="+role), env...)
	return cmd
}

// tempDir returns a temporary directory, on tmpfs if possible. Most tests do not need a real disk,
// and on a real disk they would spend most of their time in fsync.
func tempDir(t testing.TB) string {
	t.Helper()
	// In containers, /dev/shm often has only 64 MiB.
	if free, err := badgerfile.FreeBytes("/dev/shm"); err != nil || free < 2<<30 {
		return t.TempDir()
	}
	dir, err := os.MkdirTemp("/dev/shm", "forebay-wal-")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() {
		if err := os.RemoveAll(dir); err != nil {
			t.Error(err)
		}
	})
	return dir
}

// testConfig returns a configuration for tests on virtual time. Its memtables are small, so that a
// few MiB of messages cause flushes and compactions.
func testConfig(t testing.TB) Config {
	return Config{Dir: filepath.Join(tempDir(t), "wal"), Node: 7, MemTableSize: 1 << 20}
}

// tinyMemTableSize is the memtable size for tests that open many WALs. A small size speeds up Open
// and Close, which spend most of their time preallocating disk space for 16 memtables.
const tinyMemTableSize = 256 << 10

func tinyMemTableConfig(t testing.TB) Config {
	cfg := testConfig(t)
	cfg.MemTableSize = tinyMemTableSize
	return cfg
}

// realTimeConfig returns a configuration for tests that cannot run on virtual time. Its commit
// timeout is long, so that an overloaded machine is not mistaken for a hung disk.
func realTimeConfig(dir string, memTableSize int64) Config {
	return Config{Dir: dir, Node: 7, MemTableSize: memTableSize, CommitTimeout: time.Hour}
}

func mustOpen(t testing.TB, cfg Config) *Log {
	t.Helper()
	l, err := Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	return l
}

// newTestMaintenanceRunner returns a maintenanceRunner that runs no background tasks. The test
// calls the runner's methods directly.
func newTestMaintenanceRunner(l *Log) *maintenanceRunner {
	return &maintenanceRunner{log: l}
}

// allocatedBytes returns the disk space allocated to the files under dir.
func allocatedBytes(dir string) (total int64, err error) {
	err = walkAllocatedFiles(dir, func(_ fs.DirEntry, size int64) { total += size })
	return total, err
}

func mustClose(t testing.TB, l *Log) {
	t.Helper()
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
}

func testMessage(i int) *message.Message {
	return &message.Message{Account: "acme", Channel: message.ChannelArchive, Priority: message.Priority(i % 4),
		Body: fmt.Sprintf("message %d", i)}
}

// bigMessage returns a message with a body of about n pseudorandom bytes.
func bigMessage(i, n int) *message.Message {
	m := testMessage(i)
	text := randomHex()
	startOffset := i * 7919 % (len(text) / 2)
	m.Body += " " + text[startOffset:startOffset+n]
	return m
}

// randomHex returns 1 MiB of deterministic pseudorandom hexadecimal digits.
var randomHex = sync.OnceValue(func() string {
	raw := make([]byte, 512<<10)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(raw)
	return hex.EncodeToString(raw)
})

// dequeueAll returns all queued messages. It does not pass them to Log.Complete.
func dequeueAll(t testing.TB, l *Log) (all []message.Entry) {
	t.Helper()
	for l.QueuedCount() > 0 {
		got, err := l.NextBatch(t.Context(), 1000, 0)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, got...)
	}
	return all
}

func mustAppend(t testing.TB, l *Log, m *message.Message) message.Receipt {
	t.Helper()
	r, err := l.Append(t.Context(), m)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

// copyDirSimulatingCrash copies a WAL directory, so that the copy looks as if the process had been
// killed. The copy includes data that is only in the page cache. The caller must not append to the
// WAL during the call. Badger's background goroutines do not have to be stopped.
func copyDirSimulatingCrash(t testing.TB, dir string) string {
	t.Helper()
	to := filepath.Join(tempDir(t), "wal")
	copyTree(t, dir, to)
	return to
}

// copyTree copies a directory. It retries if files were added or removed during the copy, so that
// the result is a consistent snapshot.
func copyTree(t testing.TB, from, to string) {
	t.Helper()
	eventually(t, "the directory is copied without concurrent changes", func() bool {
		before := describeFiles(from)
		if err := os.RemoveAll(to); err != nil {
			t.Fatal(err)
		}
		err := copyTreeOnce(from, to)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			t.Fatal(err)
		}
		return err == nil && before == describeFiles(from)
	})
}

// describeFiles returns a string that lists every file under dir. For files without an extension,
// such as Badger's append-only MANIFEST, the string includes the size and modification time.
func describeFiles(dir string) string {
	var b strings.Builder
	_ = filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return nil
		}
		b.WriteString(path)
		if info, err := d.Info(); err == nil && filepath.Ext(path) == "" {
			fmt.Fprint(&b, info.Size(), info.ModTime())
		}
		return nil
	})
	return b.String()
}

func copyTreeOnce(from, to string) error {
	return filepath.WalkDir(from, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		rel, err := filepath.Rel(from, path)
		if err != nil {
			return err
		}
		target := filepath.Join(to, rel)
		if d.IsDir() {
			return os.MkdirAll(target, 0o700)
		}
		data, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		f, err := os.Create(target)
		if err != nil {
			return err
		}
		_, err = f.Write(badgerfile.TrimTrailingZeros(data))
		return errors.Join(err, f.Truncate(int64(len(data))), f.Close())
	})
}

// fileChecksums returns the SHA-256 of every file under dir, by relative path.
func fileChecksums(t testing.TB, dir string) map[string]string {
	t.Helper()
	sums := map[string]string{}
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		h := sha256.New()
		if _, err := io.Copy(h, f); err != nil {
			return err
		}
		rel, err := filepath.Rel(dir, path)
		sums[rel] = hex.EncodeToString(h.Sum(nil))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return sums
}

// flipBit inverts one bit of a file.
func flipBit(t testing.TB, path string, offset int64, bit int) {
	t.Helper()
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	var b [1]byte
	if _, err := f.ReadAt(b[:], offset); err != nil {
		t.Fatal(err)
	}
	b[0] ^= 1 << bit
	if _, err := f.WriteAt(b[:], offset); err != nil {
		t.Fatal(err)
	}
}

// eventually polls until cond is true. The time limit only guards against a hang.
func eventually(t testing.TB, description string, cond func() bool) {
	t.Helper()
	const limit = 5 * time.Minute
	for start := time.Now(); !cond(); time.Sleep(5 * time.Millisecond) {
		if time.Since(start) > limit {
			t.Fatalf("timed out after %v waiting until %s", limit, description)
		}
	}
}

// expectedMessages holds the messages that a test expects a WAL to contain.
type expectedMessages map[message.ID][]byte // values are payloads

// check returns an error unless got contains exactly the expected messages.
func (h expectedMessages) check(got []message.Entry) error {
	seen := map[message.ID]bool{}
	for _, e := range got {
		want, ok := h[e.ID]
		switch {
		case seen[e.ID]:
			return fmt.Errorf("%s was returned twice", e.ID)
		case !ok:
			return fmt.Errorf("%s was returned, but is complete or was never accepted", e.ID)
		case !bytes.Equal(e.Payload, want):
			return fmt.Errorf("%s has the wrong payload", e.ID)
		}
		seen[e.ID] = true
	}
	if len(seen) != len(h) {
		return fmt.Errorf("only %d of %d messages were returned", len(seen), len(h))
	}
	return nil
}

// checkIDOrderPerPriority returns an error unless the IDs of each priority are in ascending order.
func checkIDOrderPerPriority(got []message.Entry) error {
	var lastIDByPriority [message.NumPriorities]message.ID
	for _, e := range got {
		if p := e.ID.Priority(); e.ID.Compare(lastIDByPriority[p]) <= 0 {
			return fmt.Errorf("%s after %s", e.ID, lastIDByPriority[p])
		} else {
			lastIDByPriority[p] = e.ID
		}
	}
	return nil
}

// encodeTestBlock returns the value of a block with the given key and entries.
func encodeTestBlock(key []byte, entries ...message.Entry) []byte {
	var records []byte
	for _, e := range entries {
		records = appendRecord(records, e)
	}
	return encodeBlock(nil, key, records)
}

// forEachKey calls fn for every key with the given prefix. key and value are valid only during the
// call.
func forEachKey(txn *badger.Txn, prefix byte, fn func(key, value []byte) error) error {
	it := txn.NewIterator(badger.IteratorOptions{Prefix: []byte{prefix}})
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		item := it.Item()
		if err := item.Value(func(v []byte) error { return fn(item.Key(), v) }); err != nil {
			return fmt.Errorf("read key % x: %w", item.Key(), err)
		}
	}
	return nil
}

func backgroundCtx() context.Context { return context.Background() }

func readFile(t testing.TB, path string) []byte {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return data
}

func writeFile(t testing.TB, path string, data []byte) {
	t.Helper()
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
}

// heapBytes returns the size of the live heap after a garbage collection.
func heapBytes() int64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}
