package admin

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
)

// serveInBackground runs f until the test ends.
func serveInBackground(t *testing.T, f func(context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	var serverGoroutine sync.WaitGroup
	serverGoroutine.Go(func() {
		if err := f(ctx); err != nil {
			t.Errorf("serve: %v", err)
		}
	})
	t.Cleanup(func() { cancel(); serverGoroutine.Wait() })
}

// serveSocket serves the admin socket until the test ends. It returns the socket's path and a
// client that connects to the socket.
func serveSocket(t *testing.T, f *fixture) (path string, client *Client) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "admin.sock")
	l := listenUnix(t, path)
	serveInBackground(t, func(ctx context.Context) error { return f.ServeSocket(ctx, l) })
	client = NewSocketClient(path)
	if sim.NetworkOf(t) != nil {
		client.Dial = sim.Dialer(t)
	}
	t.Cleanup(client.Close)
	return path, client
}

// listenUnix listens on a Unix socket at path. It uses the in-memory network if the test runs under
// sim.Run, and ListenSocket otherwise.
func listenUnix(t *testing.T, path string) net.Listener {
	t.Helper()
	listen := ListenSocket
	if network := sim.NetworkOf(t); network != nil {
		listen = func(path string) (net.Listener, error) { return network.Host(sim.ServerHost).Listen("unix", path) }
	}
	l, err := listen(path)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

func TestSocketPeerUserIsLoggedAsActor(t *testing.T) {
	f := newFixture(t)
	path, client := serveSocket(t, f)
	info, err := os.Stat(path)
	if err != nil || info.Mode().Perm() != socketMode {
		t.Errorf("got mode %v, %v, want %o", info.Mode(), err, socketMode)
	}
	if _, err := Call[any](t.Context(), client, "POST /drain", nil); err != nil {
		t.Fatal(err)
	}
	if want := fmt.Sprintf(`actor="uid=%d(`, os.Getuid()); !strings.Contains(f.logs.String(), want) {
		t.Errorf("got log %s, want %s", f.logs, want)
	}
}

// ListenSocket must not change the process's umask, even briefly. Otherwise, directories that other
// goroutines create at the same time would get the wrong mode.
func TestListenSocketDoesNotChangeUmask(t *testing.T) {
	dir, done := t.TempDir(), make(chan struct{})
	go func() {
		defer close(done)
		for range 500 {
			if l, err := ListenSocket(filepath.Join(dir, "s")); err == nil {
				l.Close()
			}
		}
	}()
	for subdir := filepath.Join(dir, "made"); ; {
		select {
		case <-done:
			return
		default:
		}
		if err := os.Mkdir(subdir, 0o700); err != nil {
			t.Fatal(err)
		}
		if info, err := os.Stat(subdir); err != nil || info.Mode().Perm() != 0o700 {
			t.Fatalf("got mode %v, %v, want 0700", info.Mode(), err)
		}
		os.Remove(subdir)
	}
}

// TestClientWorksOverSocketAndTCP makes every kind of call over the admin socket, and over TCP.
func TestClientWorksOverSocketAndTCP(t *testing.T) {
	t.Run("socket", func(t *testing.T) {
		sim.Run(t, func(t *testing.T) {
			_, client := serveSocket(t, newFixture(t))
			checkAllClientCalls(t, client)
		})
	})
	t.Run("tcp", func(t *testing.T) {
		sim.Run(t, func(t *testing.T) {
			f, l := newFixture(t), sim.Listen(t)
			serveInBackground(t, func(ctx context.Context) error { return f.ServeOpsListener(ctx, l) })
			client, err := NewClient("http://"+l.Addr().String()+"/", adminToken)
			if err != nil {
				t.Fatal(err)
			}
			client.Dial = sim.Dialer(t)
			t.Cleanup(client.Close)
			checkAllClientCalls(t, client)
		})
	})
}

func checkAllClientCalls(t *testing.T, c *Client) {
	ctx := t.Context()
	checkEqual := func(name string, want, got any, err error) {
		t.Helper()
		if diff := cmp.Diff(want, got); diff != "" || err != nil {
			t.Errorf("%s: %v (-want +got):\n%s", name, err, diff)
		}
	}
	list, err := Call[ListResponse[account.Account]](ctx, c, "GET /accounts", nil)
	checkEqual("accounts", []account.Account{acmeAccount}, list.Data, err)
	a, err := Call[account.Account](ctx, c, "GET /accounts/acme", nil)
	checkEqual("account", acmeAccount, a, err)
	a, err = Call[account.Account](ctx, c, "POST /accounts", createAccountRequest{ID: "b", Plan: "basic", Name: "B"})
	checkEqual("create", account.Account{ID: "b", Plan: "basic", Name: "B", CreatedAt: testCreationTime}, a, err)
	suspended := true
	a, err = Call[account.Account](ctx, c, "PATCH /accounts/acme", account.FieldChanges{Suspended: &suspended})
	checkEqual("patch", acmeAccount, a, err)
	_, err = Call[any](ctx, c, "DELETE /accounts/acme?waiting=cancel", nil)
	checkEqual("delete", nil, nil, err)
	status, err := CallWithTimeout[map[string]any](ctx, c, "GET /status")
	checkEqual("status", "1.2.3", status["version"], err)
	_, err = Call[any](ctx, c, "POST /drain", nil)
	checkEqual("drain", nil, nil, err)
	var b bytes.Buffer
	n, err := c.Stream(ctx, "GET /backup", nil, &b)
	checkEqual("backup", "backup", b.String(), err)
	checkEqual("size", int64(6), n, nil)

	_, err = Call[account.Account](ctx, c, "GET /accounts/a%3Fb%23c", nil)
	p, ok := errors.AsType[*problem.Problem](err)
	if !ok || p.Code != problem.Invalid || !strings.HasPrefix(p.Error(), `"a?b#c" is not a valid account name: id `) {
		t.Errorf("invalid account name: got %v", err)
	}
}

// CallWithTimeout times out if it can connect to the admin socket but never gets a response. That
// happens when systemd listens on the socket and Forebay fails to start.
func TestCallWithTimeoutFailsWithoutResponse(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "admin.sock")
		defer listenUnix(t, path).Close()
		c := NewSocketClient(path)
		c.Dial = sim.Dialer(t)
		defer c.Close()
		start := time.Now()
		if _, err := CallWithTimeout[map[string]any](t.Context(), c, "GET /status"); !errors.Is(err, ErrUnreachable) ||
			!strings.Contains(err.Error(), "journalctl -u forebay") {
			t.Errorf("got %v", err)
		}
		if elapsed := time.Since(start); elapsed != inMemoryRequestTimeout {
			t.Errorf("the client gave up after %v, want %v", elapsed, inMemoryRequestTimeout)
		}
	})
}

func TestClientDetectsTruncatedBackup(t *testing.T) {
	f := newFixture(t)
	f.backup = func(_ context.Context, out io.Writer) error {
		out.Write(bytes.Repeat([]byte("x"), 1<<20))
		return errWithSecret
	}
	_, client := serveSocket(t, f)
	if _, err := client.Stream(t.Context(), "GET /backup", nil, io.Discard); err == nil {
		t.Error("Stream returned no error for a truncated backup")
	}
}

func TestClientErrorsAreActionable(t *testing.T) {
	c := NewSocketClient(filepath.Join(t.TempDir(), "none.sock"))
	_, err := CallWithTimeout[map[string]any](t.Context(), c, "GET /status")
	if !errors.Is(err, fs.ErrNotExist) || !strings.Contains(err.Error(), "is it running?") ||
		strings.Contains(err.Error(), "http://") {
		t.Errorf("got %v", err)
	}
	for _, badAddress := range []string{"", "localhost:9090", "ftp://x", "http://"} {
		if _, err := NewClient(badAddress, ""); err == nil {
			t.Errorf("NewClient accepted the invalid server URL %q", badAddress)
		}
	}
}

func TestStaleSocketIsReplaced(t *testing.T) {
	path := filepath.Join(t.TempDir(), "admin.sock")
	l, err := net.Listen("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	l.(*net.UnixListener).SetUnlinkOnClose(false)
	if _, err := ListenSocket(path); !errors.Is(err, ErrSocketInUse) {
		t.Errorf("a live socket: got %v, want ErrSocketInUse", err)
	}
	l.Close() // leaves the socket file behind, as a killed process does
	replacement, err := ListenSocket(path)
	if err != nil {
		t.Fatalf("a stale socket: %v", err)
	}
	if err := replacement.Close(); err != nil {
		t.Error(err)
	}
	if leftoverFiles, _ := os.ReadDir(filepath.Dir(path)); len(leftoverFiles) != 0 {
		t.Errorf("left behind: %v", leftoverFiles)
	}
}

func TestListenSocketDoesNotRemoveRegularFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "admin.sock")
	if err := os.WriteFile(path, []byte("precious"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := ListenSocket(path); err == nil {
		t.Fatal("ListenSocket succeeded on a regular file")
	}
	if b, _ := os.ReadFile(path); string(b) != "precious" {
		t.Error("the file was removed")
	}
}

func TestShutdownCancelsBackupAfterGracePeriod(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t)
		started, cause := make(chan struct{}), make(chan error, 1)
		f.backup = func(ctx context.Context, out io.Writer) error {
			out.Write([]byte("x"))
			close(started)
			<-ctx.Done()
			cause <- context.Cause(ctx)
			return ctx.Err()
		}
		path := filepath.Join(t.TempDir(), "admin.sock")
		l := listenUnix(t, path)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		serveErr := make(chan error, 1)
		go func() { serveErr <- f.ServeSocket(ctx, l) }()
		client := NewSocketClient(path)
		client.Dial = sim.Dialer(t)
		defer client.Close()
		streamErr := make(chan error, 1)
		go func() {
			_, err := client.Stream(context.Background(), "GET /backup", nil, io.Discard)
			streamErr <- err
		}()
		<-started
		start := time.Now()
		cancel()
		if err := <-cause; !errors.Is(err, errStopping) {
			t.Errorf("the backup was canceled with cause %v, want errStopping", err)
		}
		if elapsed := time.Since(start); elapsed != shutdownGrace {
			t.Errorf("the backup was stopped after %v, want %v", elapsed, shutdownGrace)
		}
		if err := <-serveErr; err != nil {
			t.Errorf("serve: %v", err)
		}
		if <-streamErr == nil {
			t.Error("Stream returned no error for a truncated backup")
		}
	})
}

func TestIsLoopback(t *testing.T) {
	for address, want := range map[string]bool{
		"127.0.0.1": true, "::1": true, "127.8.8.8": true, "0.0.0.0": false, "::": false, "192.0.2.1": false,
	} {
		if got := isLoopback(&net.TCPAddr{IP: net.ParseIP(address)}); got != want {
			t.Errorf("%s: got %v, want %v", address, got, want)
		}
	}
}

// Unauthenticated clients try to exceed the connection limit by opening idle connections,
// incomplete requests and status streams. Health checks and metrics must stay reachable.
func TestUnauthenticatedClientsCannotExhaustConnections(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, func(f *fixture) { f.operators = nil }) // /events then needs no token
		l := sim.Listen(t)
		serveInBackground(t, func(ctx context.Context) error { return f.ServeOpsListener(ctx, l) })
		for n := range maxConnections + 50 {
			c := sim.Dial(t, l.Addr().String())
			_, _ = io.WriteString(c,
				[]string{"", "GET /healthz HTTP/1.1\r\nHo", "GET /events HTTP/1.1\r\nHost: localhost\r\n\r\n"}[n%3])
		}
		synctest.Wait()
		client := sim.Client(t)
		// The server must respond immediately. With this short timeout, the test fails if the
		// server first waits for the connections opened above to time out.
		client.Timeout = time.Millisecond
		for _, path := range []string{"/healthz", "/readyz", "/metrics", "/status.json"} {
			r, err := client.Get("http://" + l.Addr().String() + path)
			if err != nil {
				t.Fatalf("%s: %v", path, err)
			}
			r.Body.Close()
			if r.StatusCode != http.StatusOK {
				t.Errorf("%s: got %d", path, r.StatusCode)
			}
		}
	})
}
