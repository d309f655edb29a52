package wire

import (
	"crypto/tls"
	"net"

	"golang.org/x/sys/unix"
)

// maxUnsentBytes is about how much of an answer the kernel keeps for a client that doesn't read. By
// default that is 4 MiB for each connection, which a stranger can fill by asking for the API's
// description again and again. What is on its way doesn't count, so a distant client is not slowed.
const maxUnsentBytes = 64 << 10

// limitUnsentBytes sets maxUnsentBytes. A connection for which that fails works all the same.
func limitUnsentBytes(conn net.Conn) {
	if tlsConn, ok := conn.(*tls.Conn); ok {
		conn = tlsConn.NetConn()
	}
	tcp, ok := conn.(*net.TCPConn)
	if !ok {
		return
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		return
	}
	_ = raw.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, maxUnsentBytes)
	})
}
