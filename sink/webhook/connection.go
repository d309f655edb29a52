package webhook

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"forebay/sink"
)

// connect returns a connection to a receiver. If secured is a host's name, it has TLS.
func (c *Channel) connect(ctx context.Context, address, tlsServerName string) (net.Conn, error) {
	raw, err := c.dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	if tlsServerName == "" {
		return &recordingConn{Conn: raw, readDone: make(chan struct{})}, nil
	}
	config := cmp.Or(c.config.TLS.Clone(), sink.ClientTLSConfig())
	config.ServerName = tlsServerName
	if slices.ContainsFunc(c.config.LegacyTLSHosts, func(host string) bool { return strings.EqualFold(host, tlsServerName) }) {
		allowLegacyTLS(config)
	}
	conn, err := c.handshakeTLS(ctx, raw, config)
	if err != nil {
		return nil, c.diagnoseHandshakeError(ctx, address, config, err)
	}
	return &recordingConn{Conn: conn, readDone: make(chan struct{})}, nil
}

func (c *Channel) handshakeTLS(ctx context.Context, raw net.Conn, config *tls.Config) (*tls.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, min(tlsHandshakeTimeout, c.config.Timeout/2))
	defer cancel()
	conn := tls.Client(raw, config)
	if err := conn.HandshakeContext(ctx); err != nil {
		_ = raw.Close()
		return nil, err
	}
	return conn, nil
}

// allowLegacyTLS allows what Go no longer does by default: TLS 1.0 and 1.1, and ciphers without forward
// secrecy.
func allowLegacyTLS(config *tls.Config) {
	config.MinVersion = tls.VersionTLS10
	for _, suite := range slices.Concat(tls.CipherSuites(), tls.InsecureCipherSuites()) {
		config.CipherSuites = append(config.CipherSuites, suite.ID)
	}
}

// diagnoseHandshakeError finds out whether a receiver that has ended the handshake would accept old TLS. It sends
// nothing.
func (c *Channel) diagnoseHandshakeError(
	ctx context.Context, address string, config *tls.Config, err error,
) error {
	var certErr *tls.CertificateVerificationError
	if config.MinVersion == tls.VersionTLS10 || errors.As(err, &certErr) || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	raw, dialErr := c.dialer.DialContext(ctx, "tcp", address)
	if dialErr != nil {
		return err
	}
	allowLegacyTLS(config)
	conn, legacyErr := c.handshakeTLS(ctx, raw, config)
	if legacyErr != nil {
		return err
	}
	defer conn.Close()
	s := conn.ConnectionState()
	return fmt.Errorf("%v: the receiver only knows %s with %s; to allow that, an operator can add %s to channels.webhook.allow_legacy_tls",
		err, tls.VersionName(s.Version), tls.CipherSuiteName(s.CipherSuite), config.ServerName)
}

// recordingConn remembers the beginning of the answer to the last call. net/http drops answers that
// are not quite correct, or that come before it has written everything. But their status has
// already said what became of the message.
type recordingConn struct {
	net.Conn
	readDone     chan struct{} // closed when nothing more can be read
	readDoneOnce sync.Once

	mu             sync.Mutex // guards what is known of the last call
	responsePrefix []byte
	mayHaveSent    bool // some of its bytes may have been sent
	reused         bool // it was not the first one on this connection
}

const (
	maxResponsePrefixBytes = 4 << 10
	earlyResponseWait      = time.Second // how long a receiver that no longer reads may still take to answer
)

func (c *recordingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.mu.Lock()
	c.responsePrefix = append(c.responsePrefix, p[:min(n, maxResponsePrefixBytes-len(c.responsePrefix))]...)
	c.mu.Unlock()
	if err != nil {
		c.readDoneOnce.Do(func() { close(c.readDone) })
	}
	return n, err
}

func (c *recordingConn) Close() error {
	defer c.readDoneOnce.Do(func() { close(c.readDone) })
	return c.Conn.Close()
}

func (c *recordingConn) Write(p []byte) (int, error) {
	c.mu.Lock()
	c.mayHaveSent = true // already now, because nobody knows whether something was sent until Write returns
	c.mu.Unlock()
	n, err := c.Conn.Write(p)
	if err != nil {
		select {
		case <-c.readDone:
		case <-time.After(earlyResponseWait):
		}
	}
	return n, err
}

// startRequest forgets the answer to the last call.
func (c *recordingConn) startRequest(reused bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.responsePrefix, c.mayHaveSent, c.reused = nil, false, reused
}

func (c *recordingConn) requestState() (mayHaveSent, reused bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.mayHaveSent, c.reused
}

var statusLinePattern = regexp.MustCompile(`(?m)^HTTP/1\.\d +([2-9]\d\d|101)\b.*\n`) // of an answer that is not an interim one

// responseStatus returns the status of the answer, or 0 if none has come.
func (c *recordingConn) responseStatus() int {
	if c == nil {
		return 0
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	match := statusLinePattern.FindSubmatch(c.responsePrefix)
	if match == nil {
		return 0
	}
	status, _ := strconv.Atoi(string(match[1]))
	return status
}
