// Package freeport finds addresses for the servers of tests.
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

// Address is 127.0.0.1 with a free port.
func Address(tb testing.TB) string {
	tb.Helper()
	return net.JoinHostPort("127.0.0.1", strconv.Itoa(Port(tb)))
}

// Port is a port of 127.0.0.1 where nobody listens, kept for the test until its end: the
// kernel gives it to no one who asks for any, nor to a connection, also while the test's own
// server is down. That can take it, as servers set SO_REUSEADDR.
func Port(tb testing.TB) int {
	tb.Helper()
	port, socket, err := reservePort()
	if err != nil {
		tb.Fatalf("find a free port: %v", err)
	}
	tb.Cleanup(func() { _ = socket.Close() })
	return port
}

// reservePort binds a socket that never listens.
func reservePort() (int, io.Closer, error) {
	syscall.ForkLock.RLock() // no process that is started now gets it
	fd, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0)
	syscall.CloseOnExec(fd)
	syscall.ForkLock.RUnlock()
	if err != nil {
		return 0, nil, os.NewSyscallError("socket", err)
	}
	socket := os.NewFile(uintptr(fd), "held port")
	err = errors.Join(syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1),
		syscall.Bind(fd, &syscall.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}))
	bound, nameErr := syscall.Getsockname(fd)
	if err := errors.Join(err, nameErr); err != nil {
		return 0, nil, errors.Join(err, socket.Close())
	}
	return bound.(*syscall.SockaddrInet4).Port, socket, nil
}
