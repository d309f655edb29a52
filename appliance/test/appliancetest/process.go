package appliancetest

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/test/testenv/freeport"
	"forebay/sink/anomaly/anomalytest"
)

// Process is a node that runs the real forebay binary in a separate process.
type Process struct {
	// Namespace is the network namespace in which the process runs. If it is empty, the process
	// shares the test's network namespace.
	namespace string
	URL       string
	OpsURL    string
	APIKey    string
	DataDir   string // the value of the setting data_dir

	Client    *http.Client
	Anomalies *anomalytest.LogWatcher // fails the test on any anomaly that the test does not expect

	tb        testing.TB
	binary    string // empty means BinaryPath
	env       []string
	fileLimit uint64  // RLIMIT_NOFILE; 0 inherits the limit of the test process
	cgroup    *Cgroup // if nil, the child process shares the test process's cgroup
	clock     *Clock  // nil means the machine's clock
	cmd       *exec.Cmd
	mu        sync.Mutex
	logTail   []string // the last lines of log output
	done      chan error
}

// binaryEnvVar names the environment variable that holds the path of the forebay binary for tests.
// If the variable is unset, BinaryPath builds the binary. The variable's name avoids the prefix
// FOREBAY_, because forebay treats variables with that prefix as settings.
const binaryEnvVar = "FOREBAYTEST_BINARY"

var cachedBinaryBuild struct {
	once sync.Once
	path string
	err  error
}

// BinaryPath returns the path of the forebay binary. If FOREBAYTEST_BINARY is not set, the first
// call in each test process builds the binary.
func BinaryPath(tb testing.TB) string {
	tb.Helper()
	cachedBinaryBuild.once.Do(func() {
		if cachedBinaryBuild.path = os.Getenv(binaryEnvVar); cachedBinaryBuild.path != "" {
			_, cachedBinaryBuild.err = os.Stat(cachedBinaryBuild.path)
			return
		}
		dir, err := os.MkdirTemp("", "forebay-test-")
		if err != nil {
			cachedBinaryBuild.err = err
			return
		}
		cachedBinaryBuild.path = filepath.Join(dir, "forebay")
		if out, err := exec.Command("go", "build", "-ldflags=-s -w -X main.builtForTests=true",
			"-o", cachedBinaryBuild.path, "forebay/appliance/cmd/forebay").CombinedOutput(); err != nil {
			cachedBinaryBuild.err = fmt.Errorf("%w: %s", err, out)
		}
	})
	if cachedBinaryBuild.err != nil {
		tb.Fatalf("build forebay: %v", cachedBinaryBuild.err)
	}
	return cachedBinaryBuild.path
}

// RemoveBuiltBinary deletes the binary that BinaryPath has built. TestMain calls RemoveBuiltBinary
// after the last test.
func RemoveBuiltBinary() {
	if cachedBinaryBuild.path != "" && cachedBinaryBuild.path != os.Getenv(binaryEnvVar) {
		os.RemoveAll(filepath.Dir(cachedBinaryBuild.path))
	}
}

// UnreachableDatabaseSetting is an environment variable assignment that points a node to a
// nonexistent database. Such a node accepts messages and keeps them in its WAL.
const UnreachableDatabaseSetting = "FOREBAY_DATABASE_URL=postgres://127.0.0.1:1/none"

// StartProcess starts a node in the data directory dir and waits until the node is ready. It then
// creates the account "acme" with an API key. The settings are environment variables, such as
// FOREBAY_BUFFER_CAPACITY=100. The process is killed when the test ends.
func StartProcess(tb testing.TB, dir string, settings ...string) *Process {
	tb.Helper()
	p := NewProcess(tb, dir, settings...)
	p.StartWithAccount()
	return p
}

// StartWithAccount starts the process for the first time and creates the account "acme" with an API
// key.
func (p *Process) StartWithAccount() {
	p.tb.Helper()
	p.Start()
	p.APIKey = p.EnsureDefaultAccount()
}

// NewProcess prepares a process like StartProcess, but does not start it.
func NewProcess(tb testing.TB, dir string, settings ...string) *Process {
	tb.Helper()
	apiAddress, opsAddress := freeport.Address(tb), freeport.Address(tb)
	p := &Process{tb: tb, DataDir: dir, URL: "http://" + apiAddress, OpsURL: "http://" + opsAddress}
	p.Client = NewRealTimeClient(tb)
	configPath := filepath.Join(tb.TempDir(), "forebay.yaml")
	if err := os.WriteFile(configPath, []byte("node: 1\nlog: {level: warn}\n"), 0o600); err != nil {
		tb.Fatal(err)
	}
	p.env = append(os.Environ(), "FOREBAY_CONFIG="+configPath, "FOREBAY_DATA_DIR="+dir,
		"FOREBAY_HTTP_LISTEN="+apiAddress,
		"FOREBAY_HTTP_OPS_LISTEN="+opsAddress, "FOREBAY_BUFFER_MIN_FREE_DISK_BYTES=256MiB",
		"FOREBAY_HTTP_SHUTDOWN_DELAY=0s",
		// The limits are high enough not to affect tests that are not about rate limiting.
		"FOREBAY_RATE_LIMITING_PLANS={test: {requests_per_minute: 100000000, "+
			"burst: 1000000, concurrent: 100000, highest_priority: critical}}")
	p.env = append(p.env, settings...)
	p.Anomalies = anomalytest.NewLogWatcher(tb)
	tb.Cleanup(func() {
		p.Kill()
		if tb.Failed() && p.cmd != nil && p.cmd.Process != nil {
			tb.Logf("end of the log of process %d (%v):\n%s", p.PID(), p.Wait(), p.LogTail())
		}
	})
	return p
}

// SetOpenFileLimit sets the soft and hard limit on the process's open files. The limit is applied
// with prlimit when the process next starts.
func (p *Process) SetOpenFileLimit(n uint64) { p.fileLimit = n }

// SetBinary selects the forebay binary for later commands and for the next start of the process.
func (p *Process) SetBinary(path string) { p.binary = path }

// SetCgroup makes the process run in the control group g, beginning with its next start.
func (p *Process) SetCgroup(g *Cgroup) { p.cgroup = g }

// SetEnv adds environment variables, which take effect at the next start of the process.
func (p *Process) SetEnv(variables ...string) { p.env = append(p.env, variables...) }

// SetNamespace makes both the process and its HTTP client use the named network namespace.
func (p *Process) SetNamespace(name string) {
	p.namespace = name
	p.Client.Transport.(*http.Transport).DialContext = func(ctx context.Context, _, address string) (net.Conn, error) {
		return dialInNamespace(ctx, name, address)
	}
}

// AsNode returns a Node for calling the process's public API and metrics endpoint. The Node's Admin
// is not set.
func (p *Process) AsNode() *Node {
	return &Node{URL: p.URL, OpsURL: p.OpsURL, APIKey: p.APIKey, Client: p.Client, tb: p.tb}
}

// Target returns what a client needs to send requests to the process's public API.
func (p *Process) Target() APITarget { return APITarget{p.URL, p.APIKey, p.Client} }

// Start starts the process and waits until it is ready.
func (p *Process) Start() {
	p.tb.Helper()
	p.Spawn()
	p.WaitUntilReady(60 * time.Second)
}

// Spawn starts the process without waiting until it is ready.
func (p *Process) Spawn() {
	p.tb.Helper()
	p.cmd = p.Command("serve")
	if p.fileLimit > 0 {
		p.cmd = exec.Command("prlimit",
			append([]string{fmt.Sprintf("--nofile=%d:%d", p.fileLimit, p.fileLimit)}, p.cmd.Args...)...)
		p.cmd.Env = p.env
	}
	if p.cgroup != nil {
		p.cmd = p.cgroup.Command(p.cmd.Args...)
		p.cmd.Env = p.env
	}
	out, err := p.cmd.StderrPipe()
	if err != nil {
		p.tb.Fatal(err)
	}
	start := p.cmd.Start
	if p.clock != nil {
		start = func() error {
			return p.clock.startProcess(func(a *syscall.SysProcAttr) (int, error) {
				p.cmd.SysProcAttr = a
				err := p.cmd.Start()
				return p.PID(), err
			})
		}
	}
	if p.namespace != "" {
		startInCurrentNS := start
		start = func() error { return runInNamespace(p.namespace, startInCurrentNS) }
	}
	if err := start(); err != nil {
		p.tb.Fatalf("start forebay: %v", err)
	}
	p.done = make(chan error, 1)
	go func(cmd *exec.Cmd, done chan error) {
		p.captureLog(out)
		done <- cmd.Wait()
	}(p.cmd, p.done)
}

// Command returns a forebay command with the same environment as p. The command therefore uses p's
// configuration, data directory and admin socket.
func (p *Process) Command(args ...string) *exec.Cmd {
	p.tb.Helper()
	binary := p.binary
	if binary == "" {
		binary = BinaryPath(p.tb)
	}
	cmd := exec.Command(binary, args...)
	cmd.Env = p.env
	return cmd
}

// Output runs a forebay command in the network namespace of this process and returns its combined
// stdout and stderr.
func (p *Process) Output(args ...string) (out []byte, err error) {
	p.tb.Helper()
	cmd := p.Command(args...)
	run := func() (err error) {
		out, err = cmd.CombinedOutput()
		return err
	}
	if p.namespace == "" {
		err = run()
	} else {
		err = runInNamespace(p.namespace, run)
	}
	return out, err
}

const (
	maxLogTailLines = 40
	// maxCrashLines is how many lines are kept from the start of a crash report. Those first lines
	// name the cause of the crash.
	maxCrashLines = 60
)

func (p *Process) captureLog(r io.Reader) {
	lines := bufio.NewScanner(r)
	lines.Buffer(nil, 1<<20)
	crashLineCount := 0
	var fullLog io.Writer = io.Discard
	// For debugging, FOREBAYTEST_LOGS names a directory that receives the complete log output.
	if dir := os.Getenv("FOREBAYTEST_LOGS"); dir != "" {
		fullLog, _ = os.OpenFile(filepath.Join(dir, strings.ReplaceAll(p.DataDir, "/", "_")),
			os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	}
	for lines.Scan() {
		text := lines.Text()
		fmt.Fprintln(fullLog, text)
		fmt.Fprintln(p.Anomalies, text)
		p.mu.Lock()
		if crashLineCount > 0 || strings.HasPrefix(text, "panic: ") || strings.HasPrefix(text, "fatal error: ") ||
			strings.HasPrefix(text, "unexpected fault ") {
			crashLineCount++
		}
		if crashLineCount <= maxCrashLines {
			p.logTail = append(p.logTail, text)
		}
		if crashLineCount == 0 {
			p.logTail = p.logTail[max(0, len(p.logTail)-maxLogTailLines):]
		}
		p.mu.Unlock()
	}
}

// LogTail returns the last lines that the process has logged.
func (p *Process) LogTail() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return strings.Join(p.logTail, "\n")
}

// WaitForStore is like Node.WaitForStore.
func (p *Process) WaitForStore() {
	p.tb.Helper()
	c := p.Admin()
	defer c.Close()
	waitForStore(p.tb, c)
}

// WaitUntilReady waits until /readyz returns 200, and the node has tried to connect to its store or
// has no leader. It fails the test if the process exits first or the timeout expires.
func (p *Process) WaitUntilReady(timeout time.Duration) {
	p.tb.Helper()
	c := p.Admin()
	defer c.Close()
	deadline := time.Now().Add(timeout)
	for {
		select {
		case err := <-p.done:
			p.done <- err
			p.tb.Fatalf("forebay exited: %v\n%s", err, p.LogTail())
		case <-time.After(20 * time.Millisecond):
		}
		if r, err := p.Client.Get(p.URL + "/readyz"); err == nil {
			io.Copy(io.Discard, r.Body)
			r.Body.Close()
			if r.StatusCode == http.StatusOK && hasTriedStore(p.tb, c) {
				return
			}
		}
		if time.Now().After(deadline) {
			p.tb.Fatalf("forebay is not ready after %v\n%s", timeout, p.LogTail())
		}
	}
}

// EnsureDefaultAccount creates the account "acme" if it does not exist, and returns a new API key
// for it.
func (p *Process) EnsureDefaultAccount() string {
	p.tb.Helper()
	c := p.Admin()
	defer c.Close()
	return EnsureAccount(p.tb, c, "acme", "test")
}

// Admin returns a client for the process's admin socket.
func (p *Process) Admin() Admin {
	return NewAdmin(filepath.Join(p.DataDir, "admin.sock"))
}

// Kill sends SIGKILL to the process and waits until it has exited.
func (p *Process) Kill() {
	if p.cmd == nil || p.cmd.Process == nil {
		return
	}
	p.cmd.Process.Kill()
	p.Wait()
}

// Signal sends the signal s to the process.
func (p *Process) Signal(s syscall.Signal) { p.cmd.Process.Signal(s) }

// Freeze stops the process with SIGSTOP. On a busy machine, its threads may go on for a while after
// the signal was sent, so Freeze waits until none does.
func (p *Process) Freeze() {
	p.tb.Helper()
	p.Signal(syscall.SIGSTOP)
	Eventually(p.tb, time.Minute, "the process has stopped", p.hasNoActiveThread)
}

// Wait waits until the process has exited and returns the error from exec.Cmd.Wait.
func (p *Process) Wait() error {
	err := <-p.done
	p.done <- err
	return err
}

// HasExited reports whether Wait would return at once.
func (p *Process) HasExited() bool { return len(p.done) > 0 }

// IsExiting reports whether the process has exited or is exiting. It returns true if none of the
// process's threads is running (state R) or in interruptible sleep (state S); see stat in proc(5).
// Some threads, including the main thread, may then still be blocked in the kernel.
func (p *Process) IsExiting() bool { return p.hasNoActiveThread() }

func (p *Process) hasNoActiveThread() bool {
	threadStatFiles, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", p.PID()))
	return !slices.ContainsFunc(threadStatFiles, func(path string) bool {
		text, _ := os.ReadFile(path) // a read error means that the thread has exited
		return strings.Contains(string(text), ") R ") || strings.Contains(string(text), ") S ")
	})
}

// PID returns the process ID.
func (p *Process) PID() int { return p.cmd.Process.Pid }
