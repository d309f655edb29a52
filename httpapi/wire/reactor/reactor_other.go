//go:build !linux

package reactor

import (
	"errors"
	"net"
	"syscall"
	"time"
)

// Supported reports whether this platform has epoll.
const Supported = false

// Reactor is a stub for platforms without epoll. Add and Accept always fail, so net/http serves
// every connection.
type Reactor struct{}

// Conn is a stub that lets callers compile. No Conn is ever created on these platforms.
type Conn struct{ net.Conn }

func Open() (*Reactor, error)                { return &Reactor{}, nil }
func (*Reactor) Add(net.Conn) (*Conn, error) { return nil, errors.ErrUnsupported }
func (*Reactor) Backlog() (int, uint64)      { return 0, 0 }
func (*Reactor) Close() error                { return nil }
func (*Conn) SetOnReady(func(*Conn))         {}
func (*Conn) FD() int                        { return -1 }
func (*Conn) Park(time.Duration)             {}
func (*Conn) ExpireParkTimeout() bool        { return false }
func (*Conn) IdleWaitExpired() bool          { return false }
func (*Conn) Detach() (net.Conn, error)      { return nil, errors.ErrUnsupported }

func (*Reactor) Accept(syscall.Conn) (*Conn, *net.TCPAddr, error) {
	return nil, nil, errors.ErrUnsupported
}
