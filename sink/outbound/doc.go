// Package outbound opens and reuses the connections to providers and webhook receivers. It bounds
// the memory that a remote party can make a node keep, and charges that memory to an account.
//
//	Transport ─► ConnectionPool ─► Dialer ─► Resolver ─► sink.Network
//
// The HTTP channels use a Transport. The email channel speaks SMTP, and uses a Dialer directly.
//
//	topic                                where to find it
//	connecting, proxies and DNS          dialer.go, resolver.go, nat64.go
//	TLS                                  tls.go, handshake.go, handshake_turns.go,
//	                                     session_store.go
//	reuse of HTTP connections            transport.go, connection_pool.go, http2.go
//	memory that a remote party can take  memory_charge.go, tcp_socket.go
//
// Webhooks use HTTP/2, and providers do not. With 1,300 webhooks a second to 200 hosts that take
// 150 ms, HTTP/2 needs 200 connections instead of 2,000, a quarter less memory, and the same CPU
// time. With a single host, which is what a provider is, it saves little memory. A broken HTTP/2
// connection also leaves all its requests with an unknown outcome. Webhook receivers detect the
// duplicates, but a provider would send each of those messages twice, or not at all.
package outbound
