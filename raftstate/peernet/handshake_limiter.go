package peernet

import (
	"net"
	"net/http"
	"net/netip"
	"sync"

	"forebay/raftstate/fairshare"
)

// maxAnonymousConns bounds the memory of unfinished TLS handshakes, each of which can take half a
// MiB. One address may use half of these connections.
const maxAnonymousConns = 64

// handshakeLimiter limits the connections that have not yet presented a node's certificate. It
// exempts addresses that have presented one before, as a client or as a server, because a busy node
// opens hundreds of connections at once, and an attacker may hold all slots.
type handshakeLimiter struct {
	slots         fairshare.Pool
	slotOwners    sync.Map // maps a net.Conn that holds a slot to its tenant in slots
	nodeAddresses sync.Map // the exempt addresses, as netip.Addr keys
}

func newHandshakeLimiter() *handshakeLimiter {
	l := &handshakeLimiter{}
	l.slots.SetSize(maxAnonymousConns)
	return l
}

func remoteIP(conn net.Conn) netip.Addr {
	return conn.RemoteAddr().(*net.TCPAddr).AddrPort().Addr().Unmap()
}

// exempt records that the other end of conn has presented a node's certificate.
func (l *handshakeLimiter) exempt(conn net.Conn) { l.nodeAddresses.Store(remoteIP(conn), true) }

// trackConnState is the ConnState hook of an http.Server that requires client certificates. Such a
// server's connections become active only after a successful handshake.
func (l *handshakeLimiter) trackConnState(conn net.Conn, state http.ConnState) {
	if state != http.StateNew {
		if tenant, hasSlot := l.slotOwners.LoadAndDelete(conn); hasSlot {
			l.slots.Release(tenant.(string), 1)
			if state == http.StateActive {
				l.exempt(conn)
			}
		}
		return
	}
	addr := remoteIP(conn)
	if _, isNode := l.nodeAddresses.Load(addr); isNode {
		return
	}
	tenant := fairshare.TenantKeyForAddr(addr).String()
	if !l.slots.TryAcquire(tenant, 1) {
		_ = conn.Close()
		return
	}
	l.slotOwners.Store(conn, tenant)
}
