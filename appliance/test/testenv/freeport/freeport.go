// Package freeport reserves loopback ports for test servers.
package freeport

import (
	"errors"
	"io"
	"net"
	"os"
	"strconv"
	"syscall"
	"testing"
)

// Address returns "127.0.0.1:PORT" for a port reserved with Port.
func Address(tb testing.TB) string {
	tb.Helper()
	return net.JoinHostPort("127.0.0.1", strconv.Itoa(Port(tb)))
}

// Port reserves a free port on 127.0.0.1 until the test ends. The kernel will not assign a reserved
// port to an outgoing connection or to a listener that asks for any free port. The reservation
// holds even while the test's server is down. The server can still bind the port explicitly,
// because the reservation does not exclude sockets that set SO_REUSEADDR, as servers do.
func Port(tb testing.TB) int {
	tb.Helper()
	port, socket, err := reservePort()
	if err != nil {
		tb.Fatalf("find a free port: %v", err)
	}
	tb.Cleanup(func() { _ = socket.Close() })
	return port
}

// reservePort binds a socket to a free port without listening on it.
func reservePort() (int, io.Closer, error) {
	syscall.ForkLock.RLock() // keep a concurrent fork from inheriting the descriptor
	fd, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0)
	syscall.CloseOnExec(fd)
	syscall.ForkLock.RUnlock()
	if err != nil {
		return 0, nil, os.NewSyscallError("socket", err)
	}
	socket := os.NewFile(uintptr(fd), "reserved port")
	err = errors.Join(syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1),
		syscall.Bind(fd, &syscall.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}))
	boundAddr, socknameErr := syscall.Getsockname(fd)
	if err := errors.Join(err, socknameErr); err != nil {
		return 0, nil, errors.Join(err, socket.Close())
	}
	return boundAddr.(*syscall.SockaddrInet4).Port, socket, nil
}
