// Package sink defines the interfaces and types shared by everything downstream of the WAL: the
// stores, the queue of pending deliveries, and the channels that send messages.
//
//	WAL ─► drain ─► Store: messages and their deliveries ◄─► dispatch ─► Channel
//
// A message is in the WAL until the store has it, and in the store from then on; there is no third
// place. A change to a message and its side effects (its delivery, its callbacks) are written in
// one transaction. An event is likewise written together with its per-endpoint deliveries, which
// are messages of their own: see wal/message/event.go.
//
//	topic                                      where to find it
//	the contract of a store                    store.go, queue.go; conformance suites: sinktest/
//	the contract of a channel                  channel.go, outcome.go
//	the countries that a provider may send to  countries.go
//	when an attempt is retried                 dispatch/outcome.go; backoff: retry/
//	side effects of a status change            effects.go, hooks.go
//	outbound connections, DNS and TLS          dialer.go, resolver.go, tls.go, handshake.go
//	memory that a remote party can take        memory_charge.go
//	reuse of HTTP connections                  transport.go, connection_pool.go, http2.go
//	moving messages from the WAL to the store  drain/
//	which message is sent next                 dispatch/
//	HTTP providers defined by configuration    gateway/
//	simulated delivery of test messages        simulated/
//
// Webhooks use HTTP/2, and providers do not. With 1,300 webhooks a second to 200 hosts that take
// 150 ms, HTTP/2 needs 200 connections instead of 2,000, a quarter less memory, and the same CPU
// time. With a single host, which is what a provider is, it saves little memory. A broken HTTP/2
// connection also leaves all its requests with an unknown outcome. Webhook receivers detect the
// duplicates, but a provider would send each of those messages twice, or not at all.
package sink
