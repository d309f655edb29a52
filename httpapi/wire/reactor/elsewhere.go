//go:build !linux

package reactor

import (
	"errors"
	"net"
	"time"
)

// Reactor takes no connections where there is no epoll, so that net/http serves all of them.
type Reactor struct{}

// Conn only lets the callers compile: none is ever made.
type Conn struct{ net.Conn }

func Open() (*Reactor, error)                             { return &Reactor{}, nil }
func (*Reactor) Add(net.Conn, func(*Conn)) (*Conn, error) { return nil, errors.ErrUnsupported }
func (*Reactor) Close() error                             { return nil }
func (*Conn) Park(time.Duration)                          {}
func (*Conn) Expire() bool                                { return false }
func (*Conn) Expired() bool                               { return false }
func (*Conn) Detach() (net.Conn, error)                   { return nil, errors.ErrUnsupported }
