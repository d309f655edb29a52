package admin

import (
	"context"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/julienschmidt/httprouter"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"forebay/httpapi/access"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// Config holds the dependencies of a Handler. All fields are required.
type Config struct {
	Operations []Operation // the operations of all components, plus BuiltinOperations
	NodeRPC    *NodeRPC
	Directory  Directory
	// ToClientError converts an internal error that clients may see to an error that wraps a
	// *problem.Problem. It returns all other errors unchanged.
	ToClientError func(error) error
	AuditLog      *AuditLog
	// IsTrustedProxy reports whether an address is currently in http.trusted_proxies.
	IsTrustedProxy func(netip.Addr) bool

	Monitor    Monitor
	Gatherer   prometheus.Gatherer // for /metrics
	StatusPage http.Handler        // serves the paths / and /assets/

	Logger     *slog.Logger
	Registerer prometheus.Registerer // for metrics about /metrics itself
}

// Directory knows the operators and the accounts.
type Directory interface {
	Operators() []account.Operator // the operators whose tokens are accepted over TCP
	// ResolveAccount returns the ID of the account that currently has the given name. If there is
	// no such account, it returns the ID that a new account with that name would get.
	ResolveAccount(message.AccountName) message.AccountID
}

// Monitor describes the state of the node.
type Monitor interface {
	// Status returns the current status document, to be encoded as JSON.
	Status() any
	// LatestStatus returns the most recent status as JSON, and a channel that is closed when a
	// newer status is available. The channel is nil once the node has stopped publishing updates.
	LatestStatus() (status []byte, updated <-chan struct{})
	// History returns up to one hour of data for the status page's charts.
	History(since time.Time) any
	Readiness() Readiness
}

// Handler serves the admin API on two listeners: a local Unix socket (ServeSocket), and the TCP
// "ops" listener, which also serves the status page and the metrics (ServeOpsListener).
type Handler struct {
	cfg Config
	// cfg.Operations, excluding the operations that only other nodes can call.
	operations []Operation
	// The path patterns of all routes; used to redact URLs before logging them.
	routePathPatterns []string
	sessions          sessionStore
	auditLogger       *slog.Logger // writes to the audit log
	metrics           http.Handler
	shutdownGrace     time.Duration // time that in-flight requests get at shutdown; see runServer
}

// New returns a Handler that serves cfg.Operations.
func New(cfg Config) *Handler {
	h := &Handler{cfg: cfg, metrics: metricsHandler(&cfg), shutdownGrace: shutdownGrace}
	h.auditLogger = cfg.AuditLog.Logger()
	h.operations = slices.DeleteFunc(slices.Clone(cfg.Operations), Operation.IsCallableOnlyByNodes)
	h.routePathPatterns = PathPatterns(h.operations)
	return h
}

// PathPatterns returns the httprouter patterns of all paths on an ops listener that serves the
// given operations.
func PathPatterns(operations []Operation) []string {
	patterns := []string{"/", "/accounts", "/messages", "/node", "/assets/*file", "/metrics",
		"/status.json", "/events", "/history.json", "/login", "/healthz", "/readyz"}
	for _, op := range operations {
		patterns = append(patterns, op.servedPaths()...)
	}
	return patterns
}

// BuiltinOperations returns the operations that this package implements itself.
func BuiltinOperations(auditLog *AuditLog) []Operation {
	return append([]Operation{{
		Route: "GET /status", Summary: statusRouteSummary,
		MinRole: RoleViewer,
		Command: "status",
		Handle:  getStatus,
	}, {
		Route: "GET /audit-log", Summary: "read the audit log",
		MinRole: RoleAdmin,
		Query:   access.Inputs{"account key": access.AdminRole},
		Command: "audit-log",
		Handle:  getClusterAuditLog,
		HandleOnNode: NewNodeHandler(func(
			_ context.Context, req NodeRequest,
		) ([]jsontext.Value, error) {
			return auditLog.latestMatchingLines(req.Query.Get("account"), req.Query.Get("key")), nil
		}),
	}, {
		Route: "GET /operations", Summary: "list the operations that the caller's role allows",
		MinRole: RoleViewer, AllowBillingRole: true, AllowSupportRole: true,
		Handle: listAllowedRoutes,
	}, {
		Route: "GET /openapi.yaml", Summary: "read the OpenAPI document for the caller's role",
		MinRole: RoleViewer, AllowBillingRole: true, AllowSupportRole: true,
		Handle: serveOpenAPI,
	}}, profileOperations()...)
}

const statusRouteSummary = "show the status"

func getStatus(req *Request) (any, error) { return req.handler.cfg.Monitor.Status(), nil }

// publicHandler returns the handler for a route outside /admin/v1. The handler does not
// authenticate the caller. If the route needs a token, the router or the handle function must check
// the token.
func (h *Handler) publicHandler(summary string, handle func(*Request) (any, error)) http.Handler {
	return h.operationHandler(nil, Operation{Summary: summary, Handle: handle})
}

// rejectingHandler returns a handler that fails every request with err. If authenticate is not nil,
// the handler calls authenticate first, so that the audit log can name the caller.
func (h *Handler) rejectingHandler(
	authenticate authenticator, summary string, err error,
) http.Handler {
	reject := func(*Request) (any, error) { return nil, err }
	return h.operationHandler(authenticate, Operation{Summary: summary, Handle: reject})
}

// SocketHandler returns the handler for the admin socket. The request context must identify the
// caller (see WithActor).
func (h *Handler) SocketHandler() http.Handler {
	r := h.newRouter(authenticatePeer)
	h.addAdminRoutes(r, authenticatePeer)
	h.addHealthRoutes(r, true)
	return r
}

// OpsHandler returns the handler for the ops listener, which serves the admin API, the status page
// and the metrics over TCP. If trustLocalRequests is true, local requests (see isLocalRequest) can
// read the status page and the metrics without a token, but only while no token exists. A proxy on
// this machine that adds no header makes every visitor look local.
func (h *Handler) OpsHandler(trustLocalRequests bool) http.Handler {
	allowAll := func(_ Operation, next http.Handler) http.Handler { return next }
	localRouter := h.newOpsRouter(true, allowAll)
	protectedRouter := h.newOpsRouter(false, h.requireToken)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if trustLocalRequests && isLocalRequest(r) && len(h.cfg.Directory.Operators()) == 0 {
			localRouter.ServeHTTP(w, r)
		} else {
			protectedRouter.ServeHTTP(w, r)
		}
	})
}

// newOpsRouter returns a chain of three routers. A request goes to the first router that has a
// matching route. In order, the routers serve:
//
//   - Health checks, login and the status page's files, which hold no data and are open to all.
//   - The /admin/v1 routes and the profiles, which authenticate the caller themselves.
//   - The status and the metrics, wrapped in authMiddleware, which may require a token.
//
// isTokenless means that the router serves local requests while no token exists.
func (h *Handler) newOpsRouter(
	isTokenless bool, authMiddleware func(Operation, http.Handler) http.Handler,
) http.Handler {
	public, admin, monitoring := h.newRouter(nil), h.newRouter(nil), h.newRouter(nil)
	h.addHealthRoutes(public, isTokenless)
	h.addLoginRoutes(public, isTokenless)
	h.addPageRoutes(public)
	h.addMonitoringRoutes(monitoring, isTokenless)
	public.NotFound = admin
	admin.NotFound = authMiddleware(Operation{MinRole: RoleMetrics}, monitoring)
	anyRole := Operation{MinRole: RoleMetrics, AllowBillingRole: true}
	admin.MethodNotAllowed = authMiddleware(anyRole, admin.MethodNotAllowed)
	h.addAdminRoutes(admin, h.authenticateToken)
	return public
}

// requireToken is middleware that rejects requests without a token whose role allows op.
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
		NotFound: h.rejectingHandler(authenticate, "request an unknown path",
			problem.New(problem.NotFound, "no resource exists at this path")),
		MethodNotAllowed: h.rejectingHandler(authenticate, "use an unsupported method",
			problem.New(problem.MethodNotAllowed, "this path does not support the request method")),
	}
}

const adminPrefix = "/admin/v1"

// addAdminRoutes registers the /admin/v1 routes on r. httprouter does not allow a static segment
// and a parameter at the same position, as in /messages/resend and /messages/:message. The routes
// for a single message therefore go into a second router, to which r falls back.
func (h *Handler) addAdminRoutes(r *httprouter.Router, authenticate authenticator) {
	singleMessageRouter := h.newRouter(nil)
	singleMessageRouter.NotFound = r.NotFound
	singleMessageRouter.MethodNotAllowed = r.MethodNotAllowed
	r.NotFound = singleMessageRouter
	for _, op := range h.operations {
		method, path := op.MethodAndPath()
		router := r
		if strings.HasPrefix(path, adminPrefix+"/messages/:message") {
			router = singleMessageRouter
		}
		for _, servedPath := range op.servedPaths() {
			router.Handler(method, servedPath, h.operationHandler(authenticate, op))
		}
	}
}

// addLoginRoutes registers /login without authentication, because the login handler checks the
// token itself.
func (h *Handler) addLoginRoutes(r *httprouter.Router, isTokenless bool) {
	getLogin := func(req *Request) (any, error) { return h.getLogin(req, isTokenless) }
	r.Handler(http.MethodGet, "/login", h.publicHandler("log in", getLogin))
	r.Handler(http.MethodPost, "/login", h.publicHandler("log in", h.login))
	r.Handler(http.MethodDelete, "/login", h.publicHandler("log out", h.logout))
}

func (h *Handler) addMonitoringRoutes(r *httprouter.Router, isTokenless bool) {
	streamStatus := func(req *Request) (any, error) { return h.streamStatus(req, isTokenless) }
	r.Handler(http.MethodGet, "/status.json", h.publicHandler(statusRouteSummary, getStatus))
	r.Handler(http.MethodGet, "/metrics", h.metrics)
	r.Handler(http.MethodGet, "/events", h.publicHandler(statusRouteSummary, streamStatus))
	r.Handler(http.MethodGet, "/history.json", h.publicHandler(statusRouteSummary, h.serveHistory))
}

func (h *Handler) addPageRoutes(r *httprouter.Router) {
	for _, method := range []string{http.MethodGet, http.MethodHead} {
		r.Handler(method, "/", h.cfg.StatusPage)
		r.Handler(method, "/accounts", h.cfg.StatusPage)
		r.Handler(method, "/messages", h.cfg.StatusPage)
		r.Handler(method, "/node", h.cfg.StatusPage)
		r.Handler(method, "/assets/*file", h.cfg.StatusPage)
	}
}

// addHealthRoutes registers /healthz and /readyz, which need no token. /readyz includes the
// details for operators if isTrusted is true, or if the caller may read the status page.
func (h *Handler) addHealthRoutes(r *httprouter.Router, isTrusted bool) {
	healthz := h.publicHandler(statusRouteSummary, func(req *Request) (any, error) {
		req.beginResponse("text/plain; charset=utf-8")
		req.w.Write([]byte("ok\n"))
		return nil, nil
	})
	readyz := h.publicHandler(statusRouteSummary, func(req *Request) (any, error) {
		readiness := h.cfg.Monitor.Readiness()
		_, authErr := h.authenticateToken(req.HTTP, Operation{MinRole: RoleMetrics})
		if !isTrusted && authErr != nil {
			readiness = readiness.WithoutDetail()
		}
		if readiness.Status == StatusUnready {
			req.ResponseStatus = http.StatusServiceUnavailable
			req.w.Header().Set("Retry-After", "1")
		}
		return readiness, nil
	})
	for _, method := range []string{http.MethodGet, http.MethodHead} {
		r.Handler(method, "/healthz", healthz)
		r.Handler(method, "/readyz", readyz)
	}
}

// ServeSocket serves the admin socket until ctx is canceled. Callers are identified by the peer
// credentials of their connection.
func (h *Handler) ServeSocket(ctx context.Context, l net.Listener) error {
	next := h.SocketHandler()
	return runServer(ctx, l, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		actor, err := actorForSocketConn(wire.UnderlyingConn(r.Context()))
		// After an error, the request has no actor (caller identity), so authenticatePeer will
		// reject the request.
		if err != nil {
			h.cfg.Logger.ErrorContext(r.Context(), "admin: cannot read the caller's peer "+
				"credentials",
				"error", err)
		} else {
			r = r.WithContext(WithActor(r.Context(), actor))
		}
		next.ServeHTTP(w, r)
	}), h.cfg.Logger, h.shutdownGrace)
}

// ServeOpsListener serves the ops listener until ctx is canceled. Which routes need a token depends
// on whether l is bound to a loopback address (see OpsHandler).
func (h *Handler) ServeOpsListener(ctx context.Context, l net.Listener) error {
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
