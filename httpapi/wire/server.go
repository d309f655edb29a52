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
	maxHeaderBytes = 16 << 10         // of a request's head; net/http allows 4 KiB more
	writeMargin    = 15 * time.Second // the time that a client gets to take an answer
)

// Config says what is served. All fields must be set, but Plain only if the event loop is used.
type Config struct {
	Handler http.Handler
	// Plain returns the handler of requests with this target that are served without net/http, if
	// nothing else about them speaks against it. There may be none. Their answers are short, and
	// their handler gets an *Answer.
	Plain       func(method, target string) (httprouter.Handle, httprouter.Params)
	NoEventLoop bool // all requests go to net/http
	// Always reports whether a request is served even if there are too many connections.
	Always func(*http.Request) bool

	// Linger is how long connections without a request are kept at the end: one may be on its way.
	Linger time.Duration
	// AnswerTime is the longest that a handler takes, unless it sets a deadline of its own.
	AnswerTime time.Duration

	Refused  func(problem.Code) // counts the refusals that handlers do not see
	MadeRoom func()             // counts idle connections that were closed for new ones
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
	Proxies []netip.Prefix `yaml:"trusted_proxies" change:"live"`
}

// holder returns whom a connection counts for. Before its first request, only its address is known.
// The connections of a trusted proxy carry the requests of many clients, so each of them counts for
// itself.
func (l *Limits) holder(at net.Addr) netip.AddrPort {
	tcp, ok := at.(*net.TCPAddr)
	if !ok {
		return netip.AddrPort{}
	}
	from := tcp.AddrPort()
	if l.IsProxy(from.Addr().Unmap()) {
		return from
	}
	return netip.AddrPortFrom(fairshare.SiteAddr(from.Addr()), 0)
}

// IsProxy reports whether an address is that of a trusted proxy.
func (l *Limits) IsProxy(at netip.Addr) bool {
	return slices.ContainsFunc(l.Proxies, func(p netip.Prefix) bool { return p.Contains(at) })
}

// Server serves connections: plain requests by itself, all others by net/http. At most
// Limits.MaxConnections are open at a time. For each new connection above that, the server closes
// one that has no request that was let in (see Hold): one of the address that has most connections,
// and never of one that has fewer than the new one's. So whoever holds them, somebody else always
// gets in. If there is none to close, the first request of the new connection is answered 503
// overloaded, rather than left waiting in the kernel's queue, unless Config.Always lets it in.
type Server struct {
	Handler http.Handler // as in Config

	cfg     Config
	limits  atomic.Pointer[Limits] // apply from the next request on
	http    *http.Server
	handoff handoff // passes connections to http

	accepting sync.WaitGroup   // counts Serve while it runs
	next      map[bool][]idler // what makeRoom closes next; only Serve uses it
	sending   sync.WaitGroup   // answers that their clients take slowly

	// ending ends when connections are to be closed after their next answer, and cutOff when all
	// are to be cut off.
	ending, cutOff context.Context
	end, cut       context.CancelFunc

	mu       sync.Mutex // guards what follows
	open     map[*guard]struct{}
	held     map[netip.AddrPort]int // how many of them each holder has
	listener net.Listener           // that Serve accepts from
	reactor  *reactor.Reactor       // has those that http has not; nil if no event loop runs
}

// maxRefused is how many connections may be open only to be refused. More are closed without an
// answer.
const maxRefused = 64

// New returns a server. SetLimits must be called before the server is used.
func New(cfg Config) *Server {
	var protocols http.Protocols
	protocols.SetHTTP1(true)
	s := &Server{
		Handler: cfg.Handler,
		cfg:     cfg,
		handoff: handoff{conns: make(chan *guard), closed: make(chan struct{})},
		next:    map[bool][]idler{},
		open:    map[*guard]struct{}{},
		held:    map[netip.AddrPort]int{},
	}
	s.ending, s.end = context.WithCancel(context.Background())
	s.cutOff, s.cut = context.WithCancel(context.Background())
	mistakesOfClients := slog.NewLogLogger(cfg.Logger.Handler(), slog.LevelDebug)
	s.http = &http.Server{
		Handler:        http.HandlerFunc(s.serveNetHTTP),
		MaxHeaderBytes: maxHeaderBytes,
		ErrorLog:       mistakesOfClients,
		ConnContext:    withGuard,
		ConnState:      track,
		Protocols:      &protocols,

		DisableGeneralOptionsHandler: true, // OPTIONS * is answered and counted like all others
	}
	return s
}

func (s *Server) SetLimits(l Limits) { s.limits.Store(&l) }

func (s *Server) Active() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.open)
}

// Busy returns the number of connections with a request that was let in. Strangers cannot raise
// this number.
func (s *Server) Busy() (n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for g := range s.open {
		if g.idle.get().state == waitsNot {
			n++
		}
	}
	return n
}

func (s *Server) serveNetHTTP(w http.ResponseWriter, r *http.Request) {
	g := guardOf(r.Context())
	g.handling = true
	g.allow(r.ContentLength != 0)
	if g.refused {
		w.Header()["Connection"] = []string{"close"}
	}
	if g.refused && !s.cfg.Always(r) {
		s.cfg.Refused(problem.Overloaded)
		EndAfterAnswer(r.Context())
		p := &problem.Problem{Code: problem.Overloaded, RetryAfter: time.Second,
			Detail: "The appliance has as many connections as it can serve."}
		p.Write(w, problem.RequestID(r.Header))
		return
	}
	closing := &closingWriter{ResponseWriter: w, server: s}
	s.Handler.ServeHTTP(closing, r)
	closing.closeIfShuttingDown() // in case the handler has written nothing
}

// acceptPause is how long Serve waits when it cannot accept, as files or memory are short.
const acceptPause = 100 * time.Millisecond

// Serve accepts connections from l until the server is stopped or l is closed, and then returns
// http.ErrServerClosed. Connections that are open by then are still served. Those with TLS must be
// of type *tls.Conn. Serve is called once.
func (s *Server) Serve(l net.Listener) error {
	r, err := s.start(l)
	if err != nil {
		return err
	}
	defer s.accepting.Done()
	for {
		conn, err := l.Accept()
		switch {
		case err == nil:
			s.take(r, conn)
		case errors.Is(err, net.ErrClosed):
			return http.ErrServerClosed
		default:
			s.cfg.Logger.Error("connections cannot be accepted", "err", err)
			time.Sleep(acceptPause)
		}
	}
}

func (s *Server) start(l net.Listener) (r *reactor.Reactor, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.listener = l
	if s.ending.Err() != nil {
		return nil, http.ErrServerClosed
	}
	if !s.cfg.NoEventLoop {
		if r, err = reactor.Open(); err != nil {
			return nil, fmt.Errorf("serve: %w", err)
		}
	}
	s.reactor = r
	s.accepting.Add(1)
	go func() { _ = s.http.Serve(&s.handoff) }() // until Shutdown or Close, which wait for it
	return r, nil
}

// take serves a new connection, if there is room for it.
func (s *Server) take(r *reactor.Reactor, conn net.Conn) {
	limits := s.limits.Load()
	g := &guard{Conn: conn, server: s, holder: limits.holder(conn.RemoteAddr())}
	if admitted := s.admit(g, limits); !admitted {
		_ = conn.Close()
		return
	}
	limitUnsent(conn)
	g.idle.begin() // before it is among the open ones, or it would count as busy
	s.mu.Lock()
	s.open[g] = struct{}{}
	s.held[g.holder]++
	s.mu.Unlock()
	_, encrypted := conn.(*tls.Conn)
	if encrypted || g.refused || s.cfg.NoEventLoop {
		s.handoff.give(g)
		return
	}
	c := newPlainConn(s, g)
	socket, err := r.Add(conn, c.ready)
	if err != nil {
		s.handoff.give(g)
		return
	}
	c.socket = socket
	g.idle.socket.Store(socket)
	socket.Rest(limits.ReadTimeout)
}

// admit closes another connection if there are too many. If none can be closed, the new one is
// marked as refused. It reports false if there is not even room for that.
func (s *Server) admit(g *guard, limits *Limits) bool {
	over := s.Active() - limits.MaxConnections
	if over < 0 {
		return true
	}
	if made := s.makeRoom(false, g.holder); made {
		if over >= maxRefused { // the limit was lowered: each new connection closes two old ones
			s.makeRoom(false, g.holder)
		}
		return true
	}
	g.refused = true
	if over < maxRefused {
		return true
	}
	return s.makeRoom(true, g.holder)
}

func (s *Server) closed(g *guard) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, open := s.open[g]; !open {
		return
	}
	delete(s.open, g)
	s.held[g.holder]--
	if s.held[g.holder] == 0 {
		delete(s.held, g.holder)
	}
}

func (s *Server) panicked(v any) {
	if v != http.ErrAbortHandler { // that is how a handler says that its answer must be cut off
		s.cfg.Logger.Error("a connection was ended by a panic",
			"panic", v, "stack", string(debug.Stack()))
	}
}

// answer renders a problem as a whole HTTP/1.1 answer, with a request id of its own, and counts it.
func (s *Server) answer(p *problem.Problem) []byte {
	s.cfg.Refused(p.Code)
	id := problem.NewRequestID()
	header := http.Header{problem.HeaderRequestID: {id}, "Connection": {"close"}}
	w := Answer{server: s, header: header}
	p.Write(&w, id)
	return *w.text
}

const shutdownLook = 10 * time.Millisecond

// HandOver stops accepting, and serves each open connection until it has had a last answer or ctx
// ends. If another process holds the listening socket as well, new connections wait there for that
// process.
func (s *Server) HandOver(ctx context.Context) {
	s.stopAccepting()
	for s.Active() > 0 && ctx.Err() == nil {
		pause(ctx)
	}
}

// Shutdown stops accepting, and waits until everything is answered. If ctx ends before that,
// Shutdown returns an error, and Close must be called.
func (s *Server) Shutdown(ctx context.Context) error {
	// http.Server.Shutdown would drop requests whose head has not been read yet.
	reserve, cancel := context.WithTimeout(ctx, s.cfg.Linger)
	defer cancel()
	s.HandOver(reserve)
	for s.Active() > 0 {
		waiting, _ := s.idle()
		for _, next := range waiting {
			if next.wait.state == waitsSilent {
				next.guard.closeIdle(next.wait)
			}
		}
		pause(ctx)
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
	return s.Close()
}

func pause(ctx context.Context) {
	select {
	case <-time.After(shutdownLook):
	case <-ctx.Done():
	}
}

// Close cuts off every connection. It waits for the handlers of plain requests, but not for those
// of net/http.
func (s *Server) Close() error {
	s.stopAccepting()
	s.cut()
	err := s.http.Close()
	s.mu.Lock()
	r := s.reactor
	s.reactor = nil
	s.mu.Unlock()
	if r != nil {
		err = errors.Join(err, r.Close())
	}
	s.sending.Wait()
	return err
}

func (s *Server) stopAccepting() {
	s.end()
	s.mu.Lock()
	l := s.listener
	s.mu.Unlock()
	if l != nil {
		_ = l.Close() // whoever opened it may have closed it already
	}
	s.accepting.Wait()
}
