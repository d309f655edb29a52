package wire

import (
	"context"
	"net"
	"time"
)

// maxHandshakeTimeoutFactor bounds a pendingHandshake in a surge, in multiples of ReadTimeout.
const maxHandshakeTimeoutFactor = 3

// pendingHandshake schedules and times a TLS handshake. On the event loop, it also times the wait
// for the first request.
//
// The key exchange and the signature are computed in one of the server's handshake slots. Thousands
// of handshakes would otherwise be runnable at once, and every other goroutine would wait behind
// them for each turn on a CPU. The rare handshake that needs a HelloRetryRequest has given up its
// slot by then.
//
// The client has ReadTimeout in all. That time starts anew whenever any handshake has had to wait
// for a slot, because a client that opens thousands of connections is as short of CPU time as the
// server. It never exceeds maxHandshakeTimeoutFactor times that, plus the connection's own wait.
type pendingHandshake struct {
	server  *Server
	idle    *idleTracker
	conn    net.Conn
	client  string // the tenant in Server.handshakeSlots
	hasSlot bool

	timeout   time.Duration
	startedAt time.Time // moved forward by the connection's own wait
}

func beginHandshake(owner *httpConn, conn net.Conn) *pendingHandshake {
	h := &pendingHandshake{
		server: owner.server, idle: &owner.idleTracker, conn: conn,
		client:  owner.clientKey.String(),
		timeout: owner.server.limits.Load().ReadTimeout, startedAt: time.Now(),
	}
	h.renew()
	return h
}

func (h *pendingHandshake) acquireSlot(ctx context.Context) error {
	h.idle.markDataReceived() // a shutdown waits for the handshake, as for a request that has begun
	if slots := &h.server.handshakeSlots; !slots.TryAcquire(h.client, 1) {
		queuedAt := time.Now()
		if err := slots.Acquire(ctx, h.client, 1); err != nil {
			return err
		}
		now := time.Now()
		h.startedAt = h.startedAt.Add(now.Sub(queuedAt))
		h.server.lastHandshakeWait.Store(&now)
	}
	h.hasSlot = true
	return nil
}

func (h *pendingHandshake) releaseSlot() {
	if h.hasSlot {
		h.hasSlot = false
		h.server.handshakeSlots.Release(h.client, 1)
	}
}

func (h *pendingHandshake) deadline() time.Time {
	timeout := h.timeout
	if lastWait := h.server.lastHandshakeWait.Load(); lastWait != nil {
		timeout += max(lastWait.Sub(h.startedAt), 0)
	}
	return h.startedAt.Add(min(timeout, maxHandshakeTimeoutFactor*h.timeout))
}

// renew sets the connection's deadline, and reports whether that is in the future.
func (h *pendingHandshake) renew() bool {
	deadline := h.deadline()
	return h.conn.SetDeadline(deadline) == nil && time.Now().Before(deadline)
}

func (h *pendingHandshake) end() {
	h.releaseSlot()
	_ = h.conn.SetDeadline(time.Time{}) // if this fails, so does the next read
}
