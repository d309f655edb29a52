package appliance

import (
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"testing"

	"forebay/appliance/config"
	"forebay/appliance/test/testenv/freeport"
)

// TestAPIPortStaysClosedUntilServing checks that connections to the API port are refused until
// openPublicAPIListener is called. After that call, no other listener may be able to bind the port.
func TestAPIPortStaysClosedUntilServing(t *testing.T) {
	t.Parallel()
	hosts := []string{"127.0.0.1", ""}
	// Test IPv6 only if it is available. Many containers lack it.
	if l, err := net.Listen("tcp", "[::1]:0"); err == nil {
		l.Close()
		hosts = append(hosts, "[::1]")
	}
	for _, host := range hosts {
		_, port, _ := net.SplitHostPort(freeport.Address(t))
		c := config.Config{HTTP: config.HTTP{Listen: host + ":" + port, AdminSocket: filepath.Join(t.TempDir(), "s")}}
		var l listeners
		// Block forks while l.open runs. A child process forked by another test would inherit the
		// socket, and would keep the port open until the child calls exec.
		syscall.ForkLock.RLock()
		err := l.open(c, slog.New(slog.DiscardHandler))
		syscall.ForkLock.RUnlock()
		if err != nil {
			t.Fatalf("%s: %v", host, err)
		}
		defer l.close()
		connect := func() (net.Conn, error) { return net.Dial("tcp", l.api.Addr().String()) }
		if _, err := connect(); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("before openAPI: got %v, want connection refused", err)
		}
		apiListener, err := l.openPublicAPIListener()
		if err != nil {
			t.Fatalf("open: %v", err)
		}
		defer apiListener.Close()
		if err := new(listeners).open(c, slog.New(slog.DiscardHandler)); !errors.Is(err, syscall.EADDRINUSE) {
			t.Errorf("binding %s a second time: got %v, want EADDRINUSE", host, err)
		}
		conn, err := connect()
		if err != nil {
			t.Fatalf("connect after openAPI: %v", err)
		}
		conn.Close()
	}
}

// TestAdminListenerFailuresAreNotFatal checks that the public API's listener opens even if the ops
// listener and the admin socket fail to open. The admin socket must open later, once the cause of
// its failure is fixed.
func TestAdminListenerFailuresAreNotFatal(t *testing.T) {
	t.Parallel()
	_, port, _ := net.SplitHostPort(freeport.Address(t))
	dir := filepath.Join(t.TempDir(), "later")
	h := config.HTTP{Listen: "127.0.0.1:" + port, OpsListen: ":" + port, AdminSocket: filepath.Join(dir, "s")}
	var l listeners
	if err := l.open(config.Config{HTTP: h}, slog.New(slog.DiscardHandler)); err != nil {
		t.Fatalf("open: %v", err)
	}
	defer l.close()
	if problems := l.opsListener.problems(); len(problems) != 1 || problems[0].Key != "http.ops_listen" ||
		l.opsListener.addr() != nil {
		t.Errorf("ops listener on the API's port: got problems %+v, want one for http.ops_listen", problems)
	}
	if problems := l.adminSocket.problems(); len(problems) != 1 || problems[0].Key != "http.admin_socket" {
		t.Errorf("admin socket without its directory: got problems %+v, want one for http.admin_socket", problems)
	}
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	if !l.adminSocket.tryOpen() || l.adminSocket.problems() != nil {
		t.Errorf("the admin socket did not open after its directory was created: %+v", l.adminSocket.problems())
	}
}

// The server serves whatever it accepts from the socket without TLS.
func TestListenerExposesSocketOnlyWithoutTLS(t *testing.T) {
	t.Parallel()
	tcp, err := new(listeners).listenTCP("127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer tcp.Close()
	l := &tlsListener{tcp, new(atomic.Pointer[tls.Config])}
	for _, c := range []*tls.Config{nil, {}, nil} {
		l.tlsConfig.Store(c)
		if _, err := l.SyscallConn(); (err == nil) != (c == nil) {
			t.Errorf("with TLS %v: got %v", c != nil, err)
		}
	}
}
