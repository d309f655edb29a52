package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"forebay/httpapi/admin"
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
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute) // a guard against hangs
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

// TestDevKeyIsValid: nobody is shown a key that was revoked or has expired, also if the account has others.
func TestDevKeyIsValid(t *testing.T) {
	for ended, want := range map[string]string{
		"": "fb_live_aaaaaaaaaaaa_old", `,"revoked_at":"2026-01-01T00:00:00Z"`: "new", `,"expires_at":"2026-01-01T00:00:00Z"`: "new",
	} {
		f := newFakeAdmin(t, map[string]string{"POST /accounts/dev/keys": `{"key":"new"}`,
			"GET /accounts/dev/keys": `{"data":[{"id":"aaaaaaaaaaaa"` + ended + `},{"id":"bbbbbbbbbbbb"}]}`})
		file := filepath.Join(f.dir, "dev.key")
		if err := writeSecretFile(file, "fb_live_aaaaaaaaaaaa_old"); err != nil {
			t.Fatal(err)
		}
		c := admin.NewSocketClient(filepath.Join(f.dir, "data", "admin.sock"))
		defer c.Close()
		if key, err := ensureDevKey(t.Context(), c, file); key != want || err != nil {
			t.Errorf("with a key that has %q: got %q, %v, want %q", ended, key, err, want)
		}
	}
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
