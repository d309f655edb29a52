package wire

import (
	"net"

	"golang.org/x/sys/unix"
)

// maxUnsentBytes is roughly how much response data the kernel buffers for a client that is not
// reading (TCP_NOTSENT_LOWAT). The default is up to 4 MiB per connection, which an unauthenticated
// client could fill by repeatedly requesting the OpenAPI document. Data in flight does not count
// toward the limit, so high-latency clients are not slowed down.
const maxUnsentBytes = 64 << 10

// limitUnsentBytes limits the kernel's buffer of unsent data for conn to maxUnsentBytes. Errors are
// ignored, because the connection also works without the limit.
func limitUnsentBytes(conn net.Conn) {
	tcpConn, ok := withoutTLS(conn).(*net.TCPConn)
	if !ok {
		return
	}
	raw, err := tcpConn.SyscallConn()
	if err != nil {
		return
	}
	_ = raw.Control(func(fd uintptr) { limitUnsentBytesOfFD(int(fd)) })
}

func limitUnsentBytesOfFD(fd int) {
	_ = unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, maxUnsentBytes)
}
