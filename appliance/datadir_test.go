package appliance_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal"
)

// currentDir and olderDir are data directories of node 1; otherNodeDir is that of node 2.
type dataDirFixture struct {
	currentDir, olderDir, otherNodeDir string
	// backupPath is the path of a backup of node 1. The backup was taken before the data
	// directories d.currentDir and d.olderDir were created.
	backupPath string
	wantState  appliance.RecoveredState
}

// makeDataDirs runs and stops a few nodes, and returns their data directories, which are under
// root.
func makeDataDirs(t *testing.T, root string) (d dataDirFixture) {
	storeMessages := func(n *appliancetest.Node, wantStoredCount int) {
		for range wantStoredCount {
			n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=10")
		}
		sendAt := time.Now().Add(24 * time.Hour).UTC().Format(time.RFC3339)
		n.Submit(`{"channel":"archive","body":"waits","send_at":"` + sendAt + `"}`)
	}
	firstNode := appliancetest.Start(t)
	storeMessages(firstNode, 3)
	d.backupPath = filepath.Join(root, "backup.zip")
	firstNode.BackUp(d.backupPath)
	must(t, "stop", firstNode.Stop())

	d.currentDir, d.olderDir = filepath.Join(root, "now"), filepath.Join(root, "last-week")
	c := appliancetest.DefaultConfig(d.currentDir)
	// Create the data directory by restoring the backup, so that the directory also contains a Raft
	// snapshot.
	_, err := recovery.Restore(context.Background(), c, recovery.RestoreOptions{BackupFile: d.backupPath})
	must(t, "restore", err)
	n := appliancetest.StartWithConfig(t, c)
	storeMessages(n, 2)
	must(t, "stop", n.Stop())
	appliancetest.CopyDir(t, d.currentDir, d.olderDir)
	n = appliancetest.StartWithConfig(t, c)
	_, err = n.Admin.CreateAccount(context.Background(),
		cluster.CreateAccountRequest{ID: "newcomer", Plan: "development"})
	must(t, "create an account", err)
	storeMessages(n, 4)
	must(t, "stop", n.Stop())

	otherNode := appliancetest.Start(t, func(c *config.Config) { c.NodeID = 2 })
	storeMessages(otherNode, 1)
	must(t, "stop", otherNode.Stop())
	d.otherNodeDir = filepath.Join(root, "other")
	appliancetest.CopyDir(t, otherNode.DataDir(), d.otherNodeDir)
	d.wantState = appliance.RecoveredState{AccountCount: 2, LastSeq: 12, FoundMessageCount: 12}
	return d
}

// tmpfsDir returns a temporary directory, on tmpfs if tmpfs is available. These tests do not test
// the disk, and on a real disk they would spend most of their time in fsync.
func tmpfsDir(t *testing.T) string {
	t.Helper()
	parentDir := "/dev/shm"
	if info, err := os.Stat(parentDir); err != nil || !info.IsDir() {
		parentDir = ""
	}
	// Keep the directory name short, because the length of the admin socket's path is limited.
	dir, err := os.MkdirTemp(parentDir, "forebay-")
	must(t, "create a directory", err)
	t.Cleanup(func() { must(t, "remove the directory", os.RemoveAll(dir)) })
	return dir
}

// TestDataDirLossIsDetectedAndRecoverable removes, empties or swaps each file and directory in a
// data directory, one at a time. On its next start, the node must either find all its data, or fail
// with an error that recommends a command. After that command has been run, the node must start and
// must not reuse a sequence number.
func TestDataDirLossIsDetectedAndRecoverable(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	var d dataDirFixture
	root := tmpfsDir(t)
	sim.Run(t, func(t *testing.T) { d = makeDataDirs(t, root) })
	swapDirsByName := map[string]string{"from another node": d.otherNodeDir, "from an older copy": d.olderDir}
	corruptions := map[string]func(path, rel string) error{
		"removed": func(path, _ string) error { return os.RemoveAll(path) },
		"emptied": func(path, _ string) error {
			if info, err := os.Stat(path); err != nil || !info.IsDir() {
				return errors.Join(err, os.Truncate(path, 0))
			}
			return errors.Join(os.RemoveAll(path), os.Mkdir(path, 0o700))
		},
		"from another node": func(path, rel string) error {
			return replaceDirWithCopy(path, filepath.Join(d.otherNodeDir, rel))
		},
		"from an older copy": func(path, rel string) error {
			return replaceDirWithCopy(path, filepath.Join(d.olderDir, rel))
		},
	}
	type corruptPath struct{ rel, corruption string }
	var cases, badgerCases []corruptPath
	err := filepath.WalkDir(d.currentDir, func(path string, e fs.DirEntry, err error) error {
		rel, _ := filepath.Rel(d.currentDir, path)
		if err != nil || rel == "." || !e.IsDir() && !e.Type().IsRegular() {
			return err
		}
		for _, name := range slices.Sorted(maps.Keys(corruptions)) {
			if source, isSwap := swapDirsByName[name]; isSwap {
				if !e.IsDir() && strings.Contains(rel, "/") {
					// Skip this case: an operator is unlikely to swap a single file inside a
					// database directory.
					continue
				}
				if _, err := os.Stat(filepath.Join(source, rel)); errors.Is(err, fs.ErrNotExist) {
					continue
				}
			}
			if parent := filepath.Dir(rel); parent == "store" || parent == "wal/db" {
				badgerCases = append(badgerCases, corruptPath{rel, name})
			} else {
				cases = append(cases, corruptPath{rel, name})
			}
		}
		return nil
	})
	must(t, "walk", err)
	// The cases that damage Badger's files are numerous and behave alike, so test only four of
	// them, chosen at random. A soak run tests all of them.
	caseOrder := rand.New(rand.NewPCG(testenv.Seed(t), 0)).Perm(len(badgerCases))
	for _, i := range caseOrder[:testenv.IterationCount(4, len(caseOrder))] {
		cases = append(cases, badgerCases[i])
	}
	for _, tc := range cases {
		t.Run(tc.rel+" "+tc.corruption, func(t *testing.T) {
			t.Parallel()
			dir := filepath.Join(tmpfsDir(t), "data")
			appliancetest.CopyDir(t, d.currentDir, dir)
			must(t, "corrupt the data directory", corruptions[tc.corruption](filepath.Join(dir, tc.rel), tc.rel))
			c := appliancetest.DefaultConfig(dir)
			// A low memory limit gives small memtables, which make each start of the node cheaper.
			c.Memory.Limit, c.HTTP.MaxBodyBytes = 192*config.MiB, 64*config.KiB
			sim.Run(t, func(t *testing.T) {
				// Move the virtual clock past the timestamps in the data directory. The data was
				// written by an earlier simulation, and every simulation starts at the same virtual
				// time.
				time.Sleep(time.Hour)
				d.checkNodeStartsOrRecovers(t, c)
			})
		})
	}
}

func replaceDirWithCopy(path, sourcePath string) error {
	out, err := exec.Command("cp", "-a", "--sparse=always", sourcePath, path+".other").CombinedOutput()
	if err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return errors.Join(os.RemoveAll(path), os.Rename(path+".other", path))
}

var restoreAdvicePattern = regexp.MustCompile(
	"`forebay restore (FILE )?--component (raft|wal|store)( --empty| --as-is)?( --yes-lose-accounts)?`")

func (d dataDirFixture) checkNodeStartsOrRecovers(t *testing.T, c config.Config) {
	t.Helper()
	got, err := d.startAndReadRecoveredState(t, c, d.wantState.AccountCount)
	if err == nil {
		if got != d.wantState {
			t.Fatalf("the node started with %+v, want %+v", got, d.wantState)
		}
		return
	}
	t.Logf("startup failed: %v", err)
	advice := restoreAdvicePattern.FindAllStringSubmatch(err.Error(), -1)
	suggestsSalvage := strings.Contains(err.Error(), "`forebay wal salvage`")
	if len(advice) == 0 && !suggestsSalvage {
		t.Fatal("the error does not recommend a command")
	}
	originalDir := c.DataDir
	if suggestsSalvage {
		c.DataDir = originalDir + "-salvaged"
		appliancetest.CopyDir(t, originalDir, c.DataDir)
		_, err := wal.Salvage(c.WALDir())
		must(t, "salvage", err)
		d.checkLastSeqNotDecreased(t, c, "salvage")
	}
	for i, a := range advice {
		r := recovery.RestoreOptions{
			Component: a[2], Reinitialize: a[3] == " --empty", AcceptExistingData: a[3] == " --as-is",
			AllowAccountLoss: a[4] != "",
		}
		if a[1] != "" {
			r.BackupFile = d.backupPath
		}
		c.DataDir = fmt.Sprint(originalDir, "-", i)
		appliancetest.CopyDir(t, originalDir, c.DataDir)
		_, err := recovery.Restore(context.Background(), c, r)
		must(t, a[0], err)
		d.checkLastSeqNotDecreased(t, c, a[0])
	}
}

// checkLastSeqNotDecreased starts the node again and checks that the WAL's last sequence number has
// not gone backward. precedingStep names the preceding step in failure messages.
func (d dataDirFixture) checkLastSeqNotDecreased(t *testing.T, c config.Config, precedingStep string) {
	t.Helper()
	got, err := d.startAndReadRecoveredState(t, c, 0)
	if err != nil {
		t.Errorf("after %s: %v", precedingStep, err)
	} else if got.LastSeq < d.wantState.LastSeq {
		t.Errorf("after %s: got last sequence number %d, want at least %d",
			precedingStep, got.LastSeq, d.wantState.LastSeq)
	}
}

func (d dataDirFixture) startAndReadRecoveredState(
	t *testing.T, c config.Config, accounts int,
) (h appliance.RecoveredState, err error) {
	c.HTTP.AdminSocket = filepath.Join(c.DataDir, "a.sock")
	a, err := newAppliance(t, c)
	if err != nil {
		return h, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	h, err = a.WaitForRecoveredState(ctx, accounts)
	return h, errors.Join(err, a.Close())
}

// newAppliance creates a node in t's simulation without running it.
func newAppliance(t *testing.T, c config.Config) (*appliance.Appliance, error) {
	return appliance.New(appliance.Options{
		Config: c, Network: sim.NetworkOf(t).Host(appliancetest.HostName(c.NodeID)), DisableFileWatch: true,
	})
}

// TestSequenceNumbersInDatabaseAreNeverReused checks that a node never reuses a sequence number
// that is in the database. It covers a new data directory, a reinitialized WAL, and a switch
// between the embedded store and the database.
func TestSequenceNumbersInDatabaseAreNeverReused(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		c := appliancetest.DefaultConfig(filepath.Join(t.TempDir(), "data"))
		appliancetest.WithPostgres(pg.URL())(&c)
		send := func(n *appliancetest.Node) {
			t.Helper()
			for range 3 {
				n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=10")
			}
		}
		runWithNewDataDir := func(useNode func(*appliancetest.Node)) {
			t.Helper()
			c.DataDir = filepath.Join(t.TempDir(), "data")
			c.HTTP.AdminSocket = filepath.Join(t.TempDir(), "a.sock")
			n := appliancetest.StartWithConfig(t, c)
			useNode(n)
			appliancetest.CheckNoMessagesMissing(t, n.Admin)
			must(t, "stop", n.Stop())
		}
		adopt := func(n *appliancetest.Node) {
			t.Helper()
			appliancetest.Eventually(t, time.Minute, "the database is rejected", func() bool {
				s, err := n.Admin.Status(t.Context())
				return err == nil && strings.Contains(s.Store.DownReason, "another cluster")
			})
			must(t, "adopt the database", n.Admin.TakeDatabaseOwnership(t.Context()))
		}
		adoptAndSend := func(n *appliancetest.Node) { adopt(n); send(n) }
		runWithNewDataDir(send)
		runWithNewDataDir(adoptAndSend)
		pg.Stop(pgtest.StopFast)
		// The database is down now, so this node starts without knowing the last sequence number in
		// the database.
		runWithNewDataDir(func(n *appliancetest.Node) {
			for range 3 {
				n.Submit(`{"channel":"archive","body":"b"}`)
			}
			pg.Start()
			adopt(n)
			appliancetest.WaitUntilDrained(t, n.Admin)
		})
		runWithNewDataDir(adoptAndSend)

		must(t, "remove the WAL", os.RemoveAll(c.WALDir()))
		if _, err := newAppliance(t, c); err == nil ||
			!strings.Contains(err.Error(), "`forebay restore --component wal --empty`") {
			t.Errorf("without its WAL: got %v, want advice to reinitialize it", err)
		}
		_, err := recovery.Restore(t.Context(), c, recovery.RestoreOptions{Component: "wal", Reinitialize: true})
		must(t, "reinitialize the WAL", err)
		n := appliancetest.StartWithConfig(t, c)
		send(n)
		must(t, "stop", n.Stop())

		for i := range 2 { // each iteration switches to the embedded store and back to PostgreSQL
			configWithoutDatabase := c
			configWithoutDatabase.Database.URL = ""
			_, err := recovery.Restore(t.Context(), configWithoutDatabase,
				recovery.RestoreOptions{Component: "store", Reinitialize: i == 0, AcceptExistingData: i > 0})
			must(t, "continue without the database", err)
			n = appliancetest.StartWithConfig(t, configWithoutDatabase)
			send(n)
			must(t, "stop", n.Stop())
			if i > 0 { // The database takes no second copy.
				_, err = recovery.Restore(t.Context(), c,
					recovery.RestoreOptions{Component: "store", Reinitialize: true})
				must(t, "discard the embedded store", err)
			}
			n = appliancetest.StartWithConfig(t, c)
			send(n)
			if i == 0 {
				appliancetest.CheckNoMessagesMissing(t, n.Admin)
			} else if v, err := n.Admin.Verify(t.Context(), time.Time{}); v.MissingCount != 3 {
				t.Errorf("verify: got %+v, %v; want the three discarded sequence numbers to stay unused", v, err)
			}
			must(t, "stop", n.Stop())
		}
		seenSeqs := map[uint64]bool{}
		rows := appliancetest.PostgresRows(t, pg.URL())
		for _, row := range rows {
			if seenSeqs[row.Seq] {
				t.Errorf("sequence number %d is used by two messages", row.Seq)
			}
			seenSeqs[row.Seq] = true
		}
		if len(seenSeqs) != 24 {
			t.Errorf("got %d stored messages, want 24", len(seenSeqs))
		}
	})
}
