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
//	the contract of a store                    store.go, queue.go
//	the stores and their conformance suites    store/
//	the contract of a channel                  channel.go, outcome.go
//	the channels                               channel/
//	the form of a destination                  route.go
//	the countries that a provider may send to  countries.go
//	when an attempt is retried                 dispatch/outcome.go; backoff: retry/
//	side effects of a status change            effects.go, hooks.go, fallback.go
//	the network that stores and channels use   network.go
//	sharing a call to a store                  coalesce/
//	quoting a response, and Retry-After        response.go
//	content that a response quotes             quotes.go
//	outbound connections: HTTP, DNS and TLS    outbound/
//	moving messages from the WAL to the store  drain/
//	which message is sent next                 dispatch/
//	why a message waits                        dispatch/gates.go
//	HTTP providers defined by configuration    channel/gateway/
//	simulated delivery of test messages        channel/simulated/
package sink
