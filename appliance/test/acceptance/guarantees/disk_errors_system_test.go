//go:build system

package guarantees

import (
	"context"
	"encoding/base64"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/wal/badgerfile"
)

// faultPoint is a class of file calls, of which a test fails one.
type faultPoint struct {
	name string
	kind string              // see fileCall
	file string              // a pattern for the path, relative to Badger's directory
	when func(fileCall) bool // nil means always
	// errno is ENOSPC or EIO. The node must outlast a full disk.
	errno    syscall.Errno
	mustStop bool
}

var (
	compactionSyncFault = faultPoint{
		"sync compacted table", "sync", "*.sst", isCompactedTable, syscall.EIO, true}

	badgerFaultPoints = []faultPoint{
		{"extend compacted table", "truncate", "*.sst", isCompactedTable, syscall.EIO, true},
		{"compact on full disk", "sync", "*.sst", isCompactedTable, syscall.ENOSPC, false},
		{"sync manifest in compaction", "sync", "MANIFEST", isCompacting, syscall.EIO, true},
		{"sync manifest in flush", "sync", "MANIFEST", isFlushing, syscall.EIO, true},
		{"write manifest in compaction", "write", "MANIFEST", isCompactionWrite, syscall.EIO, true},
		{"write manifest at any time", "write", "MANIFEST", isExtending, syscall.EIO, true},
		{"sync directory", "sync", ".", nil, syscall.EIO, true},
		{"sync flushed table", "sync", "*.sst", isFlushing, syscall.EIO, true},
		{"extend any table", "truncate", "*.sst", isExtending, syscall.EIO, true},
		{"delete table", "truncate", "*.sst", isDeleting, syscall.EIO, false},
		{"sync log file", "sync", "*.mem", nil, syscall.EIO, true},
		{"extend log file", "truncate", "*.mem", isExtending, syscall.EIO, true},
		{"delete log file", "truncate", "*.mem", isDeleting, syscall.EIO, true},
	}
	// Only the WAL renames a file regularly. Badger renames its manifest after 10,000 tables.
	highWaterFaultPoints = []faultPoint{
		{"write high-water mark", "write", "../.HIGHWATER*", nil, syscall.EIO, false},
		{"sync high-water mark", "sync", "../.HIGHWATER*", nil, syscall.EIO, false},
		{"rename high-water mark", "rename", "../HIGHWATER", nil, syscall.EIO, false},
	}
)

// isFlushing reports whether a full memtable's log file exists next to the current one.
func isFlushing(c fileCall) bool {
	logFiles, _ := filepath.Glob(filepath.Join(filepath.Dir(c.path), "*.mem"))
	return len(slices.DeleteFunc(logFiles, func(path string) bool {
		info, err := os.Stat(path)
		return err != nil || info.Size() == 0
	})) > 1
}

// isCompacting reports whether no memtable is close to full, which rules out a flush. A flush can
// begin before the next log file exists. A log file has twice the size of its memtable.
func isCompacting(c fileCall) bool {
	logFiles, _ := filepath.Glob(filepath.Join(filepath.Dir(c.path), "*.mem"))
	return !slices.ContainsFunc(logFiles, func(path string) bool {
		data, _ := os.ReadFile(path) // the file may be gone
		return len(badgerfile.TrimTrailingZeros(data)) > len(data)*4/10
	})
}

// isCompactionWrite ignores the empty writes of disk.SyncGuard.
func isCompactionWrite(c fileCall) bool { return c.size > 0 && isCompacting(c) }

func isExtending(c fileCall) bool { return c.size > 0 }
func isDeleting(c fileCall) bool  { return c.size == 0 }

// isCompactedTable ignores small tables, which may hold no message.
func isCompactedTable(c fileCall) bool { return c.size > 256<<10 && isCompacting(c) }

var badgerDirs = map[string]string{"wal": "wal/db", "store": "store"}

// TestOneDiskErrorLosesNothing fails one file call of a busy node. The node must then start again
// without any repair, and have every message that it has accepted. The seed chooses a few points;
// the soak tier tries them all.
func TestOneDiskErrorLosesNothing(t *testing.T) {
	t.Parallel()
	r := rand.New(rand.NewPCG(testenv.Seed(t), 0))
	for _, component := range []string{"wal", "store"} {
		points := slices.Clone(badgerFaultPoints)
		if component == "wal" {
			points = append(points, highWaterFaultPoints...)
		}
		r.Shuffle(len(points), func(i, j int) { points[i], points[j] = points[j], points[i] })
		points = append(points[:testenv.IterationCount(3, len(points))], compactionSyncFault)
		for _, point := range points {
			skip := r.IntN(testenv.IterationCount(2, 4))
			t.Run(component+"/"+point.name, func(t *testing.T) {
				t.Parallel()
				run := newDiskErrorRun(t, component)
				run.failOneCall(point, skip)
				must(t, "after the restart", run.restartAndCheck())
			})
		}
	}
}

// TestOneDiskErrorLosesMessagesWithoutPatch is the control. Release 0.4.0 has the same version of
// Badger, unpatched.
func TestOneDiskErrorLosesMessagesWithoutPatch(t *testing.T) {
	t.Parallel()
	build := exec.Command("../../../../packaging/scripts/build-last-release.sh", "binary", "0.4.0")
	build.Stderr = t.Output()
	binary, err := build.Output()
	must(t, "build release 0.4.0", err)
	point := compactionSyncFault
	point.mustStop = false
	for component := range badgerDirs {
		t.Run(component, func(t *testing.T) {
			run := newDiskErrorRun(t, component)
			run.node.SetBinary(strings.TrimSpace(string(binary)))
			run.failOneCall(point, 0)
			err := run.restartAndCheck()
			if err == nil {
				t.Fatal("nothing was lost, so the test cannot detect the bug")
			}
			t.Log(err)
		})
	}
}

type diskErrorRun struct {
	t         *testing.T
	component string // a key of badgerDirs
	node      *appliancetest.Process
	ledger    *appliancetest.SubmissionLedger
}

func newDiskErrorRun(t *testing.T, component string) *diskErrorRun {
	dir, err := filepath.EvalSymlinks(t.TempDir())
	must(t, "resolve the directory", err)
	// Little memory means small memtables, and so early compactions.
	p := appliancetest.NewProcess(t, dir, "FOREBAY_MEMORY_LIMIT=192MiB")
	if component == "wal" {
		p.SetEnv(appliancetest.UnreachableDatabaseSetting) // the WAL has the only copy
	}
	return &diskErrorRun{t, component, p, appliancetest.NewSubmissionLedger()}
}

// failOneCall starts the node, and under load fails the call at point that follows skip others. It
// returns once the node has exited.
func (r *diskErrorRun) failOneCall(point faultPoint, skip int) {
	t, p := r.t, r.node
	accepted := func() int { return r.ledger.Count("202") }
	pattern := filepath.Join(p.DataDir, badgerDirs[r.component], point.file)
	failed := spawnWithFault(t, p, point.errno, func(c fileCall) bool {
		matches, _ := filepath.Match(pattern, c.path)
		matches = matches && c.kind == point.kind
		if matches && accepted() > 10 && (point.when == nil || point.when(c)) {
			skip--
		}
		return skip < 0
	})
	p.WaitUntilReady(time.Minute)
	p.APIKey = p.EnsureDefaultAccount()

	var load sync.WaitGroup
	defer load.Wait()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	seed := testenv.Seed(t)
	load.Go(func() {
		r.ledger.RunLoad(ctx, p.Target(), 2, 20*time.Millisecond, seed, incompressibleSubmission)
	})
	appliancetest.Eventually(t, 3*time.Minute, "a call fails", func() bool {
		return failed.Load() != nil
	})
	before := accepted()
	t.Logf("failed %+v after %d messages", *failed.Load(), before)
	if point.mustStop {
		appliancetest.Eventually(t, time.Minute, "the node stops", p.HasExited)
		if p.Wait() == nil {
			t.Error("the node has exited with code 0")
		}
		return
	}
	appliancetest.Eventually(t, time.Minute, "the node stops or goes on accepting", func() bool {
		return p.HasExited() || accepted() > before+20
	})
	cancel()
	load.Wait()
	p.Signal(syscall.SIGTERM) // The node finishes its compaction first.
	err := p.Wait()
	hasFailed := err != nil || strings.Contains(p.LogTail(), "Badger reported an error")
	if point.errno == syscall.ENOSPC && hasFailed {
		t.Errorf("the node has failed on a full disk: %v", err)
	}
}

func incompressibleSubmission(n int, r *rand.Rand) appliancetest.Submission {
	body := make([]byte, 32<<10+r.IntN(64<<10))
	var seed [32]byte
	copy(seed[:], fmt.Sprint(r.Uint64()))
	_, _ = rand.NewChaCha8(seed).Read(body) // never fails
	return appliancetest.Submission{
		ClientRef: fmt.Sprint(n), Body: base64.StdEncoding.EncodeToString(body)}
}

func (r *diskErrorRun) restartAndCheck() error {
	if out, err := r.node.Output("wal", "verify"); err != nil {
		return fmt.Errorf("verify the WAL: %w: %s", err, out)
	}
	r.node.Start()
	if r.component == "store" {
		c := r.node.Admin()
		defer c.Close()
		appliancetest.WaitUntilDrained(r.t, c)
	}
	return r.ledger.CheckMessageLookups(r.node.Target(), r.ledger.AckedRefsByID(), "")
}
