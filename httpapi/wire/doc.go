// Package wire manages the connections of the HTTP servers: it decides what they may do, and what
// serves them.
//
//	Server ──► plain requests: fastConn, on package reactor
//	      └──► all others: net/http, behind a guard
//
// Nearly every request is plain: it is small, of one of a few kinds, and arrives whole. Plain
// requests are served without net/http, which spends as much time around a handler as the handler
// spends on a message, and keeps two buffers and a stack for each connection, busy or not. (With a
// goroutine for each connection, but without net/http, a request takes a quarter more processor
// time than with package reactor.) What is served here is a strict subset of what net/http serves,
// with the same handlers and the same meaning; a differential test in package httpapi checks this.
// At its first request of another kind, a connection moves to net/http, together with what was read
// of that request, and stays there. Connections with TLS are served by net/http from the beginning.
//
// There is no HTTP/2: the guard, which refuses ambiguous framing, sits between TLS and
// net/http, which then speaks HTTP/1.1 only.
//
// Where a change belongs:
//
//	what a connection may do, and for how long    wire.go, guard.go, unsent.go
//	start, stop, restart, too many connections    wire.go, idle.go, closing_writer.go
//	what is refused as ambiguous                  framing.go
//	what is served without net/http, and how      plain.go
//	epoll                                         reactor
package wire
