package wire

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/julienschmidt/httprouter"

	"forebay/httpapi/problem"
	"forebay/httpapi/wire/reactor"
	"forebay/raftstate/fairshare"
)

const (
	maxHeaderBytes       = 16 << 10         // of a request's head; net/http allows 4 KiB more
	responseWriteTimeout = 15 * time.Second // the time that a client gets to take an answer
)

// Config says what is served. All fields must be set, but Plain only if the event loop is used.
type Config struct {
	Handler http.Handler
	// LookupFastPath returns the handler of requests with this target that are served without net/http, if
	// nothing else about them speaks against it. There may be none. Their answers are short, and
	// their handler gets an *Answer.
	LookupFastPath func(method, target string) (httprouter.Handle, httprouter.Params)
	NoEventLoop    bool // all requests go to net/http
	// IsExemptFromLimit reports whether a request is served even if there are too many connections.
	IsExemptFromLimit func(*http.Request) bool

	// ShutdownIdleGrace is how long connections without a request are kept at the end: one may be on its way.
	ShutdownIdleGrace time.Duration
	// MaxHandlerDuration is the longest that a handler takes, unless it sets a deadline of its own.
	MaxHandlerDuration time.Duration

	OnReject func(problem.Code) // counts the refusals that handlers do not see
	OnEvict  func()             // counts idle connections that were closed for new ones
	Logger   *slog.Logger
}

// Limits are the keys for connections in the section http. Package config explains the tags.
type Limits struct {
	// MaxConnections is how many are open at a time.
	MaxConnections int `yaml:"max_connections" default:"20000" range:"1 1000000" change:"live"`
	// ReadTimeout is for a request's head, and for its body.
	ReadTimeout time.Duration `yaml:"read_timeout" default:"10s" range:"100ms 10m" change:"live"`
	// IdleTimeout is for the next request on a connection.
	IdleTimeout time.Duration `yaml:"idle_timeout" default:"75s" range:"1s 1h" change:"live"`
	// The connections of Proxies carry the requests of many clients.
	TrustedProxies []netip.Prefix `yaml:"trusted_proxies" change:"live"`
}

// clientKey returns whom a connection counts for. Before its first request, only its address is known.
// The connections of a trusted proxy carry the requests of many clients, so each of them counts for
// itself.
func (l *Limits) clientKey(addr net.Addr) netip.AddrPort {
	tcp, ok := addr.(*net.TCPAddr)
	if !ok {
		return netip.AddrPort{}
	}
	remote := tcp.AddrPort()
	if l.IsTrustedProxy(remote.Addr().Unmap()) {
		return remote
	}
	return netip.AddrPortFrom(fairshare.SiteAddr(remote.Addr()), 0)
}

// IsTrustedProxy reports whether an address is that of a trusted proxy.
func (l *Limits) IsTrustedProxy(addr netip.Addr) bool {
	return slices.ContainsFunc(l.TrustedProxies, func(p netip.Prefix) bool { return p.Contains(addr) })
}

// Server serves connections: plain requests by itself, all others by net/http. At most
// Limits.MaxConnections are open at a time. For each new connection above that, the server closes
// one that has no request that was let in (see Hold): one of the address that has most connections,
// and never of one that has fewer than the new one's. So whoever holds them, somebody else always
// gets in. If there is none to close, the first request of the new connection is answered 503
// overloaded, rather than left waiting in the kernel's queue, unless Config.Always lets it in.
type Server struct {
	Handler http.Handler // as in Config

	cfg        Config
	limits     atomic.Pointer[Limits] // apply from the next request on
	httpServer *http.Server
	handoff    handoffListener // passes connections to http

	acceptLoopWG    sync.WaitGroup               // counts Serve while it runs
	evictionQueues  map[bool][]evictionCandidate // what preemptFor closes next; only Serve uses it
	backgroundSends sync.WaitGroup               // answers that their clients take slowly

	// shutdownCtx ends when connections are to be closed after their next answer, and cutOff when all
	// are to be cut off.
	shutdownCtx, abortCtx context.Context
	beginShutdown, abort  context.CancelFunc

	mu            sync.Mutex // guards what follows
	conns         map[*httpConn]struct{}
	connsByClient map[netip.AddrPort]int // how many of them each holder has
	listener      net.Listener           // that Serve accepts from
	reactor       *reactor.Reactor       // has those that http has not; nil if no event loop runs
}

// maxOverLimitConns is how many connections may be open only to be refused. More are closed without an
// answer.
const maxOverLimitConns = 64

// New returns a server. SetLimits must be called before the server is used.
func New(cfg Config) *Server {
	var protocols http.Protocols
	protocols.SetHTTP1(true)
	s := &Server{
		Handler:        cfg.Handler,
		cfg:            cfg,
		handoff:        handoffListener{conns: make(chan *httpConn), closed: make(chan struct{})},
		evictionQueues: map[bool][]evictionCandidate{},
		conns:          map[*httpConn]struct{}{},
		connsByClient:  map[netip.AddrPort]int{},
	}
	s.shutdownCtx, s.beginShutdown = context.WithCancel(context.Background())
	s.abortCtx, s.abort = context.WithCancel(context.Background())
	clientErrorLog := slog.NewLogLogger(cfg.Logger.Handler(), slog.LevelDebug)
	s.httpServer = &http.Server{
		Handler:        http.HandlerFunc(s.serveNetHTTP),
		MaxHeaderBytes: maxHeaderBytes,
		ErrorLog:       clientErrorLog,
		ConnContext:    contextWithConn,
		ConnState:      trackConnState,
		Protocols:      &protocols,

		DisableGeneralOptionsHandler: true, // OPTIONS * is answered and counted like all others
	}
	return s
}

func (s *Server) SetLimits(l Limits) { s.limits.Store(&l) }

func (s *Server) OpenConns() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.conns)
}

// BusyConns returns the number of connections with a request that was let in. Strangers cannot raise
// this number.
func (s *Server) BusyConns() (n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c := range s.conns {
		if c.idle.get().state == notIdle {
			n++
		}
	}
	return n
}

func (s *Server) serveNetHTTP(w http.ResponseWriter, r *http.Request) {
	c := connFromContext(r.Context())
	c.inHandler = true
	c.setRequestDeadlines(r.ContentLength != 0)
	if c.overLimit {
		w.Header()["Connection"] = []string{"close"}
	}
	if c.overLimit && !s.cfg.IsExemptFromLimit(r) {
		s.cfg.OnReject(problem.Overloaded)
		CloseAfterResponse(r.Context())
		p := &problem.Problem{Code: problem.Overloaded, RetryAfter: time.Second,
			Detail: "The appliance has as many connections as it can serve."}
		p.Write(w, problem.RequestID(r.Header))
		return
	}
	writer := &closingWriter{ResponseWriter: w, server: s}
	s.Handler.ServeHTTP(writer, r)
	writer.closeIfShuttingDown() // in case the handler has written nothing
}

// acceptRetryDelay is how long Serve waits when it cannot accept, as files or memory are short.
const acceptRetryDelay = 100 * time.Millisecond

// Serve accepts connections from l until the server is stopped or l is closed, and then returns
// http.ErrServerClosed. Connections that are open by then are still served. Those with TLS must be
// of type *tls.Conn. Serve is called once.
func (s *Server) Serve(l net.Listener) error {
	r, err := s.start(l)
	if err != nil {
		return err
	}
	defer s.acceptLoopWG.Done()
	for {
		conn, err := l.Accept()
		switch {
		case err == nil:
			s.serveConn(r, conn)
		case errors.Is(err, net.ErrClosed):
			return http.ErrServerClosed
		default:
			s.cfg.Logger.Error("connections cannot be accepted", "err", err)
			time.Sleep(acceptRetryDelay)
		}
	}
}

func (s *Server) start(l net.Listener) (r *reactor.Reactor, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.listener = l
	if s.shutdownCtx.Err() != nil {
		return nil, http.ErrServerClosed
	}
	if !s.cfg.NoEventLoop {
		if r, err = reactor.Open(); err != nil {
			return nil, fmt.Errorf("serve: %w", err)
		}
	}
	s.reactor = r
	s.acceptLoopWG.Add(1)
	go func() { _ = s.httpServer.Serve(&s.handoff) }() // until Shutdown or Close, which wait for it
	return r, nil
}

// serveConn serves a new connection, if there is room for it.
func (s *Server) serveConn(r *reactor.Reactor, conn net.Conn) {
	limits := s.limits.Load()
	hc := &httpConn{Conn: conn, server: s, clientKey: limits.clientKey(conn.RemoteAddr())}
	if admitted := s.admitConn(hc, limits); !admitted {
		_ = conn.Close()
		return
	}
	limitUnsentBytes(conn)
	hc.idle.markIdle() // before it is among the open ones, or it would count as busy
	s.mu.Lock()
	s.conns[hc] = struct{}{}
	s.connsByClient[hc.clientKey]++
	s.mu.Unlock()
	_, isTLS := conn.(*tls.Conn)
	if isTLS || hc.overLimit || s.cfg.NoEventLoop {
		s.handoff.enqueue(hc)
		return
	}
	fc := newFastConn(s, hc)
	socket, err := r.Add(conn, fc.onReady)
	if err != nil {
		s.handoff.enqueue(hc)
		return
	}
	fc.socket = socket
	hc.idle.socket.Store(socket)
	socket.Park(limits.ReadTimeout)
}

// admitConn closes another connection if there are too many. If none can be closed, the new one is
// marked as refused. It reports false if there is not even room for that.
func (s *Server) admitConn(c *httpConn, limits *Limits) bool {
	excess := s.OpenConns() - limits.MaxConnections
	if excess < 0 {
		return true
	}
	if evicted := s.evictIdleConn(false, c.clientKey); evicted {
		if excess >= maxOverLimitConns { // the limit was lowered: each new connection closes two old ones
			s.evictIdleConn(false, c.clientKey)
		}
		return true
	}
	c.overLimit = true
	if excess < maxOverLimitConns {
		return true
	}
	return s.evictIdleConn(true, c.clientKey)
}

func (s *Server) removeConn(c *httpConn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, ok := s.conns[c]; !ok {
		return
	}
	delete(s.conns, c)
	s.connsByClient[c.clientKey]--
	if s.connsByClient[c.clientKey] == 0 {
		delete(s.connsByClient, c.clientKey)
	}
}

func (s *Server) logPanic(v any) {
	if v != http.ErrAbortHandler { // that is how a handler says that its answer must be cut off
		s.cfg.Logger.Error("a connection was ended by a panic",
			"panic", v, "stack", string(debug.Stack()))
	}
}

// renderProblem renders a problem as a whole HTTP/1.1 answer, with a request id of its own, and counts it.
func (s *Server) renderProblem(p *problem.Problem) []byte {
	s.cfg.OnReject(p.Code)
	id := problem.NewRequestID()
	header := http.Header{problem.HeaderRequestID: {id}, "Connection": {"close"}}
	w := FastResponseWriter{server: s, header: header}
	p.Write(&w, id)
	return *w.buf
}

const shutdownPollInterval = 10 * time.Millisecond

// DrainConns stops accepting, and serves each open connection until it has had a last answer or ctx
// ends. If another process holds the listening socket as well, new connections wait there for that
// process.
func (s *Server) DrainConns(ctx context.Context) {
	s.stopAccepting()
	for s.OpenConns() > 0 && ctx.Err() == nil {
		sleepPollInterval(ctx)
	}
}

// Shutdown stops accepting, and waits until everything is answered. If ctx ends before that,
// Shutdown returns an error, and Close must be called.
func (s *Server) Shutdown(ctx context.Context) error {
	// http.Server.Shutdown would drop requests whose head has not been read yet.
	graceCtx, cancel := context.WithTimeout(ctx, s.cfg.ShutdownIdleGrace)
	defer cancel()
	s.DrainConns(graceCtx)
	for s.OpenConns() > 0 {
		idleConns, _ := s.idleConns()
		for _, candidate := range idleConns {
			if candidate.status.state == idleNoData {
				candidate.conn.closeIfStillIdle(candidate.status)
			}
		}
		sleepPollInterval(ctx)
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
	return s.Close()
}

func sleepPollInterval(ctx context.Context) {
	select {
	case <-time.After(shutdownPollInterval):
	case <-ctx.Done():
	}
}

// Close cuts off every connection. It waits for the handlers of plain requests, but not for those
// of net/http.
func (s *Server) Close() error {
	s.stopAccepting()
	s.abort()
	err := s.httpServer.Close()
	s.mu.Lock()
	r := s.reactor
	s.reactor = nil
	s.mu.Unlock()
	if r != nil {
		err = errors.Join(err, r.Close())
	}
	s.backgroundSends.Wait()
	return err
}

func (s *Server) stopAccepting() {
	s.beginShutdown()
	s.mu.Lock()
	l := s.listener
	s.mu.Unlock()
	if l != nil {
		_ = l.Close() // whoever opened it may have closed it already
	}
	s.acceptLoopWG.Wait()
}
