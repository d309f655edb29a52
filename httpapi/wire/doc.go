// Package wire manages the connections of Forebay's HTTP servers. It enforces connection limits and
// timeouts, and routes each request to one of two paths:
//
//	Server ──► fast path:     fastPathConn, on the event loop of package reactor
//	      └──► net/http path: http.Server, reading through an httpConn
//
// A request is eligible for the fast path if it is small, targets one of a few routes, keeps its
// connection open, and its headers arrive in one piece. These requests bypass net/http, whose
// per-request overhead is about as large as the handler's own work on a message, and which keeps
// two buffers and a goroutine stack for every connection, even an idle one. (Bypassing net/http but
// keeping a goroutine per connection uses 25% more CPU per request than package reactor.) The fast
// path accepts a strict subset of the requests that net/http accepts, with the same handlers and
// the same semantics; a differential test in package httpapi verifies this.
//
// On its first ineligible request, a connection is handed off to net/http permanently, along with
// the bytes already read. Both paths therefore carry production load. In a shared connection pool,
// such as a proxy's, 1% of other requests move about 90% of the submissions to net/http. Clients
// that send "Connection: close", such as Python's urllib, always use net/http.
//
// TLS connections take the same two paths. A temporary goroutine performs the handshake. After
// that, the event loop calls crypto/tls, which reads and writes through a nonblocking transport.
//
// HTTP/2 is not supported. httpConn, which rejects ambiguous request framing, sits between TLS and
// net/http, so net/http only ever speaks HTTP/1.1.
//
// The files of this package are:
//
//	server.go           Server: accept loop, connection limit, shutdown
//	eviction.go         choosing which idle connection to close at the limit
//	memory.go           charging each connection for its memory
//	idle.go             tracking whether a connection is idle
//	transport.go        moving a connection onto the event loop and off it
//	tls.go              TLS connections and their handshake
//	tls_handshake.go    sharing the CPUs among handshakes, and their timeout
//	tls_input.go        limiting and measuring what TLS buffers
//	fast_conn.go        fast path: connection handling
//	fast_request.go     fast path: request parsing and eligibility
//	response_writer.go  fast path: writing responses
//	handoff.go          the listener that passes connections to net/http
//	http_conn.go        net/http path: deadlines, error responses, lingering close
//	framing.go          net/http path: detecting ambiguous framing (request smuggling)
//	closing_writer.go   net/http path: "Connection: close" during shutdown
//	unsent.go           limiting the kernel's send buffer
package wire
