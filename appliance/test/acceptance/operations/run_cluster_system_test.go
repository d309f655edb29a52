//go:build system

package operations

import (
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/cookiejar"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// runClusterSession is a user with a checkout that has just enough for `make run-cluster`.
type runClusterSession struct {
	t          *testing.T
	dir        string
	firstPort  int
	credential *syscall.Credential // nil for the user who runs the test
}

func newRunClusterSession(t *testing.T, credential *syscall.Credential) *runClusterSession {
	testenv.RequireProgram(t, "make")
	testenv.RequireProgram(t, "curl")
	// Unlike t.TempDir, the path is short enough for Unix sockets, and another user can reach it.
	dir, err := os.MkdirTemp("/tmp", "rc")
	must(t, "create the checkout", err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	out, err := exec.Command("sh", "-ec", `mkdir "$1/bin" "$1/packaging" "$1/tmp"; cp "$2" "$1/bin/forebay"
		cp ../../../../Makefile "$1"; cp -r ../../../../packaging/scripts "$1/packaging"; chmod -R a+rwX "$1"`,
		"sh", dir, appliancetest.BinaryPath(t)).CombinedOutput()
	must(t, "fill the checkout: "+string(out), err)
	return &runClusterSession{t: t, dir: dir, firstPort: findNineFreePorts(), credential: credential}
}

// findNineFreePorts searches between freeport's range and the ephemeral ports, which other tests use.
func findNineFreePorts() (first int) {
	for free := 0; free < 9; free++ {
		if free == 0 {
			first = 20000 + 10*rand.N(1000)
		}
		if l, err := net.Listen("tcp", fmt.Sprint(":", first+free)); err != nil {
			free = -1
		} else {
			l.Close()
		}
	}
	return first
}

func (s *runClusterSession) command(name string, args ...string) *exec.Cmd {
	cmd := exec.Command(name, args...)
	// The user's own settings must not reach the nodes.
	cmd.Dir, cmd.Env = s.dir, append(os.Environ(), "TMPDIR="+s.dir+"/tmp", "FOREBAY_NODE=7", "PGPORT=1")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Credential: s.credential}
	return cmd
}

func (s *runClusterSession) makeCommand(variables ...string) *exec.Cmd {
	args := []string{"--assume-old=build", "run-cluster", "VERSION=test", fmt.Sprint("FIRST_PORT=", s.firstPort)}
	return s.command("make", append(args, variables...)...)
}

// wantNothingLeft looks for files, and for processes in the group that make has led.
func (s *runClusterSession) wantNothingLeft(finished *exec.Cmd) {
	s.t.Helper()
	if files, err := os.ReadDir(s.dir + "/tmp"); err != nil || len(files) > 0 {
		s.t.Errorf("files are left: %v, %v", files, err)
	}
	if syscall.Kill(-finished.Process.Pid, 0) != syscall.ESRCH {
		s.t.Error("processes are left")
	}
	// PostgreSQL's children lead their own process groups, and work in its data directory.
	workingDirs, _ := filepath.Glob("/proc/*/cwd")
	for _, link := range workingDirs {
		if dir, _ := os.Readlink(link); strings.HasPrefix(dir, s.dir+"/") {
			s.t.Errorf("%s is %s", link, dir)
		}
	}
}

// TestRunClusterDoesWhatItPrints enters the printed commands, and then presses Ctrl-C.
func TestRunClusterDoesWhatItPrints(t *testing.T) {
	t.Parallel()
	credentials := map[string]*syscall.Credential{"current user": nil}
	if os.Geteuid() == 0 {
		nobody, err := user.Lookup("nobody")
		must(t, "look up the user", err)
		uid, _ := strconv.Atoi(nobody.Uid)
		gid, _ := strconv.Atoi(nobody.Gid)
		credentials["nobody"] = &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}
	}
	for name, credential := range credentials {
		t.Run(name, func(t *testing.T) { newRunClusterSession(t, credential).followInstructions() })
	}
}

func (s *runClusterSession) followInstructions() {
	t := s.t
	transcript, err := os.Create(s.dir + "/transcript")
	must(t, "create the transcript", err)
	defer transcript.Close()
	output := func() string { text, _ := os.ReadFile(transcript.Name()); return string(text) }
	awaitOutput := func(text string) {
		t.Helper()
		appliancetest.Eventually(t, 3*time.Minute, "the output has "+text, func() bool {
			return strings.Contains(output(), text)
		})
	}
	start := func(cmd *exec.Cmd) (pressCtrlC func()) {
		cmd.Stdout, cmd.Stderr = transcript, transcript
		must(t, "start "+cmd.String(), cmd.Start())
		pressCtrlC = func() {
			if cmd.ProcessState == nil {
				_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGINT)
				_ = cmd.Wait() // make reports the interruption
			}
		}
		t.Cleanup(pressCtrlC)
		return pressCtrlC
	}
	t.Cleanup(func() { t.Logf("output:\n%s", output()) })
	cluster := s.makeCommand()
	stopCluster := start(cluster)
	awaitOutput("Press Ctrl-C")
	printed := func(pattern string) string {
		line := regexp.MustCompile(`(?m)^  ` + pattern + `$`).FindString(output())
		if line == "" {
			t.Fatalf("no printed command matches %s", pattern)
		}
		return line
	}
	enter := func(line string) string {
		t.Helper()
		out, err := s.command("sh", "-c", line).CombinedOutput()
		must(t, line+": "+string(out), err)
		return string(out)
	}
	jar, _ := cookiejar.New(nil)
	browser := &http.Client{Jar: jar, Transport: &http.Transport{DisableKeepAlives: true}}
	wantOK := func(url string) {
		t.Helper()
		resp, err := browser.Get(url)
		must(t, "get "+url, err)
		resp.Body.Close()
		if resp.StatusCode != http.StatusOK {
			t.Errorf("%s: got %s", url, resp.Status)
		}
	}
	wantLoggedInEverywhere := func(linkCount int) {
		t.Helper()
		links := regexp.MustCompile(`(http://\S+/)login\?session=\w+`).FindAllStringSubmatch(output(), -1)
		if len(links) != linkCount {
			t.Fatalf("got %d links, want %d", len(links), linkCount)
		}
		for _, link := range links {
			wantOK(link[0])
		}
		for _, link := range links {
			wantOK(link[1] + "admin/v1/status")
		}
	}
	wantLoggedInEverywhere(3)

	send := printed(`curl .* -d .*`)
	id := regexp.MustCompile(`"id":"[^"]+"`).FindString(enter(send))
	enter(printed(`kill .*`))
	awaitOutput("Node 3 has stopped")
	appliancetest.EventuallyWithSlowPolling(t, time.Minute, "node 1 lists the message as sent", func() bool {
		list := enter(printed(`curl .*Bearer \w+'`))
		return id != "" && strings.Contains(list, id) && strings.Contains(list, `"status":"sent"`)
	})
	stopWatching := start(s.command("sh", "-c", "exec"+printed(`.* --watch`)))
	awaitOutput("unreachable")
	stopWatching()
	enter(printed(`touch .*`))
	awaitOutput("Node 3 is back")
	wantLoggedInEverywhere(4)
	if out := enter(send); !strings.Contains(out, `"status":"accepted"`) {
		t.Errorf("send to the restarted node: %s", out)
	}
	stopCluster()
	s.wantNothingLeft(cluster)
}

func TestRunClusterExplainsWhyItCannotStart(t *testing.T) {
	t.Parallel()
	s := newRunClusterSession(t, nil)
	wantFailure := func(want string, variables ...string) {
		t.Helper()
		cmd := s.makeCommand(variables...)
		if out, err := cmd.CombinedOutput(); err == nil || !strings.Contains(string(out), want) {
			t.Errorf("got %v and %q, want %q", err, out, want)
		}
		s.wantNothingLeft(cmd)
	}
	wantFailure("Install PostgreSQL", "FOREBAY_TEST_POSTGRES=/none")
	wantFailure("did not start", "BIN=false")
	l, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", s.firstPort+8))
	must(t, "occupy a port", err)
	defer l.Close()
	wantFailure(fmt.Sprintf("Port %d is in use", s.firstPort+8))
}
