package webhook

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"forebay/sink"
	"forebay/sink/outbound"
)

// connect dials a webhook receiver. If config is not nil, connect also performs a TLS handshake.
func (c *Channel) connect(
	ctx context.Context, address string, config *tls.Config,
) (net.Conn, error) {
	rawConn, err := c.dial(ctx, address)
	if err != nil {
		return nil, err
	}
	if config == nil {
		return &responseRecordingConn{Conn: rawConn, readDone: make(chan struct{})}, nil
	}
	if custom := c.config.TLS.Clone(); custom != nil {
		custom.ServerName, custom.ClientSessionCache = config.ServerName, config.ClientSessionCache
		custom.NextProtos = config.NextProtos
		config = custom
	}
	if slices.ContainsFunc(c.config.LegacyTLSHosts, func(host string) bool {
		return strings.EqualFold(host, config.ServerName)
	}) {
		allowLegacyTLS(config)
	}
	conn, err := c.handshakeTLS(ctx, rawConn, config)
	if err != nil {
		return nil, c.diagnoseHandshakeError(ctx, address, config, err)
	}
	if conn.ConnectionState().NegotiatedProtocol == "h2" {
		return conn, nil
	}
	return &responseRecordingConn{Conn: conn, readDone: make(chan struct{})}, nil
}

// dial opens a TCP connection. If the SSRF filter forbids the host of a platform's callback URL,
// dial connects to the host's private addresses instead. That connection bypasses Config.Proxy: if
// the proxy had to allow the host, it would have to do so for the requests of all accounts.
func (c *Channel) dial(ctx context.Context, address string) (net.Conn, error) {
	conn, err := c.dialer.DialContext(ctx, "tcp", address)
	if c.privateDialer != nil && errors.Is(err, errAddressForbidden) {
		return c.privateDialer.DialContext(ctx, "tcp", address)
	}
	return conn, err
}

// forbidsAddr reports whether dial refuses an IP address on every port.
func (c *Channel) forbidsAddr(addr netip.Addr) bool {
	target := netip.AddrPortFrom(addr, 443)
	if c.privateDialer != nil && c.privateDialer.CheckAddr(target, addr) == nil {
		return false
	}
	return errors.Is(c.ssrfFilter.checkAddr(target, addr), errAddressForbidden)
}

func (c *Channel) handshakeTLS(ctx context.Context, raw net.Conn, config *tls.Config) (*tls.Conn, error) {
	return outbound.HandshakeTLS(ctx, raw, config, min(tlsHandshakeTimeout, c.config.Timeout/2))
}

// allowLegacyTLS enables what crypto/tls disables by default: TLS 1.0 and 1.1, and obsolete cipher
// suites such as those without forward secrecy.
func allowLegacyTLS(config *tls.Config) {
	config.MinVersion = tls.VersionTLS10
	config.NextProtos = nil // HTTP/2 forbids them (RFC 9113 §9.2)
	for _, suite := range slices.Concat(tls.CipherSuites(), tls.InsecureCipherSuites()) {
		config.CipherSuites = append(config.CipherSuites, suite.ID)
	}
}

// diagnoseHandshakeError retries a failed handshake with legacy TLS enabled. If the retry succeeds,
// the result is err plus advice for the operator. Otherwise the result is err unchanged. No request
// is sent on the diagnostic connection.
func (c *Channel) diagnoseHandshakeError(
	ctx context.Context, address string, config *tls.Config, err error,
) error {
	var certErr *tls.CertificateVerificationError
	if config.MinVersion == tls.VersionTLS10 || errors.As(err, &certErr) ||
		errors.Is(err, context.DeadlineExceeded) || errors.Is(err, sink.ErrConnectionTooLarge) {
		return err
	}
	raw, dialErr := c.dial(ctx, address)
	if dialErr != nil {
		return err
	}
	allowLegacyTLS(config)
	config.ClientSessionCache = nil // the session of a legacy handshake must not be stored
	conn, legacyTLSErr := c.handshakeTLS(ctx, raw, config)
	if legacyTLSErr != nil {
		return err
	}
	defer conn.Close()
	s := conn.ConnectionState()
	return fmt.Errorf("%v: the receiver only supports %s with %s; to allow this, an operator can "+
		"add %s to channels.webhook.allow_legacy_tls",
		err, tls.VersionName(s.Version), tls.CipherSuiteName(s.CipherSuite), config.ServerName)
}

// responseRecordingConn records the first bytes of the response to the most recent request. The
// recording is needed because net/http discards a response that is slightly malformed or that
// arrives before the request is fully written. The status code of such a response still shows
// whether the message was accepted.
type responseRecordingConn struct {
	net.Conn
	readDone     chan struct{} // closed when a read fails or the connection is closed
	readDoneOnce sync.Once

	// Guards the following fields, which describe the most recent request.
	mu                 sync.Mutex
	responsePrefix     []byte
	mayHaveSentRequest bool // part of the request may have been written
	reused             bool // the connection had carried an earlier request
}

const (
	maxResponsePrefixBytes = 4 << 10
	timeoutAfterWriteError = time.Second // how long to wait for a response after a write fails
)

func (c *responseRecordingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.mu.Lock()
	c.responsePrefix = append(c.responsePrefix, p[:min(n, maxResponsePrefixBytes-len(c.responsePrefix))]...)
	c.mu.Unlock()
	if err != nil {
		c.readDoneOnce.Do(func() { close(c.readDone) })
	}
	return n, err
}

func (c *responseRecordingConn) Close() error {
	defer c.readDoneOnce.Do(func() { close(c.readDone) })
	return c.Conn.Close()
}

func (c *responseRecordingConn) Write(p []byte) (int, error) {
	c.mu.Lock()
	// Set mayHaveSentRequest before writing, because Conn.Write may send bytes long before it
	// returns.
	c.mayHaveSentRequest = true
	c.mu.Unlock()
	n, err := c.Conn.Write(p)
	if err != nil {
		select {
		case <-c.readDone:
		case <-time.After(timeoutAfterWriteError):
		}
	}
	return n, err
}

// startRequest resets the recorded state for a new request.
func (c *responseRecordingConn) startRequest(reused bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.responsePrefix, c.mayHaveSentRequest, c.reused = c.responsePrefix[:0], false, reused
}

func (c *responseRecordingConn) requestSendState() (mayHaveSent, reused bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.mayHaveSentRequest, c.reused
}

// statusLinePattern matches the status line of a final HTTP response. Of the 1xx statuses, only 101
// counts as final.
var statusLinePattern = regexp.MustCompile(`(?m)^HTTP/1\.\d +([2-9]\d\d|101)\b.*\n`)

// responseStatus returns the status code of the recorded response, or 0 if no status line has been
// received or c is nil.
func (c *responseRecordingConn) responseStatus() int {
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
