// Package admin implements the admin API: the HTTP handlers behind the admin socket and the ops
// listener, and the client that the forebay commands use to call them.
//
// The package does not define what operators can do. Each component of the node declares its own
// list of Operations, and this package derives the routes, role checks, audit log entries and
// node-to-node calls from those declarations. The components also define their request and response
// bodies. The status document is defined in appliance/internal/monitor.
//
// New operations are declared by the component that implements them and are collected in
// appliance/operations.go. The files of this package are:
//
//	operation.go      the Operation type
//	handler.go        routers, health checks, /metrics
//	request.go        decoding requests, writing responses and problem details
//	progress.go       progress reports of long operations
//	confirm.go        confirmation of operations that can lose or repeat messages
//	auth.go           authentication and roles
//	session.go        browser sessions for the status page
//	message.go        the operators' view of a message
//	nodes.go          node-to-node calls
//	request_log.go    request logging and redaction
//	audit_log.go      the audit log file
//	audit_archive.go  rotating, archiving and reading the audit log
//	status_stream.go  the status page's event stream and history
//	profiles.go       net/http/pprof, as operations for the admin role
//	readiness.go      the response body of /readyz
//	openapi.go        the OpenAPI document, generated from the operations and shapes.yaml
//	listen.go         the admin socket, connection limits, graceful shutdown
//	peer_*.go         peer credentials of Unix sockets
//	client.go         the client
//
// # Access control
//
// On the admin socket, the kernel identifies the caller (SO_PEERCRED), and the socket file's mode
// (0660) determines which users can connect. Over TCP, requests to /admin/v1 need a token with a
// role that the operation allows. The operation also declares which roles may send each body field,
// query parameter and header (see package access). If the ops listener is not bound to a loopback
// address, the status page and /metrics need a token too. On loopback, they need one if any token
// exists, or if the request may have originated on another machine (see isLocalRequest). /healthz,
// /readyz and the page's static files never need a token. Every change is logged with the name of
// the caller.
package admin
