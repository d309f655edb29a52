package admin

import (
	"cmp"
	"context"
	_ "embed"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/julienschmidt/httprouter"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"forebay/httpapi"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/wal/message"
)

// Config has everything that a Handler serves.
type Config struct {
	Group    Group
	Messages Messages
	Limits   func(ctx context.Context, account message.AccountID) (LimitsView, error)
	Senders  Senders
	Refuse   func(error) error         // turns errors of these that the caller may see into problems
	Render   func(*message.Record) any // returns a message as operators see it, as JSON
	// Audit checks the messages that a node has accepted since then. Without a node it is this one, and without a time all
	// messages.
	Audit     func(ctx context.Context, node uint16, since time.Time) (Audit, error)
	WriteOff  func(context.Context) (Audit, error) // audits this node, and no longer counts as missing what it misses now
	Backup    func(ctx context.Context, w io.Writer) error
	Drain     func()                              // begins the graceful stop, and does not wait for it
	Left      func(context.Context) (Left, error) // waits until the stop has handed over as much as it can
	Take      func(context.Context) error         // takes over a database that belongs to another appliance
	Status    func() Status
	Readiness func() Readiness
	Gatherer  prometheus.Gatherer // for /metrics
	Watching  Watching            // for /events and /history.json
	Configs   Configs             // for /admin/v1/config and /admin/v1/plans
	Page      http.Handler        // for / and /assets/

	Record     *Record
	Recorded   func(context.Context) Recorded // the records of all nodes
	Logger     *slog.Logger
	Registerer prometheus.Registerer // for metrics about /metrics itself
}

// Handler serves operators: Socket on the admin socket, and Ops on the ops listener.
type Handler struct {
	*adapter
	callers
	cfg     Config
	metrics http.Handler
	grace   time.Duration // for requests in flight when serving ends; see run
}

func New(cfg Config) *Handler {
	done := slog.New(slog.NewJSONHandler(cfg.Record, nil)).With("node", cfg.Record.Node)
	a := &adapter{current: cfg.Group.CurrentAccount, public: cfg.Refuse, log: cfg.Logger, record: cfg.Record, done: done}
	who := callers{cfg.Group.Operators, &sessions{}}
	h := &Handler{adapter: a, callers: who, cfg: cfg, metrics: metricsHandler(&cfg), grace: shutdownGrace}
	a.paths = []string{"/", "/messages", "/metrics", "/status.json", "/events", "/history.json", "/login", "/healthz", "/readyz"}
	for _, route := range h.routes() {
		a.paths = append(a.paths, adminPrefix+route.path)
	}
	return h
}

// Socket returns the handler of the admin socket. The request's context names the caller (see WithActor).
func (h *Handler) Socket() http.Handler {
	r := h.router()
	h.adminRoutes(r, func(string) authenticator { return peerOnly })
	h.healthRoutes(r, true)
	return r
}

// Ops returns the handler of the ops listener. If that is on loopback, somebody at this machine
// needs no token to see how the appliance is doing: see atMachine.
func (h *Handler) Ops(loopback bool) http.Handler {
	open := func(_ string, next http.Handler) http.Handler { return next }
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
func (h *Handler) opsRoutes(detailed bool, closed func(role string, next http.Handler) http.Handler) http.Handler {
	first, admin, watch := h.router(), h.router(), h.router()
	h.healthRoutes(first, detailed)
	h.loginRoutes(first)
	h.watchRoutes(watch)
	first.NotFound, admin.NotFound = admin, closed(Watch, watch)
	admin.MethodNotAllowed = closed(Watch+" "+Billing, admin.MethodNotAllowed)
	h.adminRoutes(admin, h.by)
	return first
}

// closed demands a token whose role may use the route.
func (h *Handler) closed(route string, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, err := h.by(route)(r); err != nil {
			h.serve(nil, "open the status page or the metrics", func(*request) (any, error) { return nil, err }).ServeHTTP(w, r)
			return
		}
		next.ServeHTTP(w, r)
	})
}

func (h *Handler) router() *httprouter.Router {
	r := httprouter.New()
	r.RedirectTrailingSlash, r.RedirectFixedPath, r.HandleOPTIONS = false, false, false
	r.NotFound = h.serve(nil, "ask for a path that does not exist", func(*request) (any, error) { return nil, errNoPath })
	r.MethodNotAllowed = h.serve(nil, "use a method that a path does not have", func(*request) (any, error) {
		return nil, problem.New(problem.MethodNotAllowed, "this path does not have this method")
	})
	return r
}

// What may be logged of a request is declared here: the parts of paths by their names in the routes, and the members of each
// body where its route says what it is (see with). Everything else may be a secret or a person's address, and never gets into
// the log or the record.
const (
	pathShown = "account key plan message breaker position node sender endpoint name"
	keyShown  = "label test rights ttl_seconds platform prefix"
	planShown = "requests_per_minute burst concurrent per_day per_month bytes_per_day endpoints highest_priority mode channels " +
		"text_retention senders api"
)

// route is a route of /admin/v1, with the roles that may use it (see may).
type route struct {
	role, method, path string
	words              string // what it does, for people; :NAME is that part of the path
	handle             handler
}

//go:embed openapi.yaml
var openAPI []byte // describes the routes for Billing

const adminPrefix = "/admin/v1"

// adminRoutes adds the routes of /admin/v1. httprouter does not allow a name where another path of
// the same method has a parameter, so the routes of a single message are in a router of their own,
// behind r.
func (h *Handler) adminRoutes(r *httprouter.Router, by func(role string) authenticator) {
	ofMessage := &httprouter.Router{HandleMethodNotAllowed: true, NotFound: r.NotFound, MethodNotAllowed: r.MethodNotAllowed}
	r.NotFound = ofMessage
	for _, route := range h.routes() {
		r := r
		if strings.HasPrefix(route.path, "/messages/:message") {
			r = ofMessage
		}
		r.Handler(route.method, adminPrefix+route.path, h.serve(by(route.role), route.words, route.handle))
	}
}

func (h *Handler) routes() []route {
	const bills = " " + Billing
	c := &h.cfg
	g, m := groupHandlers{c.Group, c.Status}, messageHandlers{c.Messages, c.Render}
	return []route{
		{Look + bills, http.MethodGet, "/openapi.yaml", "read the description of the routes for billing", func(x *request) (any, error) {
			x.begin("application/yaml")
			_, _ = x.w.Write(openAPI)
			return nil, nil
		}},
		{Look + bills, http.MethodGet, "/accounts", "list the accounts", func(x *request) (any, error) { return listOf(c.Group.Accounts(), nil) }},
		{Administer + bills, http.MethodPost, "/accounts", "create an account", with("id tier name", g.createAccount)},
		{Look + bills, http.MethodGet, "/accounts/:account", "look at account :account", func(x *request) (any, error) {
			return c.Group.Account(x.owner)
		}},
		{Administer + bills, http.MethodPatch, "/accounts/:account", "change account :account", with("tier name time_zone suspended senders", g.putAccount)},
		{Administer + bills, http.MethodPut, "/accounts/:account", "change or create account :account", with("tier name time_zone suspended senders", g.putAccount)},
		{Administer + bills, http.MethodDelete, "/accounts/:account", "delete account :account", func(x *request) (any, error) {
			return done(c.Group.DeleteAccount(x.r.Context(), x.owner, x.r.URL.Query().Get("waiting"), x.match()))
		}},
		{Operate, http.MethodPost, "/accounts/:account/cancel", "cancel all waiting messages of account :account", func(x *request) (any, error) {
			return c.Group.CancelAccount(x.r.Context(), x.owner)
		}},
		{Look + bills, http.MethodGet, "/accounts/:account/keys", "list the keys of account :account", func(x *request) (any, error) {
			return listOf(c.Group.Keys(x.owner))
		}},
		{Administer, http.MethodPost, "/accounts/:account/keys", "create a key for account :account", with(keyShown, g.createKey)},
		{Administer + bills, http.MethodDelete, "/accounts/:account/keys/:key", "revoke key :key of account :account", g.revokeKey},
		{Look, http.MethodGet, "/keys", "list the platform keys", func(x *request) (any, error) { return listOf(c.Group.Keys("")) }},
		{Administer, http.MethodPost, "/keys", "create a platform key", with(keyShown, g.createKey)},
		{Administer + bills, http.MethodDelete, "/keys/:key", "revoke key :key", g.revokeKey},
		{Operate, http.MethodDelete, "/accounts/:account/suppressions/*address", "take an address off the suppression list of account :account", func(x *request) (any, error) {
			entry := message.Suppression{Account: string(x.owner), Address: message.ListedAs(strings.TrimPrefix(x.param("address"), "/"))}
			return done(c.Messages.Suppress(x.r.Context(), []message.Suppression{entry}, 0))
		}},
		{Administer, http.MethodGet, "/accounts/:account/secret", "read the webhook secret of account :account", disclosing(func(x *request) (any, error) {
			return c.Group.WebhookSecret(x.owner)
		})},
		{Administer, http.MethodGet, "/record", "read who did what", func(x *request) (any, error) { return c.Recorded(x.r.Context()), nil }},
		{Administer, http.MethodPost, "/accounts/:account/secret", "replace the webhook secret of account :account", func(x *request) (any, error) {
			x.status = http.StatusCreated
			return c.Group.RotateWebhookSecret(x.r.Context(), x.owner)
		}},
		{Look + bills, http.MethodGet, "/plans", "list the plans", func(*request) (any, error) { return listOf(c.Configs.Plans(), nil) }},
		{Look + bills, http.MethodGet, "/plans/:plan", "look at plan :plan", func(x *request) (any, error) { return c.Configs.Plan(x.param("plan")) }},
		{Administer + bills, http.MethodPut, "/plans/:plan", "change or create plan :plan", with(planShown, func(x *request, body map[string]any) (any, error) {
			return c.Configs.PutPlan(x.r.Context(), x.param("plan"), body, x.match(), x.by.actor)
		})},
		{Administer, http.MethodGet, "/tokens", "list who has a token", func(*request) (any, error) { return listOf(g.listOperators(), nil) }},
		{Administer, http.MethodPost, "/tokens", "create a token", with("name role", g.createToken)},
		{Administer, http.MethodDelete, "/tokens/:name", "revoke the token of :name", func(x *request) (any, error) {
			return done(c.Group.RemoveOperator(x.r.Context(), x.param("name")))
		}},
		{Look, http.MethodGet, "/limits/:account", "look at the limits of account :account", func(x *request) (any, error) {
			return c.Limits(x.r.Context(), x.owner)
		}},
		{Look, http.MethodGet, "/usage/:account", "count the messages of account :account", m.usage},
		{Look, http.MethodGet, "/endpoints", "list endpoints", func(x *request) (any, error) {
			id, err := x.account(x.r.URL.Query().Get("account"))
			if err != nil {
				return nil, err
			}
			return listOf(c.Group.Endpoints(id))
		}},
		{Administer, http.MethodPatch, "/endpoints/:endpoint", "change endpoint :endpoint", with("", func(x *request, body httpapi.PatchEndpoint) (any, error) {
			return c.Group.ChangeEndpoint(x.r.Context(), body.Command(x.param("endpoint"), ""))
		})},
		{Operate, http.MethodPost, "/endpoints/:endpoint/enable", "enable endpoint :endpoint", g.turnEndpoint(false)},
		{Operate, http.MethodPost, "/endpoints/:endpoint/disable", "disable endpoint :endpoint", g.turnEndpoint(true)},
		{Look, http.MethodGet, "/senders", "list the senders", func(x *request) (any, error) { return listOf(c.Senders.Senders(), nil) }},
		{Look, http.MethodGet, "/senders/:sender", "look at sender :sender", func(x *request) (any, error) { return c.Senders.Sender(x.param("sender")) }},
		{Operate, http.MethodPost, "/senders/:sender/test", "send a test message by sender :sender", with("", func(x *request, body TestSender) (any, error) {
			return c.Senders.TestSender(x.r.Context(), x.param("sender"), body.To)
		})},
		{Look, http.MethodGet, "/messages", "list messages", disclosing(m.list)},
		{Look, http.MethodGet, "/messages/:message", "look at message :message", disclosing(one(m.Get, m.view))},
		{Look, http.MethodGet, "/messages/:message/content", "read the text of message :message", disclosing(one(m.Get, content))},
		{Operate, http.MethodPost, "/messages/requeue", "send messages again", with("ids priority dry_run", m.requeue)},
		{Operate, http.MethodPost, "/messages/release", "release the messages of a restored store", func(x *request) (any, error) { return done(m.Release(x.r.Context())) }},
		{Operate, http.MethodPost, "/messages/:message/cancel", "cancel message :message", one(m.Cancel, m.view)},
		{Administer, http.MethodPost, "/erasures", "erase messages", m.person(true)},
		{Look, http.MethodPost, "/exports", "export messages with their texts", m.person(false)},
		{Look, http.MethodGet, "/breakers", "list the breakers", func(x *request) (any, error) { return listOf(c.Group.Breakers(), nil) }},
		{Operate, http.MethodPost, "/breakers/:breaker/:position", "set breaker :breaker to :position", g.forceBreaker},
		{Look, http.MethodGet, "/cluster", "list the nodes", func(x *request) (any, error) { return g.members(nil) }},
		{Administer, http.MethodPost, "/cluster/members", "add a node to the cluster", with("node address", func(x *request, body AddMember) (any, error) {
			return g.members(c.Group.AddMember(x.r.Context(), body.Node, body.Address))
		})},
		{Administer, http.MethodDelete, "/cluster/members/:node", "remove node :node from the cluster", g.removeMember},
		{Administer, http.MethodPost, "/cluster/transfer", "hand the leadership to another node", with("node", func(x *request, body TransferLead) (any, error) {
			return g.members(c.Group.Transfer(x.r.Context(), body.Node))
		})},
		{Look, http.MethodGet, "/config", "look at the configuration", func(x *request) (any, error) { return c.Configs.Config(), nil }},
		{Administer, http.MethodPost, "/config/reload", "reload the configuration", func(x *request) (any, error) {
			return x.configured(c.Configs.ReloadConfig(x.r.Context(), x.by.actor))
		}},
		{Administer, http.MethodPost, "/config/rollback", "roll the configuration back", with("version", func(x *request, body RollbackConfig) (any, error) {
			return x.configured(c.Configs.RollbackConfig(x.r.Context(), x.by.actor, body.Version))
		})},
		{Look, http.MethodGet, "/config/history", "list the versions of the configuration", func(x *request) (any, error) {
			return listOf(c.Configs.ConfigHistory(x.r.Context()))
		}},
		{Look, http.MethodGet, "/config/diff", "compare two versions of the configuration", h.diffConfig},
		{Look, http.MethodGet, "/audit", "check that no message is missing", h.audit},
		{Operate, http.MethodPost, "/audit/write-off", "write off the messages that are missing", func(x *request) (any, error) { return h.cfg.WriteOff(x.r.Context()) }},
		{Look, http.MethodGet, "/status", "look at the status", h.status},
		{Administer, http.MethodGet, "/backup", "make a backup", disclosing(h.backup)},
		{Administer, http.MethodPost, "/drain", "stop the node", h.drain},
		{Administer, http.MethodPost, "/database/take", "take over the database of another appliance", func(x *request) (any, error) {
			return map[string]string{"database": "taken"}, c.Take(x.r.Context())
		}},
	}
}

func (h *Handler) audit(x *request) (any, error) {
	query := x.r.URL.Query()
	since, err := time.Parse(time.RFC3339, cmp.Or(query.Get("since"), "0001-01-01T00:00:00Z"))
	if err != nil {
		return nil, httpapi.BadParameter("since", "must be an RFC 3339 time")
	}
	node, err := strconv.ParseUint(cmp.Or(query.Get("node"), "0"), 10, 16)
	if err != nil {
		return nil, httpapi.BadParameter("node", "must be the number of a node")
	}
	return h.cfg.Audit(x.r.Context(), uint16(node), since)
}

func (h *Handler) status(*request) (any, error) { return h.cfg.Status(), nil }

func (h *Handler) drain(x *request) (any, error) {
	h.cfg.Drain()
	if x.r.URL.Query().Get("wait") == "true" {
		return h.cfg.Left(x.r.Context())
	}
	x.status = http.StatusAccepted
	return nil, nil
}

// backup streams a backup. After an error the connection is cut off, so that nobody takes the backup for complete.
func (h *Handler) backup(x *request) (any, error) {
	if err := h.cfg.Backup(x.r.Context(), stream{x}); err != nil {
		return nil, err
	}
	h.log.InfoContext(x.r.Context(), "admin: backup written", "actor", x.by.actor, "request_id", x.id)
	x.begun = true
	return nil, nil
}

// stream gives each piece of an answer a deadline of its own: the whole may take long, but the client must go on reading.
type stream struct{ x *request }

func (s stream) Write(p []byte) (int, error) {
	s.x.begin("application/octet-stream")
	return s.x.w.Write(p)
}

func (h *Handler) diffConfig(x *request) (any, error) {
	query := x.r.URL.Query()
	from, err := strconv.ParseUint(query.Get("from"), 10, 64)
	to, err2 := strconv.ParseUint(query.Get("to"), 10, 64)
	if err != nil || err2 != nil {
		return nil, httpapi.BadParameter("from", "must be the number of a version, and so must `to`")
	}
	return h.cfg.Configs.DiffConfig(x.r.Context(), from, to)
}

// loginRoutes are open, as login checks the token itself.
func (h *Handler) loginRoutes(r *httprouter.Router) {
	r.Handler(http.MethodGet, "/login", h.serve(nil, "log in", h.login))
	r.Handler(http.MethodPost, "/login", h.serve(nil, "log in", h.login))
	r.Handler(http.MethodDelete, "/login", h.serve(nil, "log out", h.logout))
}

func (h *Handler) watchRoutes(r *httprouter.Router) {
	f := feed{h.cfg.Watching, h.cfg.Status}
	r.Handler(http.MethodGet, "/status.json", h.serve(nil, "look at the status", h.status))
	r.Handler(http.MethodGet, "/metrics", h.metrics)
	r.Handler(http.MethodGet, "/events", h.serve(nil, "look at the status", f.events))
	r.Handler(http.MethodGet, "/history.json", h.serve(nil, "look at the status", f.history))
	for _, method := range []string{http.MethodGet, http.MethodHead} {
		r.Handler(method, "/", h.cfg.Page)
		r.Handler(method, "/messages", h.cfg.Page)
		r.Handler(method, "/assets/*file", h.cfg.Page)
	}
}

// healthRoutes serves /healthz and /readyz to everybody. If detailed is set, the answers have the texts for operators.
func (h *Handler) healthRoutes(r *httprouter.Router, detailed bool) {
	healthz := h.serve(nil, "look at the status", func(x *request) (any, error) {
		x.begin("text/plain; charset=utf-8")
		x.w.Write([]byte("ok\n"))
		return nil, nil
	})
	readyz := h.serve(nil, "look at the status", func(x *request) (any, error) {
		ready := h.cfg.Readiness()
		if !detailed {
			ready = ready.WithoutDetail()
		}
		if ready.Status == Unready {
			x.status = http.StatusServiceUnavailable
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
		actor, err := peer(wire.Conn(r.Context()))
		if err != nil { // without an actor, every request is refused
			h.log.ErrorContext(r.Context(), "admin: it is not known who the caller is", "error", err)
		} else {
			r = r.WithContext(WithActor(r.Context(), actor))
		}
		next.ServeHTTP(w, r)
	}), h.log, h.grace)
}

// ServeOps serves the ops listener until ctx ends. Which routes need a token depends on its actual address.
func (h *Handler) ServeOps(ctx context.Context, l net.Listener) error {
	return run(ctx, l, h.Ops(isLoopback(l.Addr())), h.log, h.grace)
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
