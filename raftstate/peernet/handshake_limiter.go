package peernet

import (
	"net"
	"net/http"
	"sync"

	"forebay/raftstate/fairshare"
)

// maxAnonymousConns bounds the memory of unfinished TLS handshakes, each of which can take half a
// MiB. One address may use half of these connections.
const maxAnonymousConns = 64

// handshakeLimiter limits the connections that have not yet presented a node's certificate. It
// exempts addresses from which such a certificate has come before, because a busy node opens
// hundreds of connections at once. An attacker therefore cannot separate nodes that have met.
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

// trackConnState is the ConnState hook of an http.Server that requires client certificates. Such a
// server's connections become active only after a successful handshake.
func (l *handshakeLimiter) trackConnState(conn net.Conn, state http.ConnState) {
	addr := conn.RemoteAddr().(*net.TCPAddr).AddrPort().Addr()
	if state != http.StateNew {
		if tenant, hasSlot := l.slotOwners.LoadAndDelete(conn); hasSlot {
			l.slots.Release(tenant.(string), 1)
			if state == http.StateActive {
				l.nodeAddresses.Store(addr, true)
			}
		}
		return
	}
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
