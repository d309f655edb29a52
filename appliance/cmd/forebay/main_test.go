package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"forebay/appliance/test/testenv/sim"
)

// binaryEnvVar holds the path of the forebay binary for tests that need a real process. `make test`
// sets it. If it is unset, TestMain builds the binary.
const binaryEnvVar = "FOREBAYTEST_BINARY"

func TestMain(m *testing.M) {
	// Commands print times in the local time zone. Set that zone to UTC to make the output
	// predictable.
	time.Local = time.UTC
	cleanup := func() {}
	if os.Getenv(binaryEnvVar) == "" {
		dir, err := os.MkdirTemp("", "forebay-test-")
		if err == nil {
			binary := filepath.Join(dir, "forebay")
			build := exec.Command("go", "build", "-ldflags=-s -w -X main.builtForTests=true", "-o", binary, ".")
			build.Stderr = os.Stderr
			err = errors.Join(build.Run(), os.Setenv(binaryEnvVar, binary))
		}
		if err != nil {
			fmt.Fprintln(os.Stderr, "build forebay binary:", err)
			os.Exit(1)
		}
		cleanup = func() { os.RemoveAll(dir) }
	}
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		cleanup()
		os.Exit(code)
	}))
}

// commandResult is the output and exit code of one command.
type commandResult struct {
	stdout, stderr string
	exitCode       int
}

// newForebayCmd returns a command that runs the forebay binary in dir. The command's environment
// contains only PATH, TZ and the variables in env.
func newForebayCmd(ctx context.Context, dir string, env []string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, os.Getenv(binaryEnvVar), args...)
	cmd.Dir = dir
	cmd.Env = append([]string{"PATH=" + os.Getenv("PATH"), "TZ=UTC"}, env...)
	return cmd
}

// runCommand runs a forebay command in-process, with dir as the working directory. Starting a
// process for each command would take longer than the tests themselves.
func runCommand(t *testing.T, dir string, env []string, args ...string) commandResult {
	t.Helper()
	t.Chdir(dir)
	var stdout, stderr bytes.Buffer
	a := &app{version: "v0-test", environ: env, stdin: strings.NewReader(""), stdout: &stdout, stderr: &stderr}
	if sim.NetworkOf(t) != nil {
		a.dial = sim.Dialer(t)
	}
	code := execute(t.Context(), a, args)
	if log, ok := a.stderr.(*logQueue); ok {
		<-log.done // execute may return before the log is flushed
	}
	return commandResult{stdout.String(), stderr.String(), code}
}

// fakeAdmin is an admin API server that records requests and returns canned responses.
type fakeAdmin struct {
	dir string // contains data/admin.sock

	mu        sync.Mutex
	responses map[string]string // "GET /accounts" → JSON
	requests  []string          // the requests received, such as "POST /accounts {…}"
}

func newFakeAdmin(t *testing.T, responses map[string]string) *fakeAdmin {
	t.Helper()
	f := &fakeAdmin{dir: t.TempDir(), responses: responses}
	if err := os.Mkdir(filepath.Join(f.dir, "data"), 0o700); err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("unix", filepath.Join(f.dir, "data", "admin.sock"))
	if err != nil {
		t.Fatal(err)
	}
	f.serve(t, l)
	return f
}

func (f *fakeAdmin) serve(t *testing.T, l net.Listener) {
	server := &http.Server{Handler: f}
	done := make(chan struct{})
	go func() {
		defer close(done)
		_ = server.Serve(l)
	}()
	t.Cleanup(func() {
		server.Close()
		<-done
	})
}

func (f *fakeAdmin) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var body bytes.Buffer
	_, _ = body.ReadFrom(r.Body)
	route := r.Method + " " + strings.TrimPrefix(r.URL.RequestURI(), "/admin/v1")
	f.mu.Lock()
	defer f.mu.Unlock()
	f.requests = append(f.requests, strings.TrimSpace(route+" "+body.String()))
	if token := r.Header.Get("Authorization"); token != "" {
		f.requests = append(f.requests, token)
	}
	response, ok := f.responses[route]
	if !ok {
		w.Header().Set("Content-Type", "application/problem+json")
		w.WriteHeader(http.StatusNotFound)
		response = `{"title":"Not found","status":404,"detail":"There is no such account.","code":"not_found"}`
	}
	fmt.Fprint(w, response)
}

func (f *fakeAdmin) lastRequest(t *testing.T) string {
	t.Helper()
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.requests) == 0 {
		t.Fatal("the admin API received no request")
	}
	return f.requests[len(f.requests)-1]
}

// checkOneErrorLine checks that a failed command printed a single error line containing want, and
// no usage text.
func checkOneErrorLine(t *testing.T, o commandResult, want string) {
	t.Helper()
	if strings.Count(o.stderr, "\n") != 1 || !strings.HasPrefix(o.stderr, "forebay") ||
		!strings.Contains(o.stderr, want) || o.stdout != "" {
		t.Errorf("want one line with %q on standard error, got %q and %q", want, o.stderr, o.stdout)
	}
}

func checkJSONOutput(t *testing.T, o commandResult) {
	t.Helper()
	if !json.Valid([]byte(o.stdout)) || o.stderr != "" || o.exitCode != 0 {
		t.Errorf("want JSON, got %+v", o)
	}
}
