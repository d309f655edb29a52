// Package freeport reserves ports for test servers.
package freeport

import (
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"strconv"
	"syscall"
	"testing"
)

// Ports come from below Linux's ephemeral range, which the tests' floods of connections can fill.
// Browsers refuse to connect to some lower ports.
const (
	firstPort = 11000
	portCount = 9000
)

// Address returns "127.0.0.1:PORT" for a port reserved with Port.
func Address(tb testing.TB) string {
	tb.Helper()
	return net.JoinHostPort("127.0.0.1", strconv.Itoa(Port(tb)))
}

// Port reserves a free port on all IPv4 addresses until the test ends. The kernel will not assign a
// reserved port to an outgoing connection or to a listener that asks for any free port. The
// reservation holds even while the test's server is down. The server can still bind the port
// explicitly, because the reservation does not exclude sockets that set SO_REUSEADDR, as servers do.
func Port(tb testing.TB) int {
	tb.Helper()
	for range portCount {
		port := firstPort + rand.N(portCount)
		socket, err := reservePort(port)
		if errors.Is(err, syscall.EADDRINUSE) {
			continue
		}
		if err != nil {
			tb.Fatalf("reserve port %d: %v", port, err)
		}

		tb.Cleanup(func() { _ = socket.Close() })
		return port
	}

	tb.Fatalf("found no free port from %d to %d", firstPort, firstPort+portCount-1)
	return 0
}

// reservePort binds a socket to port without listening on it.
func reservePort(port int) (io.Closer, error) {
	syscall.ForkLock.RLock() // keep a concurrent fork from inheriting the descriptor
	fd, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0)
	syscall.CloseOnExec(fd)
	syscall.ForkLock.RUnlock()
	if err != nil {
		return nil, os.NewSyscallError("socket", err)
	}
	socket := os.NewFile(uintptr(fd), "reserved port")

	// SO_REUSEADDR is set only after the bind, so that the bind fails if another test, in any
	// process, has reserved the port.
	err = syscall.Bind(fd, &syscall.SockaddrInet4{Port: port})
	if err == nil {
		err = syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1)
	}
	if err != nil {
		return nil, errors.Join(err, socket.Close())
	}
	return socket, nil
}
