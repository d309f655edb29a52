package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
	"forebay/httpapi/admin"
	"forebay/wal/badgerfile"
)

// devServer is a running `forebay serve --dev`.
type devServer struct {
	cmd          *exec.Cmd
	curlCommands []string          // the example commands in the welcome text
	welcomeText  string            // the complete welcome text
	webhooks     chan string       // what the built-in receiver did with each request
	links        map[string]string // the URLs in the welcome text, by title
	stderr       bytes.Buffer
	stdoutDone   chan error // receives the error that ended the reading of the server's stdout
}

func startDevServer(t *testing.T, dir string, env []string, flags ...string) *devServer {
	t.Helper()
	// The timeout only keeps a hung test from running forever.
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
	t.Cleanup(cancel)
	s := &devServer{
		cmd:        newForebayCmd(ctx, dir, env, append([]string{"serve", "--dev"}, flags...)...),
		stdoutDone: make(chan error, 1),
		webhooks:   make(chan string, 9),
		links:      map[string]string{},
	}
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
			t.Fatalf("the server exited before it was ready: %v\n%s", err, s.stderr.String())
		}
		s.welcomeText += line
		if strings.HasPrefix(line, "  curl ") {
			s.curlCommands = append(s.curlCommands, strings.TrimSpace(line))
		} else if title, url, ok := strings.Cut(strings.TrimSpace(line), "  http"); ok {
			s.links[strings.TrimSpace(title)] = "http" + url
		}
		if strings.HasSuffix(line, " Press Ctrl-C to stop.\n") {
			break
		}
	}
	go func() {
		for {
			line, err := lines.ReadString('\n')
			if strings.Contains(line, "  signature ") {
				s.webhooks <- strings.TrimSpace(line)
			}
			if err != nil {
				s.stdoutDone <- err
				return
			}
		}
	}()
	return s
}

// stop sends SIGINT twice and returns the server's exit code. Pressing Ctrl-C can also deliver
// SIGINT twice when the server runs under make.
func (s *devServer) stop(t *testing.T) int {
	t.Helper()
	for range 2 {
		if err := s.cmd.Process.Signal(syscall.SIGINT); err != nil && !errors.Is(err, os.ErrProcessDone) {
			t.Fatal(err)
		}
	}
	if err := <-s.stdoutDone; err != io.EOF {
		t.Error(err)
	}
	if err := s.cmd.Wait(); err != nil && !errors.As(err, new(*exec.ExitError)) {
		t.Fatal(err)
	}
	return s.cmd.ProcessState.ExitCode()
}

func TestServeDevAppliesAndReloadsConfigurationFile(t *testing.T) {
	dir := t.TempDir()
	env := []string{"FOREBAY_HTTP_LISTEN=127.0.0.1:0", "FOREBAY_HTTP_OPS_LISTEN=" + freeport.Address(t)}
	setPortalName := func(name string) {
		t.Helper()
		text := "portal: {name: " + name + "}\n"
		if err := writeSecretFile(filepath.Join(dir, "dev.yaml"), text); err != nil {
			t.Fatal(err)
		}
	}
	checkRunningConfig := func(portalName string) {
		t.Helper()
		o := runCommand(t, dir, env, "config", "show")
		for _, want := range []string{portalName, "capture: true", "data/admin.token"} {
			if !strings.Contains(o.stdout, want) {
				t.Errorf("the running configuration does not contain %q: %+v", want, o)
			}
		}
	}

	setPortalName("Northwind")
	s := startDevServer(t, dir, env, "--config", "dev.yaml")
	checkRunningConfig("Northwind")
	setPortalName("Contoso")
	if o := runCommand(t, dir, env, "config", "reload"); o.exitCode != 0 {
		t.Errorf("config reload: %+v", o)
	}
	checkRunningConfig("Contoso")
	s.stop(t)

	// Warnings about the machine, such as a disk that is almost full, are legitimate.
	for _, unwanted := range []string{"level=INFO", "configuration"} {
		if log := s.stderr.String(); strings.Contains(log, unwanted) {
			t.Errorf("the log contains %q:\n%s", unwanted, log)
		}
	}
}

func TestServeDevRunsIfSettingsRuleOutItsExamples(t *testing.T) {
	t.Parallel()
	s := startDevServer(t, t.TempDir(), []string{"FOREBAY_HTTP_LISTEN=" + freeport.Address(t),
		"FOREBAY_HTTP_OPS_LISTEN=" + freeport.Address(t), "FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=false"})
	for _, want := range []string{"its examples are not", "https", "the API key is fb_"} {
		if !strings.Contains(s.welcomeText, want) {
			t.Errorf("the welcome text does not contain %q:\n%s", want, s.welcomeText)
		}
	}
	if code := s.stop(t); code != 0 || len(s.curlCommands) > 0 {
		t.Errorf("got exit code %d and the commands %q, want 0 and none", code, s.curlCommands)
	}
}

// If the saved development API key is revoked or expired, it must be replaced, even if the account
// has other active keys.
func TestRevokedOrExpiredDevKeyIsReplaced(t *testing.T) {
	for extraFields, want := range map[string]string{
		"": "fb_live_aaaaaaaaaaaa_old", `,"revoked_at":"2026-01-01T00:00:00Z"`: "new",
		`,"expires_at":"2026-01-01T00:00:00Z"`: "new",
	} {
		f := newFakeAdmin(t, map[string]string{"POST /accounts/dev/keys": `{"key":"new"}`,
			"GET /accounts/dev/keys": `{"data":[{"id":"aaaaaaaaaaaa"` + extraFields + `},{"id":"bbbbbbbbbbbb"}]}`})
		file := filepath.Join(f.dir, "dev.key")
		if err := writeSecretFile(file, "fb_live_aaaaaaaaaaaa_old"); err != nil {
			t.Fatal(err)
		}
		c := admin.NewSocketClient(filepath.Join(f.dir, "data", "admin.sock"))
		defer c.Close()
		if key, err := ensureDevAPIKey(t.Context(), c, file); key != want || err != nil {
			t.Errorf("with a key that has %q: got %q, %v, want %q", extraFields, key, err, want)
		}
	}
}

// make builds both the test and the binary with the patch, and a plain go test builds neither so.
func TestServeWarnsOnlyIfBadgerIsUnpatched(t *testing.T) {
	t.Parallel()
	s := startDevServer(t, t.TempDir(), []string{"FOREBAY_HTTP_LISTEN=" + freeport.Address(t),
		"FOREBAY_HTTP_OPS_LISTEN=" + freeport.Address(t)})
	s.stop(t)
	log := s.stderr.String()
	if strings.Contains(log, "patch for Badger") == badgerfile.IsPatched() {
		t.Errorf("IsPatched is %v, but the log is:\n%s", badgerfile.IsPatched(), log)
	}
}

func TestVersionWarnsOnlyIfBadgerIsUnpatched(t *testing.T) {
	text := runCommand(t, t.TempDir(), nil, "version").stdout
	if strings.Contains(text, "patch for Badger") == badgerfile.IsPatched() {
		t.Errorf("IsPatched is %v, but the output is %q", badgerfile.IsPatched(), text)
	}
	text = runCommand(t, t.TempDir(), nil, "version", "-o", "json").stdout
	if want := fmt.Sprint(`"badger_patched": `, badgerfile.IsPatched()); !strings.Contains(text, want) {
		t.Errorf("got %s, want %s", text, want)
	}
}

func TestServeExplainsPortInUse(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	o := runCommand(t, t.TempDir(), []string{
		"FOREBAY_HTTP_LISTEN=" + l.Addr().String(), "FOREBAY_HTTP_OPS_LISTEN=" + freeport.Address(t),
	}, "serve", "--dev")
	lines := strings.Split(strings.TrimSpace(o.stderr), "\n")
	if last := lines[len(lines)-1]; o.exitCode != 1 || !strings.HasPrefix(last, "forebay: ") ||
		!strings.Contains(last,
			"address already in use: stop the program that is using the port, or choose another port") {
		t.Errorf("got %+v", o)
	}
}

// The welcome text must say which channels really deliver. Otherwise a user could wait for an email
// that was only captured, or email a real person by accident.
func TestDevModeBannerSaysWhichChannelsReallySend(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	env := []string{"FOREBAY_HTTP_LISTEN=127.0.0.1:0", "FOREBAY_HTTP_OPS_LISTEN=" + freeport.Address(t),
		"FOREBAY_CHANNELS_EMAIL_ENABLED=true", "FOREBAY_CHANNELS_EMAIL_HOST=127.0.0.1",
		"FOREBAY_CHANNELS_EMAIL_FROM=a@example.org"}
	for wantEmailNotice, env := range map[string][]string{"NOT sent": env[:2], "really sent": env} {
		s := startDevServer(t, t.TempDir(), env)
		welcome := strings.Join(strings.Fields(s.welcomeText), " ")
		for _, want := range []string{"email " + wantEmailNotice, "whatsapp NOT sent", "webhook really sent"} {
			if !strings.Contains(welcome, want) {
				t.Errorf("the welcome text does not contain %q:\n%s", want, s.welcomeText)
			}
		}
		s.stop(t)
	}
}
