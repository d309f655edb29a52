package httpapi

import (
	"cmp"
	"net/http"
	"regexp"
	"strings"

	"github.com/julienschmidt/httprouter"

	"forebay/httpapi/access"
	"forebay/httpapi/payload"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// router dispatches requests to the handlers in the route table. httprouter does not allow a static
// segment and a parameter at the same position, as in /v1/messages/batch and /v1/messages/:id. The
// routes under /v1/messages/:id are therefore in a second router, messageIDRouter. It receives the
// requests that the primary router does not match.
type router struct {
	primary, messageIDRouter httprouter.Router
	fastPath                 httprouter.Router // routes that have a fast path handler
	connLimitExemptRoutes    httprouter.Router // routes that are exempt from the connection limit
}

func newRouter(table []*route, newRouteHandler func(*route) httprouter.Handle) *router {
	fallback := func(h handler) http.Handler {
		rule := access.Rule{Callers: access.Anonymous}
		handle := newRouteHandler(&route{metricLabel: "none", access: rule, handle: h})
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { handle(w, r, nil) })
	}

	// httprouter's redirects to corrected paths are deliberately left disabled.
	base := httprouter.Router{
		HandleMethodNotAllowed: true,
		HandleOPTIONS:          true,
		NotFound: fallback(func(*apiRequest) error {
			return problem.New(problem.NotFound, "There is no such path.")
		}),
		MethodNotAllowed: fallback(func(req *apiRequest) error {
			allowed := req.w.Header().Get("Allow")
			return problem.New(problem.MethodNotAllowed, "The allowed methods are "+allowed+".")
		}),
		GlobalOPTIONS: fallback(func(req *apiRequest) error {
			req.writeResponse(http.StatusNoContent, nil)
			return nil
		}),
	}
	mux := &router{primary: base, messageIDRouter: base}
	mux.primary.NotFound = &mux.messageIDRouter

	messageFields := payload.FieldNames()
	for _, rt := range table {
		rt.metricLabel = rt.method + " " + openAPIPath(rt.path)
		rt.access = accessRuleFor(rt.metricLabel)
		rt.mayWriteWholeMessage = rt.access.Callers
		for _, field := range messageFields {
			rt.mayWriteWholeMessage &= rt.access.Body.CallersOf(field)
		}
		rt.maxBodyBytes = cmp.Or(rt.maxBodyBytes, defaultMaxBodyBytes)
		rt.isAuditedWrite = isAuditedWriteRoute(rt)
		mux.add(rt, newRouteHandler(rt))
	}
	return mux
}

func (mux *router) add(rt *route, handle httprouter.Handle) {
	methods := []string{rt.method}
	if rt.method == http.MethodGet {
		methods = append(methods, http.MethodHead)
	}
	r := &mux.primary
	if strings.HasPrefix(rt.path, "/v1/messages/:id") {
		r = &mux.messageIDRouter
	}
	for _, method := range methods {
		r.Handle(method, rt.path, handle)
		if rt.exemptFromConnLimit {
			mux.connLimitExemptRoutes.Handle(method, rt.path, handle)
		}
	}
	if rt.newFastPathHandler != nil {
		mux.fastPath.Handle(rt.method, rt.path, rt.newFastPathHandler(rt))
	}
}

func (mux *router) ServeHTTP(w http.ResponseWriter, r *http.Request) { mux.primary.ServeHTTP(w, r) }

// LookupFastPathHandler returns the fast path handler for a request, or nil if net/http must serve
// the request. A request with a path parameter takes the fast path only if the parameter is a valid
// message ID. Any other value may really be a static path segment such as "batch", or may contain
// escapes or a query string.
func (mux *router) LookupFastPathHandler(
	method, target string,
) (httprouter.Handle, httprouter.Params) {
	handle, params, _ := mux.fastPath.Lookup(method, target)
	if len(params) > 0 {
		if _, err := message.ParseID(params[0].Value); err != nil {
			return nil, nil
		}
	}
	return handle, params
}

func (mux *router) IsExemptFromConnLimit(r *http.Request) bool {
	handle, _, _ := mux.connLimitExemptRoutes.Lookup(r.Method, r.URL.Path)
	return handle != nil
}

var pathParameterPattern = regexp.MustCompile(`[:*](\w+)`)

// openAPIPath converts an httprouter pattern such as /v1/messages/:id to the OpenAPI form
// /v1/messages/{id}. It also converts catch-all parameters (*name), whose values start with a slash
// and may contain further slashes.
func openAPIPath(path string) string {
	return pathParameterPattern.ReplaceAllString(path, "{$1}")
}
