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
	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/config"
	"forebay/appliance/recovery"
	"forebay/appliance/testenv"
	"forebay/appliance/testenv/sim"
	"forebay/sink/sinktest"
	"forebay/wal"
)

// dataDirs are data directories of stopped appliances with the embedded store.
type dataDirs struct {
	now, lastWeek, other string // other is of node 2
	backup               string // of last week
	holds                appliance.Holding
}

// makeDataDirs creates the directories below root.
func makeDataDirs(t *testing.T, root string) (d dataDirs) {
	send := func(n *appliancetest.Node, stored int) {
		for range stored {
			n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=10")
		}
		later := time.Now().Add(24 * time.Hour).UTC().Format(time.RFC3339)
		n.Submit(`{"channel":"archive","body":"waits","send_at":"` + later + `"}`)
	}
	first := appliancetest.Start(t)
	send(first, 3)
	d.backup = filepath.Join(root, "backup.zip")
	first.BackUp(d.backup)
	must(t, "stop", first.Stop())

	d.now, d.lastWeek = filepath.Join(root, "now"), filepath.Join(root, "last-week")
	c := appliancetest.DefaultConfig(d.now)
	_, err := recovery.Restore(context.Background(), c, recovery.RestoreOptions{BackupFile: d.backup}) // so there is a snapshot, too
	must(t, "restore", err)
	n := appliancetest.StartWithConfig(t, c)
	send(n, 2)
	must(t, "stop", n.Stop())
	appliancetest.CopyDir(t, d.now, d.lastWeek)
	n = appliancetest.StartWithConfig(t, c)
	_, err = n.Admin.CreateAccount(context.Background(), cluster.CreateAccountRequest{ID: "newcomer", Plan: "development"})
	must(t, "make an account", err)
	send(n, 4)
	must(t, "stop", n.Stop())

	other := appliancetest.Start(t, func(c *config.Config) { c.NodeID = 2 })
	send(other, 1)
	must(t, "stop", other.Stop())
	d.other = filepath.Join(root, "other")
	appliancetest.CopyDir(t, other.DataDir(), d.other)
	d.holds = appliance.Holding{Accounts: 2, Last: 12, Accounted: 12}
	return d
}

// memoryDir is in memory where there is such a place: what is tested is not the disk,
// whose syncs would take most of the time.
func memoryDir(t *testing.T) string {
	t.Helper()
	base := "/dev/shm"
	if info, err := os.Stat(base); err != nil || !info.IsDir() {
		base = ""
	}
	dir, err := os.MkdirTemp(base, "forebay-") // a short path, for the admin socket
	must(t, "make a directory", err)
	t.Cleanup(func() { must(t, "remove it", os.RemoveAll(dir)) })
	return dir
}

// TestPartsOfADataDirectory removes and empties every file and folder of a data directory,
// and exchanges every folder, one at a time. The next start has everything, or refuses and names a
// command. After that command it starts, and gives out no number again.
func TestPartsOfADataDirectory(t *testing.T) {
	t.Parallel()
	var d dataDirs
	root := memoryDir(t)
	sim.Run(t, func(t *testing.T) { d = makeDataDirs(t, root) })
	donors := map[string]string{"of another node": d.other, "of last week": d.lastWeek}
	damages := map[string]func(path, rel string) error{
		"removed": func(path, _ string) error { return os.RemoveAll(path) },
		"emptied": func(path, _ string) error {
			if info, err := os.Stat(path); err != nil || !info.IsDir() {
				return errors.Join(err, os.Truncate(path, 0))
			}
			return errors.Join(os.RemoveAll(path), os.Mkdir(path, 0o700))
		},
		"of another node": func(path, rel string) error { return replaceBy(path, filepath.Join(d.other, rel)) },
		"of last week":    func(path, rel string) error { return replaceBy(path, filepath.Join(d.lastWeek, rel)) },
	}
	type corruptPath struct{ rel, damage string }
	var cases, badgerCases []corruptPath
	err := filepath.WalkDir(d.now, func(path string, e fs.DirEntry, err error) error {
		rel, _ := filepath.Rel(d.now, path)
		if err != nil || rel == "." || !e.IsDir() && !e.Type().IsRegular() {
			return err
		}
		for _, name := range slices.Sorted(maps.Keys(damages)) {
			if donor, exchanged := donors[name]; exchanged {
				if !e.IsDir() && strings.Contains(rel, "/") {
					continue // nobody exchanges single files of a database
				}
				if _, err := os.Stat(filepath.Join(donor, rel)); errors.Is(err, fs.ErrNotExist) {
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
	// Badger's own files are most of the cases, and alike. Only the soak tier damages all of them.
	order := rand.New(rand.NewPCG(testenv.Seed(t), 0)).Perm(len(badgerCases))
	for _, i := range order[:testenv.Rounds(4, len(order))] {
		cases = append(cases, badgerCases[i])
	}
	for _, tc := range cases {
		t.Run(tc.rel+" "+tc.damage, func(t *testing.T) {
			t.Parallel()
			dir := filepath.Join(memoryDir(t), "data")
			appliancetest.CopyDir(t, d.now, dir)
			must(t, "damage it", damages[tc.damage](filepath.Join(dir, tc.rel), tc.rel))
			c := appliancetest.DefaultConfig(dir)
			c.Memory.Limit, c.HTTP.MaxBodyBytes = 192*config.MiB, 64*config.KiB // small memtables make a start cheaper
			sim.Run(t, func(t *testing.T) {
				time.Sleep(time.Hour) // every simulation begins at the same time, also the one that wrote the data
				d.startOrMend(t, c)
			})
		})
	}
}

func replaceBy(path, other string) error {
	out, err := exec.Command("cp", "-a", "--sparse=always", other, path+".other").CombinedOutput()
	if err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return errors.Join(os.RemoveAll(path), os.Rename(path+".other", path))
}

var restoreAdvice = regexp.MustCompile("`forebay restore (FILE )?--component (raft|wal|store)( --empty| --as-is)?( --yes-lose-accounts)?`")

func (d dataDirs) startOrMend(t *testing.T, c config.Config) {
	t.Helper()
	got, err := d.start(t, c, d.holds.Accounts)
	if err == nil {
		if got != d.holds {
			t.Fatalf("it starts with %+v, want %+v", got, d.holds)
		}
		return
	}
	t.Logf("refused: %v", err)
	advice := restoreAdvice.FindAllStringSubmatch(err.Error(), -1)
	salvage := strings.Contains(err.Error(), "`forebay wal salvage`")
	if len(advice) == 0 && !salvage {
		t.Fatal("no command is named")
	}
	whole := c.DataDir
	if salvage {
		c.DataDir = whole + "-salvaged"
		appliancetest.CopyDir(t, whole, c.DataDir)
		_, err := wal.Salvage(c.WALDir())
		must(t, "salvage", err)
		d.goesOn(t, c, "salvage")
	}
	for i, a := range advice {
		r := recovery.RestoreOptions{Part: a[2], Empty: a[3] == " --empty", AsIs: a[3] == " --as-is", LoseAccounts: a[4] != ""}
		if a[1] != "" {
			r.BackupFile = d.backup
		}
		c.DataDir = fmt.Sprint(whole, "-", i)
		appliancetest.CopyDir(t, whole, c.DataDir)
		_, err := recovery.Restore(context.Background(), c, r)
		must(t, a[0], err)
		d.goesOn(t, c, a[0])
	}
}

// goesOn starts once more, and wants the log behind every number that was given out.
func (d dataDirs) goesOn(t *testing.T, c config.Config, after string) {
	t.Helper()
	got, err := d.start(t, c, 0)
	if err != nil {
		t.Errorf("after %s: %v", after, err)
	} else if got.Last < d.holds.Last {
		t.Errorf("after %s it goes on at %d, and has given out %d", after, got.Last, d.holds.Last)
	}
}

func (d dataDirs) start(t *testing.T, c config.Config, accounts int) (h appliance.Holding, err error) {
	c.HTTP.AdminSocket = filepath.Join(c.DataDir, "a.sock")
	a, err := newAppliance(t, c)
	if err != nil {
		return h, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	h, err = a.Holding(ctx, accounts)
	return h, errors.Join(err, a.Close())
}

// newAppliance creates an appliance in the simulation of t, and does not run it.
func newAppliance(t *testing.T, c config.Config) (*appliance.Appliance, error) {
	return appliance.New(appliance.Options{Config: c, Network: sim.NetworkOf(t).Host(appliancetest.HostName(c.NodeID)), DisableFileWatch: true})
}

// TestNumbersGoOnBehindTheDatabase: a new data directory of a node that there was before,
// and a log that begins anew, give out no number that the database has. The embedded store
// may come and go with the database.
func TestNumbersGoOnBehindTheDatabase(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		pg := sinktest.StartPostgres(t)
		c := appliancetest.DefaultConfig(filepath.Join(t.TempDir(), "data"))
		appliancetest.WithPostgres(pg.URL())(&c)
		send := func(n *appliancetest.Node) {
			t.Helper()
			for range 3 {
				n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=10")
			}
		}
		replaced := func(while func(*appliancetest.Node)) {
			t.Helper()
			c.DataDir = filepath.Join(t.TempDir(), "data")
			c.HTTP.AdminSocket = filepath.Join(t.TempDir(), "a.sock")
			n := appliancetest.StartWithConfig(t, c)
			while(n)
			appliancetest.CheckNoneMissing(t, n.Admin)
			must(t, "stop", n.Stop())
		}
		replaced(send)
		replaced(send)
		pg.Stop(sinktest.StopFast)
		replaced(func(n *appliancetest.Node) { // the database can't say how far the numbers have come
			for range 3 {
				n.Submit(`{"channel":"archive","body":"b"}`)
			}
			pg.Start()
			appliancetest.WaitUntilDrained(t, n.Admin)
		})
		replaced(send)

		must(t, "lose the log", os.RemoveAll(c.WALDir()))
		if _, err := newAppliance(t, c); err == nil || !strings.Contains(err.Error(), "`forebay restore --component wal --empty`") {
			t.Errorf("without its log: %v", err)
		}
		_, err := recovery.Restore(t.Context(), c, recovery.RestoreOptions{Part: "wal", Empty: true})
		must(t, "begin the log anew", err)
		n := appliancetest.StartWithConfig(t, c)
		send(n)
		must(t, "stop", n.Stop())

		for i := range 2 { // back and forth
			without := c
			without.Database.URL = ""
			_, err := recovery.Restore(t.Context(), without, recovery.RestoreOptions{Part: "store", Empty: i == 0, AsIs: i > 0})
			must(t, "go on without the database", err)
			n = appliancetest.StartWithConfig(t, without)
			send(n)
			must(t, "stop", n.Stop())
			n = appliancetest.StartWithConfig(t, c)
			send(n)
			appliancetest.CheckNoneMissing(t, n.Admin)
			must(t, "stop", n.Stop())
		}
		numbers := map[uint64]bool{}
		rows := appliancetest.PostgresRows(t, pg.URL())
		for _, row := range append(rows, appliancetest.EmbeddedRows(t, c.DataDir)...) {
			if numbers[row.Seq] {
				t.Errorf("number %d stands for two messages", row.Seq)
			}
			numbers[row.Seq] = true
		}
		if len(numbers) != 27 {
			t.Errorf("%d messages are stored, want 27", len(numbers))
		}
	})
}
