//go:build system

package operations

import (
	"bytes"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

const serviceUID = 65534 // UID and GID that own the data directory

// systemServiceFixture runs Forebay as an unprivileged OS user, like a system service. It prepares
// one data directory, and the service then runs on copies of that directory.
type systemServiceFixture struct {
	t       *testing.T
	dir     string // a directory that all OS users can read
	process *appliancetest.Process
}

// command returns a `forebay` command that runs as the given user on dataDir.
func (s systemServiceFixture) command(dataDir string, uid uint32, args ...string) *exec.Cmd {
	c := s.process.Command(args...)
	c.Path = filepath.Join(s.dir, "forebay")
	c.Env = append(c.Env, "FOREBAY_CONFIG="+filepath.Join(s.dir, "forebay.yaml"), "FOREBAY_DATA_DIR="+dataDir,
		"FOREBAY_HTTP_ADMIN_SOCKET="+dataDir+".sock")
	c.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: uid, Gid: uid}}
	return c
}

// startAndStop starts the service on dataDir and then stops the service. ready is true if the
// service became ready, and output is the service's log output.
func (s systemServiceFixture) startAndStop(dataDir string) (ready bool, output string) {
	s.t.Helper()
	c := s.command(dataDir, serviceUID, "serve")
	log, err := os.Create(dataDir + ".log")
	must(s.t, "create the log file", err)
	defer log.Close()
	c.Stdout, c.Stderr = log, log
	must(s.t, "start", c.Start())
	exitErr := make(chan error, 1)
	go func() { exitErr <- c.Wait() }()
	exited := false
	appliancetest.Eventually(s.t, time.Minute, "the service becomes ready or exits", func() bool {
		select {
		case <-exitErr:
			exited = true
		default:
		}
		text, err := os.ReadFile(log.Name())
		must(s.t, "read the log", err)
		output, ready = string(text), bytes.Contains(text, []byte(`"msg":"ready"`))
		return ready || exited
	})
	if !exited {
		must(s.t, "stop", c.Process.Signal(syscall.SIGTERM))
		<-exitErr
	}
	return ready, output
}

// copyDataDir copies a data directory, preserving file ownership, and returns the path of the copy.
func (s systemServiceFixture) copyDataDir(from, name string) string {
	s.t.Helper()
	to := filepath.Join(s.dir, name)
	out, err := exec.Command("cp", "-a", "--sparse=always", from, to).CombinedOutput()
	must(s.t, "copy "+string(out), err)
	return to
}

// TestSuggestedCommandsRepairCorruptDataDir corrupts a data directory in ways that a failing disk
// or an operator's mistake could. The node's next start must fail, and must not delete any of the
// store's tables. The error message suggests commands. Each of them must let the node start again,
// whether root or the service user runs the command.
func TestSuggestedCommandsRepairCorruptDataDir(t *testing.T) {
	testenv.RequireRoot(t)
	t.Parallel()
	s := systemServiceFixture{t: t, dir: t.TempDir()}
	must(t, "make the directory accessible to other users", os.Chmod(filepath.Dir(s.dir), 0o755))
	s.process = appliancetest.StartProcess(t, filepath.Join(s.dir, "data"))
	out, err := exec.Command("cp", appliancetest.BinaryPath(t), filepath.Join(s.dir, "forebay")).CombinedOutput()
	must(t, "copy the binary "+string(out), err)
	must(t, "write a configuration", os.WriteFile(filepath.Join(s.dir, "forebay.yaml"), []byte("node: 1\n"), 0o644))
	// Send the messages in two parts. Part 0 ends up in an SST file, and part 1 in a memtable file.
	for part := range 2 {
		acceptance.SendAll(appliancetest.NewSubmissionLedger(), s.process.Target(),
			acceptance.MakeSubmissions(fmt.Sprint(part, "-"), 1, make([]int, 100), message.NumPriorities), 4)
		c := s.process.Admin()
		appliancetest.WaitUntilDrained(t, c)
		c.Close()
		if part == 0 {
			out, err := s.process.Command("backup", filepath.Join(s.dir, "backup")).CombinedOutput()
			must(t, "back up "+string(out), err)
			s.process.Signal(syscall.SIGTERM)
			must(t, "stop", s.process.Wait())
			s.process.Start()
		}
	}
	s.process.Kill()
	must(t, "change the owner to the service user",
		filepath.WalkDir(s.dir, func(path string, _ fs.DirEntry, err error) error {
			if err != nil {
				return err
			}
			return os.Chown(path, serviceUID, serviceUID)
		}))

	flipBitInComponent := func(part string) func(string) error {
		return func(data string) error {
			names, _ := filepath.Glob(filepath.Join(data, part, "0*.mem"))
			for _, name := range names {
				text, err := os.ReadFile(name)
				if n := len(badgerfile.TrimTrailingZeros(text)); err != nil || n > 0 {
					text[n/2] ^= 1
					return os.WriteFile(name, text, 0o600)
				}
			}
			return fmt.Errorf("no nonempty memtable file among %v", names)
		}
	}
	for name, corrupt := range map[string]func(data string) error{
		"bit-flip-in-wal":    flipBitInComponent("wal/db"),
		"bit-flip-in-store":  flipBitInComponent("store"),
		"missing-store":      func(data string) error { return os.RemoveAll(filepath.Join(data, "store")) },
		"truncated-manifest": func(data string) error { return os.Truncate(filepath.Join(data, "store/MANIFEST"), 8) },
	} {
		corruptDir := s.copyDataDir(filepath.Join(s.dir, "data"), name)
		must(t, name, corrupt(corruptDir))
		tables, _ := filepath.Glob(corruptDir + "/store/*.sst")
		ready, output := s.startAndStop(corruptDir)
		if remainingTables, _ := filepath.Glob(corruptDir + "/store/*.sst"); ready ||
			len(remainingTables) != len(tables) {
			t.Errorf("%s: ready is %v, want false; tables before the start: %v, after: %v",
				name, ready, tables, remainingTables)
		}
		suggestions := regexp.MustCompile("`forebay ((?:wal salvage|restore)[^`]*)`").FindAllStringSubmatch(output, -1)
		if len(suggestions) == 0 {
			t.Errorf("%s: the error suggests no command: %s", name, output)
		}
		for i, command := range suggestions {
			for _, uid := range []uint32{0, serviceUID} {
				data := s.copyDataDir(corruptDir, fmt.Sprint(name, i, "-", uid))
				args := strings.Fields(strings.Replace(command[1], "FILE", filepath.Join(s.dir, "backup"), 1))
				out, err := s.command(data, uid, append(args, "--yes")...).CombinedOutput()
				if err != nil || !bytes.Contains(out, []byte("start the node")) {
					t.Errorf("%s: %v as %d: %v\n%s", name, args, uid, err, out)
				}
				if ready, output := s.startAndStop(data); !ready {
					t.Errorf("%s: after %v as %d: %s", name, args, uid, output)
				}
			}
		}
	}

	// A WAL directory that belongs to root must be reported as a permission problem, not as empty.
	must(t, "change the WAL's owner to root", os.Chown(filepath.Join(s.dir, "data/wal"), 0, 0))
	if ready, output := s.startAndStop(filepath.Join(s.dir, "data")); ready || strings.Contains(output, "empty") ||
		!strings.Contains(output, "`chown -R 65534:65534 ") {
		t.Errorf("output with an unreadable WAL: %s", output)
	}
}
