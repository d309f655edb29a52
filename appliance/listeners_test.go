package appliance

import (
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"forebay/appliance/config"
	"forebay/sink/sinktest/freeport"
)

// TestPort: it is closed until clients can be served, and then theirs alone.
func TestPort(t *testing.T) {
	t.Parallel()
	hosts := []string{"127.0.0.1", ""}
	if l, err := net.Listen("tcp", "[::1]:0"); err == nil { // many containers have no IPv6
		l.Close()
		hosts = append(hosts, "[::1]")
	}
	for _, host := range hosts {
		_, port, _ := net.SplitHostPort(freeport.Address(t))
		c := config.Config{HTTP: config.HTTP{Listen: host + ":" + port, AdminSocket: filepath.Join(t.TempDir(), "s")}}
		var l listeners
		syscall.ForkLock.RLock() // a process that another test forks now would keep the port open until it has begun
		err := l.open(c, slog.New(slog.DiscardHandler))
		syscall.ForkLock.RUnlock()
		if err != nil {
			t.Fatalf("%s: %v", host, err)
		}
		defer l.close()
		connect := func() (net.Conn, error) { return net.Dial("tcp", l.api.Addr().String()) }
		if _, err := connect(); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("before it is open: got %v, want connection refused", err)
		}
		clients, err := l.openAPI()
		if err != nil {
			t.Fatalf("open: %v", err)
		}
		defer clients.Close()
		if err := new(listeners).open(c, slog.New(slog.DiscardHandler)); !errors.Is(err, syscall.EADDRINUSE) {
			t.Errorf("%s was taken twice: %v", host, err)
		}
		conn, err := connect()
		if err != nil {
			t.Fatalf("open, and %v", err)
		}
		conn.Close()
	}
}

// TestListenersForOperatorsMayWait: what keeps them closed does not keep clients away.
func TestListenersForOperatorsMayWait(t *testing.T) {
	t.Parallel()
	_, port, _ := net.SplitHostPort(freeport.Address(t))
	dir := filepath.Join(t.TempDir(), "later")
	h := config.HTTP{Listen: "127.0.0.1:" + port, OpsListen: ":" + port, AdminSocket: filepath.Join(dir, "s")}
	var l listeners
	if err := l.open(config.Config{HTTP: h}, slog.New(slog.DiscardHandler)); err != nil {
		t.Fatalf("open: %v", err)
	}
	defer l.close()
	if m := l.ops.problems(); len(m) != 1 || m[0].Key != "http.ops_listen" || l.ops.addr() != nil {
		t.Errorf("with the port of clients it is said that %+v", m)
	}
	if m := l.adminSocket.problems(); len(m) != 1 || m[0].Key != "http.admin_socket" {
		t.Errorf("without its directory it is said of the admin socket that %+v", m)
	}
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	if !l.adminSocket.tryOpen() || l.adminSocket.problems() != nil {
		t.Errorf("with its directory the admin socket is missing: %+v", l.adminSocket.problems())
	}
}
