package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/cookiejar"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"forebay/httpapi/admin"
	"forebay/sink/sinktest/freeport"
)

// devServer is a running `forebay serve --dev`.
type devServer struct {
	cmd     *exec.Cmd
	curls   []string // what it tells to paste
	said    string   // all of its greeting
	arrived chan string
	page    string // and the address of the status page
	stderr  bytes.Buffer
	output  chan error // the end of standard output
}

func startDev(t *testing.T, dir string, env []string) *devServer {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	s := &devServer{cmd: process(ctx, dir, env, "serve", "--dev"), output: make(chan error, 1), arrived: make(chan string, 9)}
	s.cmd.Stderr = &s.stderr
	stdout, err := s.cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := s.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	lines := bufio.NewReader(stdout)
	for {
		line, err := lines.ReadString('\n')
		if err != nil {
			_ = s.cmd.Wait()
			t.Fatalf("it ended before it was ready: %v\n%s", err, s.stderr.String())
		}
		s.said += line
		if strings.HasPrefix(line, "  curl ") {
			s.curls = append(s.curls, strings.TrimSpace(line))
		}
		if strings.HasPrefix(line, "  http://") {
			s.page = strings.TrimSpace(line)
		}
		if strings.HasSuffix(line, " Ctrl-C stops it.\n") {
			break
		}
	}
	go func() {
		for {
			line, err := lines.ReadString('\n')
			if strings.HasPrefix(line, "a webhook has arrived: ") {
				s.arrived <- line
			}
			if err != nil {
				s.output <- err
				return
			}
		}
	}()
	return s
}

// get returns the status of a GET with an optional token.
func get(t *testing.T, url, token string) int {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	if token != "" {
		req.Header.Set("Authorization", "Bearer "+token)
	}
	resp, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	return resp.StatusCode
}

// visit follows the link that it prints, as a browser does, and is logged in. Without the link it isn't.
func (s *devServer) visit(t *testing.T, token string) {
	t.Helper()
	jar, _ := cookiejar.New(nil)
	client := &http.Client{Jar: jar, Transport: &http.Transport{DisableKeepAlives: true}}
	root, _, _ := strings.Cut(s.page, "login")
	for _, path := range []string{s.page, root + "admin/v1/status"} {
		resp, err := client.Get(path)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != http.StatusOK || path == s.page && resp.Request.URL.String() != root {
			t.Errorf("%s: %d at %s", path, resp.StatusCode, resp.Request.URL)
		}
	}
	if code := get(t, root+"admin/v1/status", ""); code != http.StatusUnauthorized {
		t.Errorf("without a session: %d", code)
	}
	if info, err := os.Stat(token); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("mode of the token's file: %v, %v", info, err)
	}
}

// stop ends it as Ctrl-C does under make, which may deliver the signal twice, and
// returns its exit code.
func (s *devServer) stop(t *testing.T) int {
	t.Helper()
	for range 2 {
		if err := s.cmd.Process.Signal(syscall.SIGINT); err != nil && !errors.Is(err, os.ErrProcessDone) {
			t.Fatal(err)
		}
	}
	if err := <-s.output; err != io.EOF {
		t.Error(err)
	}
	if err := s.cmd.Wait(); err != nil && !errors.As(err, new(*exec.ExitError)) {
		t.Fatal(err)
	}
	return s.cmd.ProcessState.ExitCode()
}

var idPattern = regexp.MustCompile(`"id":"([0-9a-f-]{36})"`)

// What a newcomer does: start, paste the curl line, look at the message; then
// stop and start again, with the same key and the message still there.
func TestServeDev(t *testing.T) {
	dir := t.TempDir()
	env := []string{"FOREBAY_HTTP_LISTEN=" + freeport.Address(t), "FOREBAY_HTTP_OPS_LISTEN=" + freeport.Address(t)}
	var key, id string
	for start := range 2 {
		s := startDev(t, dir, env)
		for n, curl := range s.curls {
			out, err := exec.CommandContext(t.Context(), "sh", "-c", curl).CombinedOutput()
			match := idPattern.FindSubmatch(out)
			if err != nil || match == nil {
				t.Fatalf("start %d: %s\n%s, %v", start, curl, out, err)
			}
			if start == 0 && n == 0 {
				id = string(match[1])
			}
		}
		select {
		case line := <-s.arrived:
			if len(s.curls) != 2 || !strings.Contains(line, "Hello, webhook") {
				t.Errorf("%d commands, and %s", len(s.curls), line)
			}
		case <-t.Context().Done():
		case <-time.After(30 * time.Second):
			t.Error("no webhook has arrived")
		}
		if o := run(t, dir, env, "message", "show", id, "-o", "json"); o.code != 0 || !strings.Contains(o.stdout, id) || !strings.Contains(o.stdout, "Hello, Forebay") && !strings.Contains(o.stdout, `"account": "dev"`) {
			t.Errorf("start %d: message show: %+v", start, o)
		}
		content, err := os.ReadFile(filepath.Join(dir, "data", "dev.key"))
		if err != nil || start == 1 && string(content) != key {
			t.Errorf("start %d: key %q, was %q, %v", start, content, key, err)
		}
		key = string(content)
		if info, err := os.Stat(filepath.Join(dir, "data", "dev.key")); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("mode of the key file: %v, %v", info, err)
		}
		s.visit(t, filepath.Join(dir, "data", "admin.token"))
		if start == 1 {
			walkThrough(t, dir, env)
		}
		if code := s.stop(t); code != 0 {
			t.Errorf("start %d: exit code %d after an interrupt:\n%s", start, code, s.stderr.String())
		}
	}
	if o := run(t, dir, env, "wal", "verify"); o.code != 0 || !strings.Contains(o.stdout, "the log is whole") {
		t.Errorf("wal verify: %+v", o)
	}
}

// TestDevKeyIsValid: nobody is shown a key that was revoked or has expired, also if the account has others.
func TestDevKeyIsValid(t *testing.T) {
	for ended, want := range map[string]string{
		"": "fb_live_aaaaaaaaaaaa_old", `,"revoked_at":"2026-01-01T00:00:00Z"`: "new", `,"expires_at":"2026-01-01T00:00:00Z"`: "new",
	} {
		f := newFakeAdmin(t, map[string]string{"POST /accounts/dev/keys": `{"key":"new"}`,
			"GET /accounts/dev/keys": `{"data":[{"id":"aaaaaaaaaaaa"` + ended + `},{"id":"bbbbbbbbbbbb"}]}`})
		file := filepath.Join(f.dir, "dev.key")
		if err := writePrivate(file, "fb_live_aaaaaaaaaaaa_old"); err != nil {
			t.Fatal(err)
		}
		c := admin.NewSocketClient(filepath.Join(f.dir, "data", "admin.sock"))
		defer c.Close()
		if key, err := ensureKey(t.Context(), c, file); key != want || err != nil {
			t.Errorf("with a key that has %q: got %q, %v, want %q", ended, key, err, want)
		}
	}
}

// walkThrough runs the operator's commands against a real appliance.
func walkThrough(t *testing.T, dir string, env []string) {
	t.Helper()
	env = append(env, "FOREBAY_URL=http://"+strings.TrimPrefix(env[0], "FOREBAY_HTTP_LISTEN="))
	must := func(want string, args ...string) string {
		t.Helper()
		o := run(t, dir, env, args...)
		if o.code != 0 || !strings.Contains(o.stdout, want) {
			t.Errorf("%v: want %q, got %+v", args, want, o)
		}
		return o.stdout
	}
	must("acme", "account", "create", "acme", "--tier", "development")
	key := must("", "key", "create", "acme")
	if err := os.WriteFile(filepath.Join(dir, "acme.key"), []byte(key), 0o600); err != nil {
		t.Fatal(err)
	}
	must("stored", "send", "to acme's log", "--key-file", "acme.key", "--client-ref", "walk", "--wait", "30")
	must("walk", "message", "list", "--account", "acme")
	must("node", "status")
	must("missing   0", "audit")
	must("codes 202         200", "bench", "--key-file", "acme.key", "--count", "200", "--rate", "1000", "-c", "4")
	must("codes 202         50", "bench", "--accounts", "3", "--count", "50", "--rate", "max", "-c", "4")
	if out := must("acme", "account", "list"); strings.Contains(out, "bench-") {
		t.Errorf("accounts of the bench are left:\n%s", out)
	}
	must("bytes", "backup", "backup")
	if o := run(t, dir, env, "account", "create", "acme", "--tier", "basic"); o.code != 1 {
		t.Errorf("an account created twice: %+v", o)
	} else {
		oneErrorLine(t, o, "acme")
	}
	if o := run(t, dir, env, "wal", "verify"); o.code != 1 {
		t.Errorf("wal verify beside a running appliance: %+v", o)
	}
	must("messages held  nothing is sent", "restore", "backup", "--config", writeConfig(t, dir, filepath.Join(dir, "restored")))
}

func writeConfig(t *testing.T, dir, dataDir string) string {
	t.Helper()
	path := filepath.Join(dir, "restored.yaml")
	if err := os.WriteFile(path, fmt.Appendf(nil, "data_dir: %s\n", dataDir), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestPortInUse(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	o := run(t, t.TempDir(), []string{"FOREBAY_HTTP_LISTEN=" + l.Addr().String(), "FOREBAY_HTTP_OPS_LISTEN="}, "serve", "--dev")
	lines := strings.Split(strings.TrimSpace(o.stderr), "\n")
	if last := lines[len(lines)-1]; o.code != 1 || !strings.HasPrefix(last, "forebay: ") || !strings.Contains(last, "address already in use: stop the program that listens there, or choose another port") {
		t.Errorf("got %+v", o)
	}
}

// TestDevSaysWhichChannelsSend: nobody waits for a mail that was only shown, and nobody sends one
// to a real person in the belief that it would stay here.
func TestDevSaysWhichChannelsSend(t *testing.T) {
	t.Parallel()
	env := []string{"FOREBAY_HTTP_LISTEN=127.0.0.1:0", "FOREBAY_HTTP_OPS_LISTEN=",
		"FOREBAY_CHANNELS_EMAIL_ENABLED=true", "FOREBAY_CHANNELS_EMAIL_HOST=127.0.0.1",
		"FOREBAY_CHANNELS_EMAIL_FROM=a@example.org"}
	for email, env := range map[string][]string{"NOT sent": env[:2], "really sent": env} {
		s := startDev(t, t.TempDir(), env)
		said := strings.Join(strings.Fields(s.said), " ")
		for _, want := range []string{"email " + email, "whatsapp NOT sent", "webhook really sent"} {
			if !strings.Contains(said, want) {
				t.Errorf("it does not say %q:\n%s", want, s.said)
			}
		}
		s.stop(t)
	}
}
