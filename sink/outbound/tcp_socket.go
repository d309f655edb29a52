package outbound

import (
	"context"
	"net"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// maxUnchargedSendQueue leaves room for the last frames and the alert of an ordinary close.
	maxUnchargedSendQueue = 4 << 10
	// flushTimeout is how long a server may take to read what was written before the close.
	flushTimeout      = 5 * time.Second
	flushPollInterval = 100 * time.Millisecond
	// Closed sockets may hold flushBytesPerConnection for each connection of the pool's limit.
	flushBytesPerConnection = BytesPerConnection / 2
)

// tcpSocket is the operating system's socket beneath a pooledConn.
//
// A server can respond without reading the request. After a plain close, the kernel would keep the
// rest for minutes, and count it toward the container's memory limit. Such a socket therefore stays
// charged to its account until the server has read the rest. It is reset after flushTimeout, or at
// once if the account has more than its share.
type tcpSocket struct {
	*net.TCPConn
	pool    *ConnectionPool
	account string
}

// watchSendQueue returns conn as a tcpSocket, if a Transport is opening it on a real network.
func watchSendQueue(ctx context.Context, conn net.Conn) net.Conn {
	tcp, isTCP := conn.(*net.TCPConn)
	pooled := openingConn(ctx)
	if !isTCP || pooled == nil {
		return conn
	}
	pooled.tcp = &tcpSocket{tcp, pooled.origin.transport.Pool, pooled.owner.account}
	return pooled.tcp
}

// control calls f with the socket's descriptor, unless the socket is closed.
func (s *tcpSocket) control(f func(fd uintptr)) {
	if raw, err := s.SyscallConn(); err == nil {
		_ = raw.Control(f)
	}
}

func (s *tcpSocket) hasBacklog() (result bool) {
	s.control(func(fd uintptr) { result = sendQueueBytes(int(fd)) > maxUnchargedSendQueue })
	return result
}

// Close does not block. It ends all reads and writes, while a second descriptor keeps the socket.
func (s *tcpSocket) Close() error {
	fd, dupErr := 0, net.ErrClosed
	s.control(func(first uintptr) { fd, dupErr = unix.FcntlInt(first, unix.F_DUPFD_CLOEXEC, 0) })
	err := s.TCPConn.Close()
	if dupErr != nil {
		return err
	}
	queued := sendQueueBytes(fd)
	// Shutdown fails if the server has reset the connection, which frees the queue. After SHUT_RD,
	// any input would reset it, such as a WINDOW_UPDATE from a server that is still reading.
	if err != nil || queued <= maxUnchargedSendQueue || unix.Shutdown(fd, unix.SHUT_WR) != nil {
		_ = unix.Close(fd)
		return err
	}
	charge := queued + pinReceiveBuffer(fd) + BytesPerConnection
	if s.pool.startFlush(s.account, charge) {
		s.pollFlush(fd, charge, time.Now().Add(flushTimeout))
	} else {
		closeOrReset(fd)
	}
	return nil
}

func (s *tcpSocket) pollFlush(fd, charge int, deadline time.Time) {
	if sendQueueBytes(fd) > 0 && time.Now().Before(deadline) {
		time.AfterFunc(flushPollInterval, func() { s.pollFlush(fd, charge, deadline) })
		return
	}
	discardInput(fd, charge)
	closeOrReset(fd)
	s.pool.endFlush(s.account, charge)
}

// pinReceiveBuffer keeps the kernel from growing a socket's receive buffer, and returns its size.
func pinReceiveBuffer(fd int) int {
	size, _ := unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUF)
	_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUF, size/2) // Linux doubles it
	return size
}

// discardInput reads up to about limit bytes without blocking. Unread input makes a close a reset.
func discardInput(fd, limit int) {
	var buf [16 << 10]byte
	for n := 1; n > 0 && limit > 0; limit -= n {
		n, _ = unix.Read(fd, buf[:])
	}
}

func closeOrReset(fd int) {
	if sendQueueBytes(fd) > maxUnchargedSendQueue {
		_ = unix.SetsockoptLinger(fd, unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1})
	}
	_ = unix.Close(fd)
}

// startFlush charges a closed socket to an account, if it is within the account's share. The socket
// still has a descriptor, and so also counts as a connection.
func (p *ConnectionPool) startFlush(account string, bytes int) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.flushing.SetSize(int64(p.limitLocked() * flushBytesPerConnection))
	if !p.flushing.TryAcquire(account, int64(bytes)) {
		return false
	}
	p.count++
	p.accounts.charge(account, 1)
	return true
}

func (p *ConnectionPool) endFlush(account string, bytes int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.flushing.Release(account, int64(bytes))
	p.count--
	p.accounts.charge(account, -1)
}
