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
func (c *Channel) connect(ctx context.Context, address, secured string) (net.Conn, error) {
	raw, err := c.dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	if secured == "" {
		return &connection{Conn: raw, ended: make(chan struct{})}, nil
	}
	config := cmp.Or(c.config.TLS.Clone(), sink.ClientTLSConfig())
	config.ServerName = secured
	if slices.ContainsFunc(c.config.OldTLS, func(host string) bool { return strings.EqualFold(host, secured) }) {
		old(config)
	}
	conn, err := c.secure(ctx, raw, config)
	if err != nil {
		return nil, c.explain(ctx, address, config, err)
	}
	return &connection{Conn: conn, ended: make(chan struct{})}, nil
}

func (c *Channel) secure(ctx context.Context, raw net.Conn, config *tls.Config) (*tls.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, min(tlsTimeout, c.config.Timeout/2))
	defer cancel()
	conn := tls.Client(raw, config)
	if err := conn.HandshakeContext(ctx); err != nil {
		_ = raw.Close()
		return nil, err
	}
	return conn, nil
}

// old allows what Go no longer does by default: TLS 1.0 and 1.1, and ciphers without forward
// secrecy.
func old(config *tls.Config) {
	config.MinVersion = tls.VersionTLS10
	for _, suite := range slices.Concat(tls.CipherSuites(), tls.InsecureCipherSuites()) {
		config.CipherSuites = append(config.CipherSuites, suite.ID)
	}
}

// explain finds out whether a receiver that has ended the handshake would accept old TLS. It sends
// nothing.
func (c *Channel) explain(
	ctx context.Context, address string, config *tls.Config, err error,
) error {
	var untrusted *tls.CertificateVerificationError
	if config.MinVersion == tls.VersionTLS10 || errors.As(err, &untrusted) || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	raw, dialErr := c.dialer.DialContext(ctx, "tcp", address)
	if dialErr != nil {
		return err
	}
	old(config)
	conn, oldErr := c.secure(ctx, raw, config)
	if oldErr != nil {
		return err
	}
	defer conn.Close()
	s := conn.ConnectionState()
	return fmt.Errorf("%v: the receiver only knows %s with %s; to allow that, an operator can add %s to channels.webhook.allow_legacy_tls",
		err, tls.VersionName(s.Version), tls.CipherSuiteName(s.CipherSuite), config.ServerName)
}

// connection remembers the beginning of the answer to the last call. net/http drops answers that
// are not quite correct, or that come before it has written everything. But their status has
// already said what became of the message.
type connection struct {
	net.Conn
	ended   chan struct{} // closed when nothing more can be read
	endOnce sync.Once

	mu     sync.Mutex // guards what is known of the last call
	head   []byte
	left   bool // some of its bytes may have been sent
	reused bool // it was not the first one on this connection
}

const (
	keptHead  = 4 << 10
	lastWords = time.Second // how long a receiver that no longer reads may still take to answer
)

func (c *connection) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.mu.Lock()
	c.head = append(c.head, p[:min(n, keptHead-len(c.head))]...)
	c.mu.Unlock()
	if err != nil {
		c.endOnce.Do(func() { close(c.ended) })
	}
	return n, err
}

func (c *connection) Close() error {
	defer c.endOnce.Do(func() { close(c.ended) })
	return c.Conn.Close()
}

func (c *connection) Write(p []byte) (int, error) {
	c.mu.Lock()
	c.left = true // already now, because nobody knows whether something was sent until Write returns
	c.mu.Unlock()
	n, err := c.Conn.Write(p)
	if err != nil {
		select {
		case <-c.ended:
		case <-time.After(lastWords):
		}
	}
	return n, err
}

// begin forgets the answer to the last call.
func (c *connection) begin(reused bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.head, c.left, c.reused = nil, false, reused
}

func (c *connection) progress() (left, reused bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.left, c.reused
}

var statusLine = regexp.MustCompile(`(?m)^HTTP/1\.\d +([2-9]\d\d|101)\b.*\n`) // of an answer that is not an interim one

// status returns the status of the answer, or 0 if none has come.
func (c *connection) status() int {
	if c == nil {
		return 0
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	found := statusLine.FindSubmatch(c.head)
	if found == nil {
		return 0
	}
	status, _ := strconv.Atoi(string(found[1]))
	return status
}
