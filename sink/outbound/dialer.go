package outbound

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strconv"
	"sync/atomic"
	"time"
)

// systemNetwork is the Network of the operating system.
type systemNetwork struct {
	*net.Dialer
	*net.Resolver
}

// Dialer opens outbound TCP connections, optionally through an HTTP proxy and an address filter.
type Dialer struct {
	Resolver *Resolver
	// Proxy, if not nil, is the HTTP proxy through which all connections are tunneled. The CONNECT
	// request normally names the exact IP address that CheckAddr approved. If CheckAddr allows
	// every address, the request names the host instead, because the proxy may be the only machine
	// that can resolve the host name.
	Proxy *url.URL
	// CheckAddr returns an error if connecting to the address "to" is forbidden. dialedAddr is the
	// IP address that is actually dialed. The two IP addresses differ only under NAT64. A nil
	// CheckAddr allows every address.
	CheckAddr func(to netip.AddrPort, dialedAddr netip.Addr) error
	Timeout   time.Duration // total time for trying all IP addresses of a host; 0 means 5 s
}

const (
	defaultConnectTimeout = 5 * time.Second
	// happyEyeballsDelay is the delay before the next address is dialed in parallel (RFC 8305).
	happyEyeballsDelay = 250 * time.Millisecond
	// maxExtraSockets limits the sockets that all dials together have beyond one each. The hosts of
	// a hostile account may have many addresses that never respond.
	maxExtraSockets = 128
	// sequentialDialTimeout is how long an address may take if the next one cannot be dialed in
	// parallel.
	sequentialDialTimeout = time.Second
	tlsHandshakeTimeout   = 5 * time.Second
)

// NewTransport returns a Transport that connects through d to hosts that the operator has chosen.
// If pool is nil, the Transport gets a pool of its own.
func (d *Dialer) NewTransport(pool *ConnectionPool) *Transport {
	pool = cmp.Or(pool, &ConnectionPool{})
	return &Transport{Pool: pool, Resolver: d.Resolver, Connect: d.Connect, hasOperatorHosts: true}
}

// Connect connects to address like DialContext. If tlsConfig is not nil, it also performs a TLS
// handshake.
func (d *Dialer) Connect(
	ctx context.Context, address string, tlsConfig *tls.Config,
) (net.Conn, error) {
	raw, err := d.DialContext(ctx, "tcp", address)
	if err != nil || tlsConfig == nil {
		return raw, err
	}
	conn, err := HandshakeTLS(ctx, raw, tlsConfig, tlsHandshakeTimeout)
	if err != nil {
		return nil, fmt.Errorf("TLS handshake: %w", err)
	}
	return conn, nil
}

// DialContext connects to address ("host:port") over TCP. If the host has several allowed IP
// addresses, the first connection to succeed is returned.
func (d *Dialer) DialContext(ctx context.Context, _, address string) (net.Conn, error) {
	if d.Proxy != nil && (d.CheckAddr == nil ||
		d.CheckAddr(netip.AddrPortFrom(netip.IPv4Unspecified(), 443), netip.IPv4Unspecified()) == nil) {
		return d.dialThroughProxy(ctx, address)
	}
	addrs, err := d.resolveAllowedAddrs(ctx, address)
	switch {
	case err != nil:
		return nil, err
	case d.Proxy != nil:
		return d.dialThroughProxy(ctx, addrs[0].String())
	}
	conn, err := d.dialParallel(ctx, addrs)
	return watchSendQueue(ctx, conn), err
}

// resolveAllowedAddrs resolves address and returns the IP addresses that CheckAddr allows. If there
// are none, it returns the last error from CheckAddr.
func (d *Dialer) resolveAllowedAddrs(ctx context.Context, address string) (allowed []netip.AddrPort, err error) {
	host, portText, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	port, err := strconv.ParseUint(portText, 10, 16)
	if err != nil {
		return nil, err
	}

	addrs, err := d.Resolver.Lookup(ctx, host)
	if err != nil {
		return nil, err
	}

	for _, addr := range addrs {
		if d.CheckAddr != nil {
			target := addr
			if addr.Is6() {
				target = UnmapNAT64(addr, d.Resolver.discoverNAT64Prefixes(ctx)...)
			}
			if checkErr := d.CheckAddr(netip.AddrPortFrom(target, uint16(port)), addr); checkErr != nil {
				err = checkErr
				continue
			}
		}
		allowed = append(allowed, netip.AddrPortFrom(addr, uint16(port)))
	}

	if len(allowed) > 0 {
		err = nil
	}
	return allowed, err
}

// dialParallel dials addrs concurrently, staggered by happyEyeballsDelay, and returns the first
// connection that succeeds. While maxExtraSockets are in use, it dials one address after another.
func (d *Dialer) dialParallel(ctx context.Context, addrs []netip.AddrPort) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(d.Timeout, defaultConnectTimeout))
	defer cancel()

	if len(addrs) == 1 {
		return d.Resolver.network().DialContext(ctx, "tcp", addrs[0].String())
	}

	type result struct {
		conn net.Conn
		err  error
	}
	results := make(chan result)
	dial := func(ctx context.Context, address netip.AddrPort) {
		conn, err := d.Resolver.network().DialContext(ctx, "tcp", address.String())
		results <- result{conn, err}
	}

	var (
		conn         net.Conn
		err          error
		running      int // all but one of them count as extra sockets
		cancelLatest context.CancelFunc
		latestStart  time.Time
	)
	nextDial := time.After(0)
	for running > 0 || len(addrs) > 0 {
		select {
		case r := <-results:
			running--
			if running > 0 {
				d.Resolver.extraSockets.Add(-1)
			}

			switch {
			case r.err != nil:
				if err == nil || errors.Is(err, context.Canceled) {
					err = r.err
				}
			case conn != nil:
				_ = r.conn.Close()
			default:
				conn = r.conn
				cancel()
			}
			if ctx.Err() != nil {
				addrs, nextDial = nil, nil
			}
		case <-nextDial:
			nextDial = time.After(happyEyeballsDelay)
			if running > 0 && d.Resolver.extraSockets.Add(1) > maxExtraSockets {
				d.Resolver.extraSockets.Add(-1)
				if time.Since(latestStart) >= sequentialDialTimeout {
					cancelLatest()
				}
				continue
			}

			dialCtx, cancelDial := context.WithCancel(ctx)
			defer cancelDial()
			cancelLatest, latestStart = cancelDial, time.Now()
			running++
			go dial(dialCtx, addrs[0])
			addrs = addrs[1:]
			if len(addrs) == 0 {
				nextDial = nil
			}
		}
	}

	if conn != nil {
		return conn, nil
	}
	return nil, err
}

// dialThroughProxy opens a tunnel to address with an HTTP CONNECT request to the proxy.
func (d *Dialer) dialThroughProxy(ctx context.Context, address string) (net.Conn, error) {
	directDialer := Dialer{Resolver: d.Resolver}
	conn, err := directDialer.DialContext(ctx, "tcp", d.Proxy.Host)
	if err != nil {
		// Format err with %v instead of wrapping it with %w. Callers that unwrapped err could
		// mistake a failure to reach the proxy for a failure to reach the receiver.
		return nil, fmt.Errorf("connect to the proxy: %v", err)
	}
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()

	req := &http.Request{Method: http.MethodConnect, URL: &url.URL{Opaque: address}, Host: address,
		Header: http.Header{}}
	if user := d.Proxy.User; user != nil {
		password, _ := user.Password()
		req.Header.Set("Proxy-Authorization",
			"Basic "+base64.StdEncoding.EncodeToString([]byte(user.Username()+":"+password)))
	}

	_ = conn.SetDeadline(time.Now().Add(2 * defaultConnectTimeout))
	err = req.Write(conn)
	if err == nil {
		var resp *http.Response
		header := bufio.NewReader(io.LimitReader(conn, maxResponseHeaderBytes))
		resp, err = http.ReadResponse(header, req)
		if err == nil && resp.StatusCode != http.StatusOK {
			err = fmt.Errorf("proxy responded with %s", resp.Status)
		}
	}
	if err != nil {
		_ = conn.Close()
		return nil, fmt.Errorf("open a tunnel through the proxy: %v", err)
	}

	remote := tunnelAddr{Addr: conn.RemoteAddr(), proxyHost: d.Proxy.Hostname(), target: address}
	return tunnelConn{conn, remote}, conn.SetDeadline(time.Time{})
}

// tunnelConn is a connection through a proxy. Its RemoteAddr tells routeOf where the tunnel leads,
// however the connection has been wrapped.
type tunnelConn struct {
	net.Conn
	remote tunnelAddr
}

func (c tunnelConn) RemoteAddr() net.Addr { return c.remote }

type tunnelAddr struct {
	net.Addr  // the proxy's
	proxyHost string
	target    string // as in the CONNECT request
}

// hop is a DNS answer on which a connection relies.
type hop struct {
	host        string
	addr        netip.Addr                // invalid if the proxy resolved the host
	confirmedAt atomic.Pointer[time.Time] // when host last resolved to addr
}

// routeOf returns the hops of a connection that a Dialer has opened to host. An IP literal needs no
// hop.
func routeOf(conn net.Conn, host string) (route []*hop) {
	addHop := func(host, address string) {
		if _, err := netip.ParseAddr(host); err != nil {
			addrPort, _ := netip.ParseAddrPort(address)
			route = append(route, &hop{host: host, addr: addrPort.Addr().Unmap().WithZone("")})
		}
	}
	if tunnel, ok := conn.RemoteAddr().(tunnelAddr); ok {
		addHop(tunnel.proxyHost, tunnel.String())
		addHop(host, tunnel.target)
	} else {
		addHop(host, conn.RemoteAddr().String())
	}
	return route
}
