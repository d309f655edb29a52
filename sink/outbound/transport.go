package outbound

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptrace"
	"sync/atomic"
	"time"

	"golang.org/x/net/http/httpguts"
)

// A connection is reused only if the host's name resolved to the connection's IP address a short
// time ago. Each connection gets a random limit for that time between these two, so that
// connections are not all replaced at once. The limit spans several lookups, because a CDN may
// list an address in only some of its answers. It stays below the minute within which Forebay
// promises to follow a DNS change.
const (
	minAddressValidity = 2*dnsCacheTTL + 5*time.Second
	maxAddressValidity = 55 * time.Second
)

// addressValiditiesPerLifetime limits a connection's age to between 9 and 11 minutes, so that
// addresses that were added to a host's name get traffic too.
const addressValiditiesPerLifetime = 12

// maxFailingDuration is for how long a connection is used while it gets only server errors. A load
// balancer may have tied it to a broken server, and retries would keep it from ever idling.
const maxFailingDuration = 10 * time.Second

// maxResponseHeaderBytes is also the default limit of Node.js, so servers stay below it.
const maxResponseHeaderBytes = 16 << 10

// Transport is an http.RoundTripper that keeps its connections in a ConnectionPool.
// Transports that share a pool share its limit, but never a connection or a TLS session: each may
// have its own rules for addresses and TLS. A Transport that is not in use holds no resources.
//
// A request that finds no connection opens one, and the dial ends with the request. There are
// therefore never more connections to a host than there were concurrent requests. http.Transport's
// own pool cannot promise that, nor share a limit with other transports.
//
// The caller must close the body of every response. Of an httptrace.ClientTrace's hooks for
// connections, only GetConn and GotConn are meaningful. GotConn receives the result of Connect.
type Transport struct {
	Pool *ConnectionPool
	// Resolver must be the resolver that Connect uses.
	Resolver *Resolver
	// Connect opens a connection with a Dialer. If tlsConfig is not nil, it also calls
	// HandshakeTLS, and may modify tlsConfig. If the server chooses HTTP/2, Connect must return the
	// *tls.Conn itself.
	Connect func(ctx context.Context, address string, tlsConfig *tls.Config) (net.Conn, error)

	// These fields have the same meaning as in http.Transport.
	DisableCompression bool
	DisableKeepAlives  bool

	hasOperatorHosts bool // no account can choose a host
	isClosed         bool // guarded by Pool.mu
}

type accountKey struct{}

// WithAccount returns a context for requests on behalf of an account. A ConnectionPool charges the
// account for the connections and TLS sessions that such requests create, and a Resolver for the
// host names.
func WithAccount(ctx context.Context, account string) context.Context {
	return context.WithValue(ctx, accountKey{}, account)
}

func accountOf(ctx context.Context) string {
	account, _ := ctx.Value(accountKey{}).(string)
	return account
}

// RoundTrip sends a request with HTTP/1.1. If a reused connection breaks, RoundTrip sends the
// request again only if no byte of it was written, or if its method is GET.
func (t *Transport) RoundTrip(req *http.Request) (*http.Response, error) {
	return t.roundTrip(req, false)
}

// RoundTripHTTP2 is like RoundTrip, but uses HTTP/2 if an HTTPS server offers it and has not failed
// with it lately. It also sends a request again if the server guarantees that it has not processed
// the request. Concurrent requests share a connection only if they are of the same account, so that
// one account cannot use up another's streams or flow-control window. Responses must be
// smaller than readAllowancePerRequest.
func (t *Transport) RoundTripHTTP2(req *http.Request) (*http.Response, error) {
	return t.roundTrip(req, true)
}

func (t *Transport) roundTrip(req *http.Request, prefersHTTP2 bool) (*http.Response, error) {
	ctx := req.Context()
	key, err := t.originOf(req)
	if err != nil {
		return nil, err
	}

	trace := cmp.Or(httptrace.ContextClientTrace(ctx), &httptrace.ClientTrace{})
	for repeats := 0; ; repeats++ {
		// A server might refuse every stream.
		key.offersHTTP2 = prefersHTTP2 && key.usesTLS && repeats < 2
		if trace.GetConn != nil {
			trace.GetConn(key.address)
		}
		conn, isReused, err := t.getConn(ctx, key)
		if err != nil {
			return nil, err
		}
		if trace.GotConn != nil {
			trace.GotConn(httptrace.GotConnInfo{Conn: conn.Conn, Reused: isReused})
		}

		writesBefore := conn.writes.Load()
		resp, err := conn.client.RoundTrip(req)
		if err == nil {
			conn.recordStatus(resp.StatusCode)
			t.releaseAfterResponse(ctx, conn, resp)
			return resp, nil
		}

		err = conn.explain(err)
		isUnwritten := conn.writes.Load() == writesBefore
		isSafeToRepeat := isReused && (isUnwritten || req.Method == http.MethodGet)
		if conn.isHTTP2() {
			isSafeToRepeat = isUnprocessed(err)
			if suggestsBrokenHTTP2(ctx, err, conn.hasSucceeded.Load()) {
				t.Pool.fallBackToHTTP1(conn.origin)
			}
		}

		// Even after a mere timeout, an HTTP/2 connection gets no more requests: it may be dead.
		t.Pool.retire(conn)

		hasBody := req.Body != nil && req.Body != http.NoBody
		if !isSafeToRepeat || (hasBody && req.GetBody == nil) {
			return nil, err
		}
		if hasBody {
			req = req.Clone(ctx)
			if req.Body, err = req.GetBody(); err != nil {
				return nil, err
			}
		}
	}
}

// recordStatus updates c.failingSince. A 421 asks for another connection (RFC 9110 §15.5.20).
func (c *pooledConn) recordStatus(status int) {
	if status >= http.StatusInternalServerError || status == http.StatusMisdirectedRequest {
		c.failingSince.CompareAndSwap(nil, new(time.Now()))
	} else {
		c.failingSince.Store(nil)
	}
}

// releaseAfterResponse arranges for conn to return to the pool when resp's body is closed.
func (t *Transport) releaseAfterResponse(
	ctx context.Context, conn *pooledConn, resp *http.Response,
) {
	if resp.Body == http.NoBody {
		t.Pool.release(conn)
		return
	}
	body := &releasingBody{ReadCloser: resp.Body, conn: conn, charge: memoryCharge{conn: conn}}
	resp.Body = body
	conn.isReadingBody.Store(true)
	// If the charge closes the connection, reading the body fails.
	_ = body.charge.set(responseBytes(resp))
	if !conn.isHTTP2() {
		return
	}
	if resp.StatusCode < http.StatusBadRequest || resp.StatusCode == http.StatusTooManyRequests {
		conn.hasSucceeded.Store(true)
	} else if !conn.hasSucceeded.Load() {
		// For example, the receiver may not recognize header names in lowercase.
		t.Pool.fallBackToHTTP1(conn.origin)
	}
	body.stopWatchdog = context.AfterFunc(ctx, func() {
		time.AfterFunc(stalledBodyTimeout, func() {
			if !body.isClosed.Load() {
				_ = conn.client.Close()
			}
		})
	})
}

// Close closes the idle connections and forgets the TLS sessions. Requests still work afterward,
// and those in flight are not interrupted, but their connections are not kept.
func (t *Transport) Close() { t.Pool.closeTransport(t) }

func (t *Transport) originOf(req *http.Request) (origin, error) {
	u := req.URL
	key, defaultPort := origin{transport: t, usesTLS: u.Scheme == "https"}, "80"
	if key.usesTLS {
		defaultPort = "443"
	} else if u.Scheme != "http" {
		return key, fmt.Errorf("unsupported protocol scheme %q", u.Scheme)
	}
	var err error
	key.address, err = httpguts.PunycodeHostPort(
		net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), defaultPort)))
	return key, err
}

// getConn returns a connection that is reserved for one request.
func (t *Transport) getConn(
	ctx context.Context, key origin,
) (_ *pooledConn, isReused bool, _ error) {
	account := accountOf(ctx)
	for waits := 0; ctx.Err() == nil; {
		switch conn, next := t.Pool.acquire(key, account, waits < maxDialWaits); next {
		case reuseConn:
			switch {
			case !t.isStillValid(ctx, conn):
				t.Pool.retire(conn)
			case ctx.Err() != nil || conn.client.Reserve() != nil:
				t.Pool.stopSharing(conn) // it has no stream left, or is closing
				t.Pool.release(conn)
			default:
				return conn, true, nil
			}
		case awaitConn:
			waits++
			select {
			case <-ctx.Done():
			case <-conn.opened:
				if conn.openErr != nil {
					return nil, false, conn.openErr
				}
			}
		case openConn:
			err := t.open(ctx, conn)
			isUnusable := errors.Is(err, errHTTP2Unusable)
			if conn.origin.offersHTTP2 && (isUnusable || (err == nil && !conn.isHTTP2())) {
				t.Pool.fallBackToHTTP1(conn.origin)
			}
			if ctx.Err() == nil && !isUnusable {
				conn.openErr = err
			}
			t.Pool.finishOpening(conn, err == nil)
			if !isUnusable {
				return conn, false, err
			}
			key.offersHTTP2 = false
		}
	}
	return nil, false, context.Cause(ctx)
}

// isStillValid reports whether a connection may carry another request. It waits for DNS only if the
// connection would otherwise have to be replaced, for which the lookup would be needed too.
func (t *Transport) isStillValid(ctx context.Context, conn *pooledConn) bool {
	now := time.Now()
	if now.Sub(conn.openedAt) >= addressValiditiesPerLifetime*conn.addressValidity {
		return false
	}
	if since := conn.failingSince.Load(); since != nil && now.Sub(*since) >= maxFailingDuration {
		return false
	}
	if conn.origin.usesTLS && conn.rootCAs != systemRootCAs.currentPool(now) {
		return false
	}
	for _, hop := range conn.route {
		isExpired := now.Sub(*hop.confirmedAt.Load()) >= conn.addressValidity
		if !t.Resolver.confirm(ctx, hop, isExpired) && isExpired {
			return false
		}
	}
	return true
}

// open connects conn and reserves it for one request.
func (t *Transport) open(ctx context.Context, conn *pooledConn) error {
	ctx = context.WithValue(ctx, openingConnKey{}, conn)
	key := conn.origin
	conn.openedAt = time.Now()
	conn.addressValidity = minAddressValidity + rand.N(maxAddressValidity-minAddressValidity)

	host, _, _ := net.SplitHostPort(key.address)
	var err error
	if key.usesTLS {
		err = t.connectTLS(ctx, conn, host)
	} else {
		conn.Conn, err = t.Connect(ctx, key.address, nil)
		t.Pool.setSocket(conn, conn.Conn)
	}
	if err != nil {
		return err
	}

	conn.route = routeOf(conn.Conn, host)
	for _, hop := range conn.route {
		resolvedAt := conn.openedAt
		if hop.addr.IsValid() {
			resolvedAt = resolvedAt.Add(-dnsCacheTTL) // the address may have been cached
		}
		hop.confirmedAt.Store(&resolvedAt)
		t.Resolver.confirm(ctx, hop, false)
	}

	// net/http only speaks the protocol. For it the scheme is always http, because conn does TLS.
	var protocolConn net.Conn = conn
	protocol := &http.Transport{
		DialContext: func(context.Context, string, string) (net.Conn, error) {
			return protocolConn, nil
		},
		MaxResponseHeaderBytes: maxResponseHeaderBytes,
		DisableCompression:     t.DisableCompression,
		DisableKeepAlives:      t.DisableKeepAlives,
		ReadBufferSize:         1 << 10, // crypto/tls has its own buffer
	}
	tlsConn, isTLS := conn.Conn.(*tls.Conn)
	if isTLS && tlsConn.ConnectionState().NegotiatedProtocol == "h2" {
		protocol.HTTP2, protocol.Protocols = &http2Config, new(http.Protocols)
		protocol.Protocols.SetUnencryptedHTTP2(true)
		conn.settingsAcked = make(chan struct{})
		protocolConn = newDetachableConn(conn)
	}

	conn.client, err = protocol.NewClientConn(ctx, "http", key.address)
	if err == nil && conn.isHTTP2() {
		err = conn.awaitSettings(ctx)
	}
	if err == nil {
		err = conn.client.Reserve()
	}
	if err != nil {
		_ = protocolConn.Close()
		if conn.isHTTP2() && ctx.Err() == nil {
			err = errHTTP2Unusable
		}
		return conn.explain(err)
	}
	return nil
}

func (t *Transport) connectTLS(ctx context.Context, conn *pooledConn, host string) error {
	config := ClientTLSConfig()
	sessions := &originSessionCache{origin: conn.origin, conn: conn}
	if conn.origin.offersHTTP2 {
		config.NextProtos = []string{"h2", "http/1.1"}
		sessions.origin.offersHTTP2 = false // a session serves both protocols
	}
	config.ServerName, config.ClientSessionCache = host, sessions
	conn.rootCAs = config.RootCAs
	var err error
	conn.Conn, err = t.Connect(ctx, conn.origin.address, config.Clone())
	if err != nil && sessions.wasDiscarded.Load() && ctx.Err() == nil && !conn.isTooLarge.Load() {
		// Some servers abort a handshake that offers a session, instead of ignoring the offer.
		config.ClientSessionCache = nil
		conn.Conn, err = t.Connect(ctx, conn.origin.address, config)
	}
	return err
}

// releasingBody is a response body that returns its connection to the pool when it is closed. Until
// then, the connection is charged for the response.
type releasingBody struct {
	io.ReadCloser
	conn         *pooledConn
	charge       memoryCharge
	isKept       bool        // the caller keeps what it reads; see ReadBody
	stopWatchdog func() bool // nil for HTTP/1.1; see stalledBodyTimeout
	isClosed     atomic.Bool
}

func (b *releasingBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if b.isKept {
		// The buffer may be twice as large as its content.
		err = cmp.Or(err, b.charge.set(b.charge.bytes+2*n))
	}
	if err != nil && err != io.EOF {
		err = b.conn.explain(err)
	}
	return n, err
}

func (b *releasingBody) Close() error {
	err := b.ReadCloser.Close()
	if b.stopWatchdog != nil {
		b.stopWatchdog()
	}
	if wasClosed := b.isClosed.Swap(true); !wasClosed {
		_ = b.charge.set(0)
		b.conn.origin.transport.Pool.release(b.conn)
	}
	return err
}
