//go:build system

package acceptance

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

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

const serviceUser = 65534 // whom the data directory belongs to

// advised is an appliance that is run as a service is, on copies of one data directory.
type advised struct {
	t       *testing.T
	dir     string // others may read it
	process *appliancetest.Process
}

// command is one of `forebay` on a copy, as a user.
func (a advised) command(data string, user uint32, args ...string) *exec.Cmd {
	c := a.process.Command(args...)
	c.Path = filepath.Join(a.dir, "forebay")
	c.Env = append(c.Env, "FOREBAY_CONFIG="+filepath.Join(a.dir, "forebay.yaml"), "FOREBAY_DATA_DIR="+data, "FOREBAY_HTTP_ADMIN_SOCKET="+data+".sock")
	c.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: user, Gid: user}}
	return c
}

// start reports whether the service gets ready, and what it says.
func (a advised) start(data string) (ready bool, said string) {
	a.t.Helper()
	c := a.command(data, serviceUser, "serve")
	log, err := os.Create(data + ".log")
	must(a.t, "make a log", err)
	defer log.Close()
	c.Stdout, c.Stderr = log, log
	must(a.t, "start", c.Start())
	ended := make(chan error, 1)
	go func() { ended <- c.Wait() }()
	over := false
	appliancetest.Eventually(a.t, time.Minute, "it is ready, or ends", func() bool {
		select {
		case <-ended:
			over = true
		default:
		}
		text, err := os.ReadFile(log.Name())
		must(a.t, "read the log", err)
		said, ready = string(text), bytes.Contains(text, []byte(`"msg":"ready"`))
		return ready || over
	})
	if !over {
		must(a.t, "stop", c.Process.Signal(syscall.SIGTERM))
		<-ended
	}
	return ready, said
}

// copied is a copy of the data directory, with its owners.
func (a advised) copied(from, name string) string {
	a.t.Helper()
	to := filepath.Join(a.dir, name)
	out, err := exec.Command("cp", "-a", "--sparse=always", from, to).CombinedOutput()
	must(a.t, "copy "+string(out), err)
	return to
}

// TestWhatErrorsAdvise damages a data directory as disks and people do. The next start refuses, and leaves all as it
// was. Each command that it names leads to one that is ready, whether root runs it or the service's user.
func TestWhatErrorsAdvise(t *testing.T) {
	testenv.RequireRoot(t)
	t.Parallel()
	a := advised{t: t, dir: t.TempDir()}
	must(t, "let others in", os.Chmod(filepath.Dir(a.dir), 0o755))
	a.process = appliancetest.StartProcess(t, filepath.Join(a.dir, "data"))
	out, err := exec.Command("cp", appliancetest.Binary(t), filepath.Join(a.dir, "forebay")).CombinedOutput()
	must(t, "copy the binary "+string(out), err)
	must(t, "write a configuration", os.WriteFile(filepath.Join(a.dir, "forebay.yaml"), []byte("node: 1\n"), 0o644))
	for part := range 2 { // the first half is in a table, the second in a log file
		sendAll(appliancetest.NewLedger(), a.process.Target(), makeSubmissions(fmt.Sprint(part, "-"), 1, make([]int, 100), message.NumPriorities), 4)
		c := a.process.Admin()
		appliancetest.WaitUntilDrained(t, c)
		c.Close()
		if part == 0 {
			out, err := a.process.Command("backup", filepath.Join(a.dir, "backup")).CombinedOutput()
			must(t, "back up "+string(out), err)
			a.process.Signal(syscall.SIGTERM)
			must(t, "stop", a.process.Wait())
			a.process.Start()
		}
	}
	a.process.Kill()
	must(t, "give the data to the service", filepath.WalkDir(a.dir, func(path string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		return os.Chown(path, serviceUser, serviceUser)
	}))

	flipped := func(part string) func(string) error {
		return func(data string) error {
			names, _ := filepath.Glob(filepath.Join(data, part, "0*.mem"))
			for _, name := range names {
				text, err := os.ReadFile(name)
				if n := len(badgerfile.TrimTrailingZeros(text)); err != nil || n > 0 {
					text[n/2] ^= 1
					return os.WriteFile(name, text, 0o600)
				}
			}
			return fmt.Errorf("no log file among %v", names)
		}
	}
	for name, damage := range map[string]func(data string) error{
		"a-bit-of-the-log":   flipped("wal/db"),
		"a-bit-of-the-store": flipped("store"),
		"no-store":           func(data string) error { return os.RemoveAll(filepath.Join(data, "store")) },
		"a-cut-manifest":     func(data string) error { return os.Truncate(filepath.Join(data, "store/MANIFEST"), 8) },
	} {
		damaged := a.copied(filepath.Join(a.dir, "data"), name)
		must(t, name, damage(damaged))
		tables, _ := filepath.Glob(damaged + "/store/*.sst")
		ready, said := a.start(damaged)
		if left, _ := filepath.Glob(damaged + "/store/*.sst"); ready || len(left) != len(tables) {
			t.Errorf("%s: ready is %v, and of the tables %v there are %v", name, ready, tables, left)
		}
		advice := regexp.MustCompile("`forebay ((?:wal salvage|restore)[^`]*)`").FindAllStringSubmatch(said, -1)
		if len(advice) == 0 {
			t.Errorf("%s: no command is named: %s", name, said)
		}
		for i, command := range advice {
			for _, user := range []uint32{0, serviceUser} {
				data := a.copied(damaged, fmt.Sprint(name, i, "-", user))
				args := strings.Fields(strings.Replace(command[1], "FILE", filepath.Join(a.dir, "backup"), 1))
				out, err := a.command(data, user, args...).CombinedOutput()
				if err != nil || !bytes.Contains(out, []byte("start the appliance")) {
					t.Errorf("%s: %v as %d: %v\n%s", name, args, user, err, out)
				}
				if ready, said := a.start(data); !ready {
					t.Errorf("%s: after %v as %d: %s", name, args, user, said)
				}
			}
		}
	}

	// What root has spoiled is not empty.
	must(t, "take the log away from the service", os.Chown(filepath.Join(a.dir, "data/wal"), 0, 0))
	if ready, said := a.start(filepath.Join(a.dir, "data")); ready || strings.Contains(said, "empty") || !strings.Contains(said, "`chown -R 65534:65534 ") {
		t.Errorf("with a log that it may not read: %s", said)
	}
}
