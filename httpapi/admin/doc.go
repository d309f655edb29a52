// Package admin is the operator's side of the appliance: the handler behind the admin socket and
// the ops listener, and a client for commands.
//
// It does not know what operators can do. Each part of the appliance declares that, as a list of
// Operations, and this package makes routes, rights, the record and calls between nodes of them.
// Bodies and answers are the parts' own, too; the status is that of appliance/monitor.
//
// Where a change belongs:
//
//	a new operation                              the part that does it: appliance/operations.go
//	what an operation is                         operation.go
//	how nodes ask each other                     nodes.go
//	routers, health, metrics, the feed           handler.go, feed.go
//	the admin socket, connections                listen.go
//	how a request is read and answered           request.go
//	what is logged and recorded, in which words  record.go
//	the OpenAPI document                         openapi.go, shapes.yaml
//	who may call                                 auth.go
//	logins at the status page                    session.go
//	what /readyz says                            api.go
//	what commands call                           client.go
//
// # Who may call
//
// On the admin socket, the kernel names the caller (SO_PEERCRED), and the file's mode 0660 decides
// who may connect at all. Over TCP, callers of /admin/v1 need a token whose role the operation
// allows. If the ops listener is not on loopback, everything on it but /healthz and /readyz needs a
// token. On loopback, that is so for requests that may not come from somebody at this machine (see
// isLocalRequest). Each change is logged with its author.
package admin
