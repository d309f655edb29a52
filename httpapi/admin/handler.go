package admin

import (
	"context"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/julienschmidt/httprouter"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// Config has everything that a Handler serves. All fields are required.
type Config struct {
	Operations []Operation // of all parts, and those of this package
	Nodes      *Nodes
	Operators  func() []account.Operator // who may call over TCP; each has a token
	// CurrentAccount returns the id of the account that has a name now, or that would get it.
	CurrentAccount func(message.AccountName) message.AccountID
	Refuse         func(error) error // turns errors that the caller may see into problems
	Record         *Record

	Status func() any
	// Latest returns the status as JSON, and a channel that is closed when there is a newer one. At
	// the end, there is no channel.
	Latest    func() (status []byte, newer <-chan struct{})
	History   func(since time.Time) any // the last hour, or what came after since
	Readiness func() Readiness
	Gatherer  prometheus.Gatherer // for /metrics
	Page      http.Handler        // for / and /assets/

	Logger     *slog.Logger
	Registerer prometheus.Registerer // for metrics about /metrics itself
}

// Handler serves operators: Socket on the admin socket, and Ops on the ops listener.
type Handler struct {
	cfg        Config
	operations []Operation // those that operators can ask for
	paths      []string    // of everything that it serves
	sessions   sessions
	recorder   *slog.Logger // writes to the record
	metrics    http.Handler
	grace      time.Duration // for requests in flight when serving ends; see run
}

func New(cfg Config) *Handler {
	h := &Handler{cfg: cfg, metrics: metricsHandler(&cfg), grace: shutdownGrace}
	h.recorder = cfg.Record.Logger()
	h.operations = slices.DeleteFunc(slices.Clone(cfg.Operations), Operation.OnlyForNodes)
	h.paths = []string{"/", "/messages", "/metrics", "/status.json", "/events", "/history.json",
		"/login", "/healthz", "/readyz"}
	for _, op := range h.operations {
		_, path := op.MethodAndPath()
		h.paths = append(h.paths, path)
	}
	return h
}

// Operations returns those that this package does itself.
func Operations(record *Record) []Operation {
	return []Operation{{
		Route: "GET /status", Words: statusWords,
		Role:    Look,
		Command: "status",
		Do:      status,
	}, {
		Route: "GET /audit-log", Words: "read who did what",
		Role:    Administer,
		Command: "audit-log",
		Do:      recordOfAll,
		Here:    func(context.Context, NodeRequest) (any, error) { return record.Latest(), nil },
	}, {
		Route: "GET /operations", Words: "list what one's role may ask for",
		Role: Look, Billing: true,
		Do: allowedRoutes,
	}, {
		Route: "GET /openapi.yaml", Words: "read the description of what one's role may ask for",
		Role: Look, Billing: true,
		Do: serveOpenAPI,
	}}
}

const statusWords = "look at the status"

func status(x *Request) (any, error) { return x.handler.cfg.Status(), nil }

// open serves what is no operation: anybody may ask for it who gets this far.
func (h *Handler) open(words string, do func(*Request) (any, error)) http.Handler {
	return h.serve(nil, Operation{Words: words, Do: do})
}

// refusing answers every request with err. who names the caller for the record, unless it is nil.
func (h *Handler) refusing(who authenticator, words string, err error) http.Handler {
	refuse := func(*Request) (any, error) { return nil, err }
	return h.serve(who, Operation{Words: words, Do: refuse})
}

// Socket returns the handler of the admin socket. The request's context names the caller (see
// WithActor).
func (h *Handler) Socket() http.Handler {
	r := h.router(peerOnly)
	h.adminRoutes(r, peerOnly)
	h.healthRoutes(r, true)
	return r
}

// Ops returns the handler of the ops listener. If that is on loopback, somebody at this machine
// needs no token to see how the appliance is doing: see atMachine.
func (h *Handler) Ops(loopback bool) http.Handler {
	open := func(_ Operation, next http.Handler) http.Handler { return next }
	local, closed := h.opsRoutes(true, open), h.opsRoutes(false, h.closed)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if loopback && atMachine(r) {
			local.ServeHTTP(w, r)
		} else {
			closed.ServeHTTP(w, r)
		}
	})
}

// opsRoutes chains three routers: each gets the requests for which the one before it has no path.
// The first one is open to everybody. The routes of the second one check the caller themselves. For
// all else, closed may demand a token.
func (h *Handler) opsRoutes(
	detailed bool, closed func(Operation, http.Handler) http.Handler,
) http.Handler {
	first, admin, watch := h.router(nil), h.router(nil), h.router(nil)
	h.healthRoutes(first, detailed)
	h.loginRoutes(first)
	h.watchRoutes(watch)
	first.NotFound = admin
	admin.NotFound = closed(Operation{Role: Watch}, watch)
	admin.MethodNotAllowed = closed(Operation{Role: Watch, Billing: true}, admin.MethodNotAllowed)
	h.adminRoutes(admin, h.caller)
	return first
}

// closed demands a token whose role may use op.
func (h *Handler) closed(op Operation, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, err := h.caller(r, op); err != nil {
			h.refusing(nil, "open the status page or the metrics", err).ServeHTTP(w, r)
			return
		}
		next.ServeHTTP(w, r)
	})
}

func (h *Handler) router(who authenticator) *httprouter.Router {
	return &httprouter.Router{
		HandleMethodNotAllowed: true,
		NotFound: h.refusing(who, "ask for a path that does not exist",
			problem.New(problem.NotFound, "there is nothing at this path")),
		MethodNotAllowed: h.refusing(who, "use a method that a path does not have",
			problem.New(problem.MethodNotAllowed, "this path does not have this method")),
	}
}

const adminPrefix = "/admin/v1"

// adminRoutes adds the routes of /admin/v1. httprouter does not allow a name where another path of
// the same method has a parameter, so the routes of a single message are in a router of their own,
// behind r.
func (h *Handler) adminRoutes(r *httprouter.Router, who authenticator) {
	ofMessage := h.router(nil)
	ofMessage.NotFound = r.NotFound
	ofMessage.MethodNotAllowed = r.MethodNotAllowed
	r.NotFound = ofMessage
	for _, op := range h.operations {
		method, path := op.MethodAndPath()
		if strings.HasPrefix(path, adminPrefix+"/messages/:message") {
			ofMessage.Handler(method, path, h.serve(who, op))
		} else {
			r.Handler(method, path, h.serve(who, op))
		}
	}
}

// loginRoutes are open, as login checks the token itself.
func (h *Handler) loginRoutes(r *httprouter.Router) {
	r.Handler(http.MethodGet, "/login", h.open("log in", h.login))
	r.Handler(http.MethodPost, "/login", h.open("log in", h.login))
	r.Handler(http.MethodDelete, "/login", h.open("log out", h.logout))
}

func (h *Handler) watchRoutes(r *httprouter.Router) {
	r.Handler(http.MethodGet, "/status.json", h.open(statusWords, status))
	r.Handler(http.MethodGet, "/metrics", h.metrics)
	r.Handler(http.MethodGet, "/events", h.open(statusWords, h.events))
	r.Handler(http.MethodGet, "/history.json", h.open(statusWords, h.history))
	for _, method := range []string{http.MethodGet, http.MethodHead} {
		r.Handler(method, "/", h.cfg.Page)
		r.Handler(method, "/messages", h.cfg.Page)
		r.Handler(method, "/assets/*file", h.cfg.Page)
	}
}

// healthRoutes serves /healthz and /readyz to everybody. If detailed is set, the answers have the
// texts for operators.
func (h *Handler) healthRoutes(r *httprouter.Router, detailed bool) {
	healthz := h.open(statusWords, func(x *Request) (any, error) {
		x.begin("text/plain; charset=utf-8")
		x.w.Write([]byte("ok\n"))
		return nil, nil
	})
	readyz := h.open(statusWords, func(x *Request) (any, error) {
		ready := h.cfg.Readiness()
		if !detailed {
			ready = ready.WithoutDetail()
		}
		if ready.Status == Unready {
			x.Status = http.StatusServiceUnavailable
			x.w.Header().Set("Retry-After", "1")
		}
		return ready, nil
	})
	for _, method := range []string{http.MethodGet, http.MethodHead} {
		r.Handler(method, "/healthz", healthz)
		r.Handler(method, "/readyz", readyz)
	}
}

func (h *Handler) ServeSocket(ctx context.Context, l net.Listener) error {
	next := h.Socket()
	return run(ctx, l, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		actor, err := peer(wire.RequestConn(r.Context()))
		if err != nil { // without an actor, every request is refused
			h.cfg.Logger.ErrorContext(r.Context(), "admin: it is not known who the caller is",
				"error", err)
		} else {
			r = r.WithContext(WithActor(r.Context(), actor))
		}
		next.ServeHTTP(w, r)
	}), h.cfg.Logger, h.grace)
}

// ServeOps serves the ops listener until ctx ends. Which routes need a token depends on its actual
// address.
func (h *Handler) ServeOps(ctx context.Context, l net.Listener) error {
	return run(ctx, l, h.Ops(isLoopback(l.Addr())), h.cfg.Logger, h.grace)
}

const (
	scrapesAtOnce = 3
	scrapeTimeout = 5 * time.Second
)

func metricsHandler(c *Config) http.Handler {
	return promhttp.HandlerFor(c.Gatherer, promhttp.HandlerOpts{
		ErrorLog:            slog.NewLogLogger(c.Logger.Handler(), slog.LevelError),
		Registry:            c.Registerer,
		EnableOpenMetrics:   true,
		MaxRequestsInFlight: scrapesAtOnce,
		Timeout:             scrapeTimeout,
		CoalesceGather:      true,
	})
}
