package admin

import (
	"net/http"
	"net/http/pprof" // also registers with http.DefaultServeMux, which no listener serves
	runtimepprof "runtime/pprof"
	"time"

	"forebay/httpapi/access"
	"forebay/httpapi/problem"
)

// profilesPath is where Go's tools expect a server's profiles.
const profilesPath = "/debug/pprof/"

// profileOperations returns the operations that serve net/http/pprof. Two of that package's
// handlers are left out: cmdline, because a command line can contain secrets, and symbol, because
// the profiles already contain their function names.
func profileOperations() []Operation {
	return []Operation{{
		Route: "GET " + profilesPath, Summary: "list the runtime profiles",
		MinRole: RoleAdmin,
		Handle:  func(req *Request) (any, error) { return req.servePprof(pprof.Index) },
	}, {
		Route: "GET " + profilesPath + ":name", Summary: "collect the runtime profile :name",
		MinRole: RoleAdmin,
		Query:   access.Inputs{"seconds debug gc": access.AdminRole},
		// A goroutine dump shows the raw values of function arguments.
		ReturnsSensitiveData: true,
		Handle:               collectProfile,
	}}
}

func collectProfile(req *Request) (any, error) {
	switch name := req.Param("name"); {
	case name == "profile":
		return req.servePprof(pprof.Profile)
	case name == "trace":
		return req.servePprof(pprof.Trace)
	case runtimepprof.Lookup(name) != nil:
		return req.servePprof(pprof.Handler(name).ServeHTTP)
	}
	return nil, problem.New(problem.NotFound,
		"this profile is not available; try profile (for CPU), heap, allocs, goroutine or trace")
}

// servePprof lets a handler of net/http/pprof write the response. That includes the handler's
// errors, which are in the plain text format that `go tool pprof` displays.
//
// A profile gets no grace period at shutdown, because waiting for it would prolong a restart. A CPU
// profile or a trace then contains what has been recorded so far.
func (req *Request) servePprof(handler http.HandlerFunc) (any, error) {
	ctx, cancel := withoutShutdownGrace(req.Context())
	defer cancel()
	req.responseStarted = true
	handler(deadlineWriter{req.w}, req.HTTP.WithContext(ctx))
	return nil, nil
}

// deadlineWriter gives each write its own timeout. A profile can therefore take any time to record,
// but a client that stops reading cannot keep the process's only CPU profiler or tracer occupied.
type deadlineWriter struct{ http.ResponseWriter }

func (w deadlineWriter) Write(p []byte) (int, error) {
	http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Now().Add(writeTimeout))
	return w.ResponseWriter.Write(p)
}
