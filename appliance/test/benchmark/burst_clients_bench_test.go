//go:build bench

package benchmark

import (
	"bufio"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"runtime"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// sendBursts sends the bursts of load with as little CPU time as possible, because real clients run
// on other machines. One thread writes requests that were encoded and encrypted beforehand, and
// reads the responses only after the burst. The kernel records when each response arrived.
func sendBursts(load surgeLoad, waitForStart func()) (result surgeResult, err error) {
	runtime.LockOSThread()
	// A busy server does not slow down clients on other machines. This works only for root.
	_ = unix.Setpriority(unix.PRIO_PROCESS, unix.Gettid(), -20)
	// The kernel stamps packets only while some socket asks for that, and takes a moment to start.
	if _, err := newStampingSocket(); err != nil {
		return result, err
	}
	clients, reader := make([]burstClient, surgeConnections), bufio.NewReader(nil)
	for i := range clients {
		if err := clients[i].init(load, i); err != nil {
			return result, fmt.Errorf("set up client %d: %w", i, err)
		}
	}
	if !load.NewConnections {
		for i := range clients {
			if _, err := clients[i].receive(reader); err != nil {
				return result, fmt.Errorf("warm up: %w", err)
			}
		}
	}
	appendRequest := load.requestAppender()
	prepare := func() {
		for i := range clients {
			_, _ = clients[i].stream.Write(appendRequest(nil, result.SentCount+uint64(i))) // only buffers
		}
	}
	prepare()
	waitForStart()
	result.StatusCodes = map[int]uint64{}
	for start, due := time.Now(), time.Duration(0); due < load.Duration; due += load.BurstInterval {
		time.Sleep(time.Until(start.Add(due)))
		began := time.Now()
		for i := range clients {
			if err := clients[i].socket.flush(); err != nil {
				return result, fmt.Errorf("send request: %w", err)
			}
		}
		time.Sleep(load.BurstInterval / 3)
		latencies := make([]time.Duration, len(clients))
		for i, c := range clients {
			status, err := c.receive(reader)
			if err != nil {
				return result, fmt.Errorf("read response: %w", err)
			}
			latencies[i] = c.socket.arrivedAt.Sub(began)
			result.StatusCodes[status]++
			if load.NewConnections {
				_ = c.socket.Close()
			}
		}
		slices.Sort(latencies)
		result.BurstP99s = append(result.BurstP99s, latencies[len(latencies)*99/100].Seconds()*1000)
		result.SentCount += surgeConnections
		prepare()
	}
	result.OK = result.StatusCodes[http.StatusAccepted]
	slices.Sort(result.BurstP99s)
	return result, nil
}

type burstClient struct {
	socket *burstSocket
	stream io.ReadWriter // the socket, or TLS on top of it
}

// init sends the warm-up request, unless each burst opens its own connections.
func (c *burstClient) init(load surgeLoad, i int) error {
	scheme, address, _ := strings.Cut(load.URLs[i%len(load.URLs)], "://")
	c.socket = &burstSocket{fd: -1, server: netip.MustParseAddrPort(address)}
	c.stream = c.socket
	if load.NewConnections {
		return nil
	}
	if scheme == "https" { // P-256 shortens the setup, which is not measured
		c.stream = tls.Client(c.socket,
			&tls.Config{InsecureSkipVerify: true, CurvePreferences: []tls.CurveID{tls.CurveP256}})
	}
	if _, err := c.stream.Write(load.warmUpRequest()); err != nil {
		return err
	}
	return c.socket.flush()
}

func (c *burstClient) receive(reader *bufio.Reader) (status int, err error) {
	reader.Reset(c.stream)
	return readStatus(reader)
}

// burstSocket is a blocking socket that buffers what is written to it, and connects on demand.
type burstSocket struct {
	net.Conn  // nil, because a tls.Conn needs only Read and Write here
	server    netip.AddrPort
	fd        int // -1 unless connected
	pending   []byte
	arrivedAt time.Time // of the data that Read last returned
}

func newStampingSocket() (int, error) {
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM, 0)
	if err != nil {
		return -1, fmt.Errorf("create socket: %w", err)
	}
	return fd, unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_TIMESTAMPNS, 1)
}

func (s *burstSocket) Write(p []byte) (int, error) {
	s.pending = append(s.pending, p...)
	return len(p), nil
}

func (s *burstSocket) flush() (err error) {
	if s.fd < 0 {
		if s.fd, err = newStampingSocket(); err != nil {
			return err
		}
		server := &unix.SockaddrInet4{Addr: s.server.Addr().As4(), Port: int(s.server.Port())}
		if err := unix.Connect(s.fd, server); err != nil {
			return fmt.Errorf("connect: %w", err)
		}
	}
	if len(s.pending) > 0 {
		_, err = unix.Write(s.fd, s.pending)
		s.pending = s.pending[:0]
	}
	return err
}

func (s *burstSocket) Read(p []byte) (int, error) {
	if err := s.flush(); err != nil { // during a TLS handshake
		return 0, err
	}
	_ = unix.SetsockoptTimeval(s.fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &unix.Timeval{Sec: 30})
	var control [64]byte
	n, controlLen, _, _, err := unix.Recvmsg(s.fd, p, control[:], 0)
	switch {
	case errors.Is(err, unix.EINTR):
		return s.Read(p)
	case err != nil:
		return 0, err
	case n == 0:
		return 0, io.EOF
	}
	s.arrivedAt = time.Now()
	if controlLen > 0 { // a struct timespec; see SO_TIMESTAMPNS in socket(7)
		stamp := control[unix.CmsgLen(0):]
		s.arrivedAt = time.Unix(int64(binary.NativeEndian.Uint64(stamp)), int64(binary.NativeEndian.Uint64(stamp[8:])))
	}
	return n, nil
}

// Close resets the connection, because sockets in TIME_WAIT would use up the local ports.
func (s *burstSocket) Close() error {
	fd := s.fd
	s.fd = -1
	err := unix.SetsockoptLinger(fd, unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1})
	return errors.Join(err, unix.Close(fd))
}
