package httpapi

import (
	"net/http"
	"regexp"
	"strings"

	"github.com/julienschmidt/httprouter"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// router finds the handler of every request in the table of routes. httprouter does not allow a
// name where another path of the same method has a parameter. So the routes of a single message are
// in a router of their own, which gets the requests for which the first router has no path.
type router struct {
	primary, messageByID httprouter.Router
	fastPath             httprouter.Router // the routes of plain requests, with their own handlers
	exempt               httprouter.Router // the routes that are always served
}

func newRouter(table []*route, serve func(*route) httprouter.Handle) *router {
	fallback := func(h handler) http.Handler {
		handle := serve(&route{label: "none", handle: h})
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { handle(w, r, nil) })
	}
	// It never redirects to a corrected path.
	base := httprouter.Router{
		HandleMethodNotAllowed: true,
		HandleOPTIONS:          true,
		NotFound: fallback(func(*apiRequest) error {
			return problem.New(problem.NotFound, "There is no such path.")
		}),
		MethodNotAllowed: fallback(func(req *apiRequest) error {
			allowed := req.w.Header().Get("Allow")
			return problem.New(problem.MethodNotAllowed, "Allowed are "+allowed+".")
		}),
		GlobalOPTIONS: fallback(func(req *apiRequest) error {
			req.writeResponse(http.StatusNoContent, nil)
			return nil
		}),
	}
	mux := &router{primary: base, messageByID: base}
	mux.primary.NotFound = &mux.messageByID
	for _, rt := range table {
		rt.label = rt.method + " " + openAPIPath(rt.path)
		mux.add(rt, serve(rt))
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
		r = &mux.messageByID
	}
	for _, method := range methods {
		r.Handle(method, rt.path, handle)
		if rt.exemptFromConnLimit {
			mux.exempt.Handle(method, rt.path, handle)
		}
	}
	if rt.fastPath != nil {
		mux.fastPath.Handle(rt.method, rt.path, rt.fastPath(rt))
	}
}

func (mux *router) ServeHTTP(w http.ResponseWriter, r *http.Request) { mux.primary.ServeHTTP(w, r) }

// lookupFastPath returns the handler of a request that the event loop may serve. There is none for a
// path whose id is not one: it may be a name, such as batch, or have escaped characters or a query.
func (mux *router) lookupFastPath(method, target string) (httprouter.Handle, httprouter.Params) {
	handle, params, _ := mux.fastPath.Lookup(method, target)
	if len(params) > 0 {
		if _, err := message.ParseID(params[0].Value); err != nil {
			return nil, nil
		}
	}
	return handle, params
}

func (mux *router) isExemptFromConnLimit(r *http.Request) bool {
	handle, _, _ := mux.exempt.Lookup(r.Method, r.URL.Path)
	return handle != nil
}

// openAPIPath turns /v1/messages/:id into /v1/messages/{id}. A part with * instead may contain
// slashes.
func openAPIPath(path string) string {
	return regexp.MustCompile(`[:*](\w+)`).ReplaceAllString(path, "{$1}")
}
