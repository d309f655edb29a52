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
	Nodes      *NodeRPC
	Operators  func() []account.Operator // who may call over TCP; each has a token
	// ResolveAccount returns the id of the account that has a name now, or that would get it.
	ResolveAccount func(message.AccountName) message.AccountID
	MapError       func(error) error // turns errors that the caller may see into problems
	AuditLog       *AuditLog

	Status func() any
	// LatestStatus returns the status as JSON, and a channel that is closed when there is a newer one. At
	// the end, there is no channel.
	LatestStatus func() (status []byte, updated <-chan struct{})
	History      func(since time.Time) any // the last hour, or what came after since
	Readiness    func() Readiness
	Gatherer     prometheus.Gatherer // for /metrics
	StatusPage   http.Handler        // for / and /assets/

	Logger     *slog.Logger
	Registerer prometheus.Registerer // for metrics about /metrics itself
}

// Handler serves operators: Socket on the admin socket, and Ops on the ops listener.
type Handler struct {
	cfg           Config
	operations    []Operation // those that operators can ask for
	paths         []string    // of everything that it serves
	sessions      sessionStore
	auditLogger   *slog.Logger // writes to the record
	metrics       http.Handler
	shutdownGrace time.Duration // for requests in flight when serving ends; see run
}

func New(cfg Config) *Handler {
	h := &Handler{cfg: cfg, metrics: metricsHandler(&cfg), shutdownGrace: shutdownGrace}
	h.auditLogger = cfg.AuditLog.Logger()
	h.operations = slices.DeleteFunc(slices.Clone(cfg.Operations), Operation.IsNodeOnly)
	h.paths = []string{"/", "/messages", "/metrics", "/status.json", "/events", "/history.json",
		"/login", "/healthz", "/readyz"}
	for _, op := range h.operations {
		_, path := op.MethodAndPath()
		h.paths = append(h.paths, path)
	}
	return h
}

// BuiltinOperations returns those that this package does itself.
func BuiltinOperations(auditLog *AuditLog) []Operation {
	return []Operation{{
		Route: "GET /status", Summary: statusSummary,
		MinRole: RoleViewer,
		Command: "status",
		Handle:  getStatus,
	}, {
		Route: "GET /audit-log", Summary: "read who did what",
		MinRole:      RoleAdmin,
		Command:      "audit-log",
		Handle:       getClusterAuditLog,
		HandleOnNode: func(context.Context, NodeRequest) (any, error) { return auditLog.Latest(), nil },
	}, {
		Route: "GET /operations", Summary: "list what one's role may ask for",
		MinRole: RoleViewer, AllowBilling: true,
		Handle: listAllowedRoutes,
	}, {
		Route: "GET /openapi.yaml", Summary: "read the description of what one's role may ask for",
		MinRole: RoleViewer, AllowBilling: true,
		Handle: serveOpenAPI,
	}}
}

const statusSummary = "look at the status"

func getStatus(req *Request) (any, error) { return req.handler.cfg.Status(), nil }

// publicHandler serves what is no operation: anybody may ask for it who gets this far.
func (h *Handler) publicHandler(summary string, handle func(*Request) (any, error)) http.Handler {
	return h.operationHandler(nil, Operation{Summary: summary, Handle: handle})
}

// rejectingHandler answers every request with err. who names the caller for the record, unless it is nil.
func (h *Handler) rejectingHandler(authenticate authenticator, summary string, err error) http.Handler {
	reject := func(*Request) (any, error) { return nil, err }
	return h.operationHandler(authenticate, Operation{Summary: summary, Handle: reject})
}

// SocketHandler returns the handler of the admin socket. The request's context names the caller (see
// WithActor).
func (h *Handler) SocketHandler() http.Handler {
	r := h.newRouter(authenticatePeer)
	h.addAdminRoutes(r, authenticatePeer)
	h.addHealthRoutes(r, true)
	return r
}

// OpsHandler returns the handler of the ops listener. If that is on loopback, somebody at this machine
// needs no token to see how the appliance is doing: see isLocalRequest.
func (h *Handler) OpsHandler(loopback bool) http.Handler {
	allowAll := func(_ Operation, next http.Handler) http.Handler { return next }
	local, protected := h.newOpsRouter(true, allowAll), h.newOpsRouter(false, h.requireToken)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if loopback && isLocalRequest(r) {
			local.ServeHTTP(w, r)
		} else {
			protected.ServeHTTP(w, r)
		}
	})
}

// newOpsRouter chains three routers: each gets the requests for which the one before it has no path.
// The first one is open to everybody. The routes of the second one check the caller themselves. For
// all else, closed may demand a token.
func (h *Handler) newOpsRouter(
	detailed bool, protect func(Operation, http.Handler) http.Handler,
) http.Handler {
	public, admin, monitoring := h.newRouter(nil), h.newRouter(nil), h.newRouter(nil)
	h.addHealthRoutes(public, detailed)
	h.addLoginRoutes(public)
	h.addMonitoringRoutes(monitoring)
	public.NotFound = admin
	admin.NotFound = protect(Operation{MinRole: RoleMetrics}, monitoring)
	admin.MethodNotAllowed = protect(Operation{MinRole: RoleMetrics, AllowBilling: true}, admin.MethodNotAllowed)
	h.addAdminRoutes(admin, h.authenticateToken)
	return public
}

// requireToken demands a token whose role may use op.
func (h *Handler) requireToken(op Operation, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, err := h.authenticateToken(r, op); err != nil {
			h.rejectingHandler(nil, "open the status page or the metrics", err).ServeHTTP(w, r)
			return
		}
		next.ServeHTTP(w, r)
	})
}

func (h *Handler) newRouter(authenticate authenticator) *httprouter.Router {
	return &httprouter.Router{
		HandleMethodNotAllowed: true,
		NotFound: h.rejectingHandler(authenticate, "ask for a path that does not exist",
			problem.New(problem.NotFound, "there is nothing at this path")),
		MethodNotAllowed: h.rejectingHandler(authenticate, "use a method that a path does not have",
			problem.New(problem.MethodNotAllowed, "this path does not have this method")),
	}
}

const adminPrefix = "/admin/v1"

// addAdminRoutes adds the routes of /admin/v1. httprouter does not allow a name where another path of
// the same method has a parameter, so the routes of a single message are in a router of their own,
// behind r.
func (h *Handler) addAdminRoutes(r *httprouter.Router, authenticate authenticator) {
	messageByID := h.newRouter(nil)
	messageByID.NotFound = r.NotFound
	messageByID.MethodNotAllowed = r.MethodNotAllowed
	r.NotFound = messageByID
	for _, op := range h.operations {
		method, path := op.MethodAndPath()
		if strings.HasPrefix(path, adminPrefix+"/messages/:message") {
			messageByID.Handler(method, path, h.operationHandler(authenticate, op))
		} else {
			r.Handler(method, path, h.operationHandler(authenticate, op))
		}
	}
}

// addLoginRoutes are open, as login checks the token itself.
func (h *Handler) addLoginRoutes(r *httprouter.Router) {
	r.Handler(http.MethodGet, "/login", h.publicHandler("log in", h.login))
	r.Handler(http.MethodPost, "/login", h.publicHandler("log in", h.login))
	r.Handler(http.MethodDelete, "/login", h.publicHandler("log out", h.logout))
}

func (h *Handler) addMonitoringRoutes(r *httprouter.Router) {
	r.Handler(http.MethodGet, "/status.json", h.publicHandler(statusSummary, getStatus))
	r.Handler(http.MethodGet, "/metrics", h.metrics)
	r.Handler(http.MethodGet, "/events", h.publicHandler(statusSummary, h.streamStatus))
	r.Handler(http.MethodGet, "/history.json", h.publicHandler(statusSummary, h.serveHistory))
	for _, method := range []string{http.MethodGet, http.MethodHead} {
		r.Handler(method, "/", h.cfg.StatusPage)
		r.Handler(method, "/messages", h.cfg.StatusPage)
		r.Handler(method, "/assets/*file", h.cfg.StatusPage)
	}
}

// addHealthRoutes serves /healthz and /readyz to everybody. If detailed is set, the answers have the
// texts for operators.
func (h *Handler) addHealthRoutes(r *httprouter.Router, detailed bool) {
	healthz := h.publicHandler(statusSummary, func(req *Request) (any, error) {
		req.beginResponse("text/plain; charset=utf-8")
		req.w.Write([]byte("ok\n"))
		return nil, nil
	})
	readyz := h.publicHandler(statusSummary, func(req *Request) (any, error) {
		ready := h.cfg.Readiness()
		if !detailed {
			ready = ready.WithoutDetail()
		}
		if ready.Status == StatusUnready {
			req.Status = http.StatusServiceUnavailable
			req.w.Header().Set("Retry-After", "1")
		}
		return ready, nil
	})
	for _, method := range []string{http.MethodGet, http.MethodHead} {
		r.Handler(method, "/healthz", healthz)
		r.Handler(method, "/readyz", readyz)
	}
}

func (h *Handler) ServeSocket(ctx context.Context, l net.Listener) error {
	next := h.SocketHandler()
	return runServer(ctx, l, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		actor, err := peerActor(wire.RequestConn(r.Context()))
		if err != nil { // without an actor, every request is refused
			h.cfg.Logger.ErrorContext(r.Context(), "admin: it is not known who the caller is",
				"error", err)
		} else {
			r = r.WithContext(WithActor(r.Context(), actor))
		}
		next.ServeHTTP(w, r)
	}), h.cfg.Logger, h.shutdownGrace)
}

// ServeOps serves the ops listener until ctx ends. Which routes need a token depends on its actual
// address.
func (h *Handler) ServeOps(ctx context.Context, l net.Listener) error {
	return runServer(ctx, l, h.OpsHandler(isLoopback(l.Addr())), h.cfg.Logger, h.shutdownGrace)
}

const (
	maxConcurrentScrapes = 3
	scrapeTimeout        = 5 * time.Second
)

func metricsHandler(cfg *Config) http.Handler {
	return promhttp.HandlerFor(cfg.Gatherer, promhttp.HandlerOpts{
		ErrorLog:            slog.NewLogLogger(cfg.Logger.Handler(), slog.LevelError),
		Registry:            cfg.Registerer,
		EnableOpenMetrics:   true,
		MaxRequestsInFlight: maxConcurrentScrapes,
		Timeout:             scrapeTimeout,
		CoalesceGather:      true,
	})
}
