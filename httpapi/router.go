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
	first, ofMessage httprouter.Router
	plain            httprouter.Router // the routes of plain requests, with their own handlers
	always           httprouter.Router // the routes that are always served
}

func newRouter(table []*route, serve func(*route) httprouter.Handle) *router {
	otherwise := func(h handler) http.Handler {
		handle := serve(&route{label: "none", handle: h})
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { handle(w, r, nil) })
	}
	// It never redirects to a corrected path.
	empty := httprouter.Router{
		HandleMethodNotAllowed: true,
		HandleOPTIONS:          true,
		NotFound: otherwise(func(*exchange) error {
			return problem.New(problem.NotFound, "There is no such path.")
		}),
		MethodNotAllowed: otherwise(func(x *exchange) error {
			allowed := x.w.Header().Get("Allow")
			return problem.New(problem.MethodNotAllowed, "Allowed are "+allowed+".")
		}),
		GlobalOPTIONS: otherwise(func(x *exchange) error {
			x.write(http.StatusNoContent, nil)
			return nil
		}),
	}
	find := &router{first: empty, ofMessage: empty}
	find.first.NotFound = &find.ofMessage
	for _, rt := range table {
		rt.label = rt.method + " " + openAPIPath(rt.path)
		find.add(rt, serve(rt))
	}
	return find
}

func (f *router) add(rt *route, handle httprouter.Handle) {
	methods := []string{rt.method}
	if rt.method == http.MethodGet {
		methods = append(methods, http.MethodHead)
	}
	r := &f.first
	if strings.HasPrefix(rt.path, "/v1/messages/:id") {
		r = &f.ofMessage
	}
	for _, method := range methods {
		r.Handle(method, rt.path, handle)
		if rt.always {
			f.always.Handle(method, rt.path, handle)
		}
	}
	if rt.plain != nil {
		f.plain.Handle(rt.method, rt.path, rt.plain(rt))
	}
}

func (f *router) ServeHTTP(w http.ResponseWriter, r *http.Request) { f.first.ServeHTTP(w, r) }

// servesPlain returns the handler of a request that the event loop may serve. There is none for a
// path whose id is not one: it may be a name, such as batch, or have escaped characters or a query.
func (f *router) servesPlain(method, target string) (httprouter.Handle, httprouter.Params) {
	handle, params, _ := f.plain.Lookup(method, target)
	if len(params) > 0 {
		if _, err := message.ParseID(params[0].Value); err != nil {
			return nil, nil
		}
	}
	return handle, params
}

func (f *router) servesAlways(r *http.Request) bool {
	handle, _, _ := f.always.Lookup(r.Method, r.URL.Path)
	return handle != nil
}

// openAPIPath turns /v1/messages/:id into /v1/messages/{id}. A part with * instead may contain
// slashes.
func openAPIPath(path string) string {
	return regexp.MustCompile(`[:*](\w+)`).ReplaceAllString(path, "{$1}")
}
