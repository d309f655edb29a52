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

	"forebay/appliance/testenv/sim"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
)

// serve runs f until the test ends.
func serve(t *testing.T, f func(context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		if err := f(ctx); err != nil {
			t.Errorf("serve: %v", err)
		}
	})
	t.Cleanup(func() { cancel(); running.Wait() })
}

func socket(t *testing.T, w *world) (path string, client *Client) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "admin.sock")
	l := listenUnix(t, path)
	serve(t, func(ctx context.Context) error { return w.ServeSocket(ctx, l) })
	client = NewSocketClient(path)
	if sim.NetworkOf(t) != nil {
		client.Dial = sim.Dialer(t)
	}
	t.Cleanup(client.Close)
	return path, client
}

// listenUnix is ListenSocket, on the in-memory network if t is in a simulation.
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

func TestPeerCredentialsAreTheActor(t *testing.T) {
	w := newWorld(t)
	path, client := socket(t, w)
	info, err := os.Stat(path)
	if err != nil || info.Mode().Perm() != socketMode {
		t.Errorf("got mode %v, %v, want %o", info.Mode(), err, socketMode)
	}
	if _, err := Call[any](t.Context(), client, "POST /drain", nil); err != nil {
		t.Fatal(err)
	}
	if want := fmt.Sprintf(`actor="uid=%d(`, os.Getuid()); !strings.Contains(w.logs.String(), want) {
		t.Errorf("got log %s, want %s", w.logs, want)
	}
}

// TestListenSocketSpoilsNoDirectory: what other goroutines make while the socket is made can be entered.
func TestListenSocketSpoilsNoDirectory(t *testing.T) {
	dir, done := t.TempDir(), make(chan struct{})
	go func() {
		defer close(done)
		for range 500 {
			if l, err := ListenSocket(filepath.Join(dir, "s")); err == nil {
				l.Close()
			}
		}
	}()
	for made := filepath.Join(dir, "made"); ; {
		select {
		case <-done:
			return
		default:
		}
		if err := os.Mkdir(made, 0o700); err != nil {
			t.Fatal(err)
		}
		if info, err := os.Stat(made); err != nil || info.Mode().Perm() != 0o700 {
			t.Fatalf("got mode %v, %v, want 0700", info.Mode(), err)
		}
		os.Remove(made)
	}
}

// TestClient makes every kind of call over the admin socket, and over TCP.
func TestClient(t *testing.T) {
	t.Run("socket", func(t *testing.T) {
		sim.Run(t, func(t *testing.T) {
			_, client := socket(t, newWorld(t))
			callAll(t, client)
		})
	})
	t.Run("tcp", func(t *testing.T) {
		sim.Run(t, func(t *testing.T) {
			w, l := newWorld(t), sim.Listen(t)
			serve(t, func(ctx context.Context) error { return w.ServeOps(ctx, l) })
			client, err := NewClient("http://"+l.Addr().String()+"/", secretToken)
			if err != nil {
				t.Fatal(err)
			}
			client.Dial = sim.Dialer(t)
			t.Cleanup(client.Close)
			callAll(t, client)
		})
	})
}

func callAll(t *testing.T, c *Client) {
	ctx := t.Context()
	same := func(what string, want, got any, err error) {
		t.Helper()
		if diff := cmp.Diff(want, got); diff != "" || err != nil {
			t.Errorf("%s: %v (-want +got):\n%s", what, err, diff)
		}
	}
	list, err := Call[List[account.Account]](ctx, c, "GET /accounts", nil)
	same("accounts", []account.Account{acme}, list.Data, err)
	a, err := Call[account.Account](ctx, c, "GET /accounts/acme", nil)
	same("account", acme, a, err)
	a, err = Call[account.Account](ctx, c, "POST /accounts", newAccount{ID: "b", Tier: "basic", Name: "B"})
	same("create", account.Account{ID: "b", Plan: "basic", Name: "B", CreatedAt: birth}, a, err)
	yes := true
	a, err = Call[account.Account](ctx, c, "PATCH /accounts/acme", account.Changes{Suspended: &yes})
	same("patch", acme, a, err)
	_, err = Call[any](ctx, c, "DELETE /accounts/acme?waiting=cancel", nil)
	same("delete", nil, nil, err)
	status, err := QuickCall[map[string]any](ctx, c, "GET /status")
	same("status", "1.2.3", status["version"], err)
	_, err = Call[any](ctx, c, "POST /drain", nil)
	same("drain", nil, nil, err)
	var b bytes.Buffer
	n, err := c.Stream(ctx, "GET /backup", nil, &b)
	same("backup", "backup", b.String(), err)
	same("size", int64(6), n, nil)

	_, err = Call[account.Account](ctx, c, "GET /accounts/a%3Fb%23c", nil)
	refused, ok := errors.AsType[*problem.Problem](err)
	if !ok || refused.Code != problem.Invalid || !strings.HasPrefix(refused.Error(), `"a?b#c" is not the name of an account: id `) {
		t.Errorf("no account: got %v", err)
	}
}

// TestClientGivesUp: systemd has the socket, and the appliance cannot start.
func TestClientGivesUp(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "admin.sock")
		defer listenUnix(t, path).Close()
		c := NewSocketClient(path)
		c.Dial = sim.Dialer(t)
		defer c.Close()
		start := time.Now()
		if _, err := QuickCall[map[string]any](t.Context(), c, "GET /status"); !errors.Is(err, ErrUnreachable) || !strings.Contains(err.Error(), "journalctl -u forebay") {
			t.Errorf("got %v", err)
		}
		if took := time.Since(start); took != quickCallTimeout {
			t.Errorf("the client gave up after %v, want %v", took, quickCallTimeout)
		}
	})
}

func TestClientSeesACutBackup(t *testing.T) {
	w := newWorld(t)
	w.backup = func(_ context.Context, out io.Writer) error {
		out.Write(bytes.Repeat([]byte("x"), 1<<20))
		return errPrivate
	}
	_, client := socket(t, w)
	if _, err := client.Stream(t.Context(), "GET /backup", nil, io.Discard); err == nil {
		t.Error("a backup that was cut off looks whole")
	}
}

func TestClientErrorsSayWhatToDo(t *testing.T) {
	c := NewSocketClient(filepath.Join(t.TempDir(), "none.sock"))
	_, err := QuickCall[map[string]any](t.Context(), c, "GET /status")
	if !errors.Is(err, fs.ErrNotExist) || !strings.Contains(err.Error(), "is it running?") || strings.Contains(err.Error(), "http://") {
		t.Errorf("got %v", err)
	}
	for _, bad := range []string{"", "localhost:9090", "ftp://x", "http://"} {
		if _, err := NewClient(bad, ""); err == nil {
			t.Errorf("%q is taken for a server", bad)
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
	l.Close() // as a killed process leaves it
	ours, err := ListenSocket(path)
	if err != nil {
		t.Fatalf("a stale socket: %v", err)
	}
	if err := ours.Close(); err != nil {
		t.Error(err)
	}
	if left, _ := os.ReadDir(filepath.Dir(path)); len(left) != 0 {
		t.Errorf("left behind: %v", left)
	}
}

func TestFileThatIsNoSocketStays(t *testing.T) {
	path := filepath.Join(t.TempDir(), "admin.sock")
	if err := os.WriteFile(path, []byte("precious"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := ListenSocket(path); err == nil {
		t.Fatal("listening over a file")
	}
	if b, _ := os.ReadFile(path); string(b) != "precious" {
		t.Error("the file was removed")
	}
}

func TestServeEndsThoughABackupGoesOn(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		w := newWorld(t)
		started, cause := make(chan struct{}), make(chan error, 1)
		w.backup = func(ctx context.Context, out io.Writer) error {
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
		ended := make(chan error, 1)
		go func() { ended <- w.ServeSocket(ctx, l) }()
		client := NewSocketClient(path)
		client.Dial = sim.Dialer(t)
		defer client.Close()
		copied := make(chan error, 1)
		go func() {
			_, err := client.Stream(context.Background(), "GET /backup", nil, io.Discard)
			copied <- err
		}()
		<-started
		start := time.Now()
		cancel()
		if err := <-cause; !errors.Is(err, errStopping) {
			t.Errorf("the backup ended for %v, want errStopping", err)
		}
		if took := time.Since(start); took != shutdownGrace {
			t.Errorf("the backup was stopped after %v, want %v", took, shutdownGrace)
		}
		if err := <-ended; err != nil {
			t.Errorf("serve: %v", err)
		}
		if <-copied == nil {
			t.Error("the client took half a backup for a whole one")
		}
	})
}

func TestIsLoopback(t *testing.T) {
	for address, want := range map[string]bool{"127.0.0.1": true, "::1": true, "127.8.8.8": true, "0.0.0.0": false, "::": false, "192.0.2.1": false} {
		if got := isLoopback(&net.TCPAddr{IP: net.ParseIP(address)}); got != want {
			t.Errorf("%s: got %v, want %v", address, got, want)
		}
	}
}

// TestStrangersDoNotSilenceTheListener: more connections than there may be, idle, with half of a
// request or with a status page that is open, keep nobody from asking how the appliance is.
func TestStrangersDoNotSilenceTheListener(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		w := newWorld(t)
		l := sim.Listen(t)
		serve(t, func(ctx context.Context) error { return w.ServeOps(ctx, l) })
		for n := range maxConnections + 50 {
			c := sim.Dial(t, l.Addr().String())
			_, _ = io.WriteString(c, []string{"", "GET /healthz HTTP/1.1\r\nHo", "GET /events HTTP/1.1\r\nHost: localhost\r\n\r\n"}[n%3])
		}
		synctest.Wait()
		client := sim.Client(t)
		client.Timeout = time.Millisecond // no virtual time may pass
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
