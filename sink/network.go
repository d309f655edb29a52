package sink

import (
	"context"
	"errors"
	"net"
	"net/netip"
)

// Network is the subset of net.Dialer and net.Resolver that stores and channels use. Tests
// substitute a simulated network.
type Network interface {
	DialContext(ctx context.Context, network, address string) (net.Conn, error)
	LookupNetIP(ctx context.Context, network, host string) ([]netip.Addr, error)
	LookupCNAME(ctx context.Context, host string) (string, error)
}

// ErrConnectionTooLarge is the error of a request whose connection was closed to free memory; see
// outbound.ConnectionPool.
var ErrConnectionTooLarge = errors.New("the server's certificates or responses take too much " +
	"memory for this many connections")
