package outbound

import (
	"bytes"
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"time"

	"forebay/raftstate/heapsize"
	"forebay/sink"
)

const (
	// MaxHandshakeBytes limits what a server may send during a handshake, which is typically 5 KiB,
	// and later without any application data. crypto/tls would buffer 256 KiB at any time.
	MaxHandshakeBytes = 64 << 10
	// maxTLSReadBytes keeps crypto/tls from growing its buffer in order to read ahead.
	maxTLSReadBytes = 4 << 10

	// For each byte of a handshake, crypto/tls has two buffers, which may be twice as large as
	// needed, and a copy. It also makes a 24-byte slice of each item in a list, which may be three
	// bytes long.
	bytesPerHandshakeByte = 16
	// bytesPerRecordByte applies after the handshake, when only the buffers and the copy remain.
	bytesPerRecordByte = 4
	// bytesPerTrimmedCertificate is an x509.Certificate, and bytesPerListItem a slice header.
	bytesPerTrimmedCertificate = 2 << 10
	bytesPerListItem           = 24

	// RecordTypeHandshake is the first byte of a TLS record with a handshake message, unless
	// TLS 1.3 has encrypted it (RFC 8446 §5.1).
	RecordTypeHandshake = 22
)

var errHandshakeTooLarge = fmt.Errorf("the server's TLS handshake exceeds %d KiB",
	MaxHandshakeBytes>>10)

// HandshakeTLS performs a client's TLS handshake on raw. If the handshake fails, it closes raw. ctx
// must derive from the context of a call to Transport.Connect. config.VerifyConnection is ignored.
// Waiting for a turn is not the server's fault, and does not count toward timeout.
func HandshakeTLS(
	ctx context.Context, raw net.Conn, config *tls.Config, timeout time.Duration,
) (*tls.Conn, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timer := time.AfterFunc(timeout, func() { cancel(context.DeadlineExceeded) })
	defer timer.Stop()
	pooled := openingConn(ctx)
	pooled.origin.transport.Pool.setSocket(pooled, raw)
	metered := &meteredConn{Conn: raw, pooled: pooled, handshakeCtx: ctx,
		timer: timer, deadline: time.Now().Add(timeout), bytesPerByte: bytesPerHandshakeByte}
	config = config.Clone()
	config.VerifyConnection = metered.keepCertificates
	conn := tls.Client(metered, config)
	err := conn.HandshakeContext(ctx)
	metered.endHandshake()
	if errors.Is(err, context.Canceled) && errors.Is(context.Cause(ctx), context.DeadlineExceeded) {
		err = context.DeadlineExceeded
	}
	if err == nil {
		err = cmp.Or(pooled.sessionCharge.set(0), metered.updateCharge())
	}
	if err != nil {
		_ = raw.Close()
		return nil, pooled.explain(withoutCertificates(err))
	}
	pooled.tls = metered
	return conn, nil
}

// withoutCertificates replaces an error that refers to parsed certificates with one that does not.
func withoutCertificates(err error) error {
	if rejection, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		reason := sink.SummarizeResponse(rejection.Err.Error())
		return &tls.CertificateVerificationError{Err: errors.New(reason)}
	}
	return err
}

// TrimCertificates is a tls.Config.VerifyConnection that rejects nothing. It replaces the
// connection's certificates with copies that have only what crypto/tls still needs: the encoding,
// for sessions and renegotiation, and the server's public key. Certificates that are in no verified
// chain are dropped. A connection would otherwise keep every name in every certificate.
//
// crypto/tls has no option for this, and asks callers not to modify the state. TrimCertificates
// leaves the certificates alone, which connections share, and changes only the connection's own
// lists of them. A session cache must therefore store sessions in their serialized form.
func TrimCertificates(state tls.ConnectionState) error {
	trimCertificates(state)
	return nil
}

// trimCertificates returns the copies that it has made, by their originals.
func trimCertificates(state tls.ConnectionState) map[*x509.Certificate]*x509.Certificate {
	leaf := state.PeerCertificates[0]
	// A parsed certificate points into the handshake in which it first arrived, on any connection.
	copies := map[*x509.Certificate]*x509.Certificate{leaf: {Raw: bytes.Clone(leaf.Raw),
		PublicKeyAlgorithm: leaf.PublicKeyAlgorithm, PublicKey: leaf.PublicKey}}
	if key, ok := leaf.PublicKey.(ed25519.PublicKey); ok {
		copies[leaf].PublicKey = slices.Clone(key)
	}
	for _, chain := range state.VerifiedChains {
		for i, cert := range chain {
			if copies[cert] == nil && slices.Contains(state.PeerCertificates, cert) {
				copies[cert] = &x509.Certificate{Raw: bytes.Clone(cert.Raw)}
			}
			chain[i] = cmp.Or(copies[cert], cert) // a trusted root is not the server's choice
		}
	}
	// The list cannot shrink, so the smallest certificate takes the place of each unused one.
	smallest := slices.MinFunc(slices.Collect(maps.Values(copies)),
		func(a, b *x509.Certificate) int { return len(a.Raw) - len(b.Raw) })
	for i, cert := range state.PeerCertificates {
		state.PeerCertificates[i] = cmp.Or(copies[cert], smallest)
	}
	return copies
}

// meteredConn is the connection beneath TLS. It charges for what crypto/tls makes of the bytes that
// it reads. Its fields belong to the goroutine that reads, which is also the one that writes
// handshake messages.
type meteredConn struct {
	net.Conn
	pooled       *pooledConn
	handshakeCtx context.Context // nil after the first handshake
	timer        *time.Timer     // cancels handshakeCtx at deadline
	deadline     time.Time
	releaseTurn  func() // nil without a turn; see handshakeTurns

	// received counts the bytes since crypto/tls last finished a handshake or yielded data.
	received, mostReceived int
	bytesPerByte           int // the rate for mostReceived
	certificateBytes       int
}

func (c *meteredConn) Read(p []byte) (int, error) {
	c.endTurn()
	if c.received == MaxHandshakeBytes {
		return 0, errHandshakeTooLarge
	}
	n, err := c.Conn.Read(p[:min(len(p), maxTLSReadBytes, MaxHandshakeBytes-c.received)])
	c.received += n
	c.mostReceived = max(c.mostReceived, c.received)
	if err := c.updateCharge(); err != nil {
		return 0, err
	}
	if c.handshakeCtx != nil && n > 0 {
		if err := c.awaitTurn(); err != nil {
			return 0, err
		}
	}
	return n, err
}

func (c *meteredConn) Write(p []byte) (int, error) {
	c.endTurn()
	if len(p) > 0 && p[0] == RecordTypeHandshake { // the server may have asked to renegotiate
		c.bytesPerByte = bytesPerHandshakeByte
	}
	return c.Conn.Write(p)
}

// recordProgress notes that crypto/tls has emptied its buffers. It keeps their capacity, so
// mostReceived stays as it is.
func (c *meteredConn) recordProgress() { c.received = 0 }

func (c *meteredConn) endHandshake() {
	c.endTurn()
	c.recordProgress()
	c.handshakeCtx, c.timer, c.bytesPerByte = nil, nil, bytesPerRecordByte
}

func (c *meteredConn) updateCharge() error {
	return c.pooled.tlsCharge.set(c.bytesPerByte*c.mostReceived + c.certificateBytes)
}

func (c *meteredConn) keepCertificates(state tls.ConnectionState) error {
	copies := trimCertificates(state)
	c.certificateBytes = bytesPerListItem * cap(state.SignedCertificateTimestamps)
	for _, cert := range copies {
		c.certificateBytes += bytesPerTrimmedCertificate + len(cert.Raw)
	}
	encodedBytes := 0
	for _, cert := range state.PeerCertificates {
		encodedBytes += len(cert.Raw)
	}
	c.pooled.resumptionBytes = nil
	if encodedBytes <= maxSessionBytes {
		parsed := slices.Collect(maps.Keys(copies))
		c.pooled.resumptionBytes = new(int(heapsize.Of(parsed)) + c.certificateBytes)
	}
	return c.updateCharge()
}

func (c *meteredConn) awaitTurn() (err error) {
	c.timer.Stop()
	remaining := time.Until(c.deadline)
	transport, account := c.pooled.origin.transport, c.pooled.owner.account
	if transport.hasOperatorHosts {
		// A timeout behind the account's costly handshakes would count against a shared provider.
		account = ""
	}
	c.releaseTurn, err = transport.Pool.handshakeTurns.acquire(c.handshakeCtx, account, c.received)
	c.deadline = time.Now().Add(remaining)
	c.timer.Reset(remaining)
	return err
}

func (c *meteredConn) endTurn() {
	if c.releaseTurn != nil {
		c.releaseTurn()
		c.releaseTurn = nil
	}
}
