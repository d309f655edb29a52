//go:build !linux

package reactor

import (
	"errors"
	"net"
	"time"
)

// Supported reports whether this platform has epoll.
const Supported = false

// Reactor is a stub for platforms without epoll. Add always fails, so net/http serves every
// connection.
type Reactor struct{}

// Conn is a stub that lets callers compile. No Conn is ever created on these platforms.
type Conn struct{ net.Conn }

func Open() (*Reactor, error)                             { return &Reactor{}, nil }
func (*Reactor) Add(net.Conn, func(*Conn)) (*Conn, error) { return nil, errors.ErrUnsupported }
func (*Reactor) Close() error                             { return nil }
func (*Conn) Park(time.Duration)                          {}
func (*Conn) ExpireParkTimeout() bool                     { return false }
func (*Conn) IdleWaitExpired() bool                       { return false }
func (*Conn) Detach() (net.Conn, error)                   { return nil, errors.ErrUnsupported }
