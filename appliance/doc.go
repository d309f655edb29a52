// Package appliance assembles a Forebay node. It creates all components, connects them, and starts
// and stops them in order: see New, Appliance.Run and shutdown.go.
//
// The subdirectories:
//
//	cmd/forebay  the command
//	config       the configuration
//	internal     components that need several top-level packages, such as delivery and limits
//	test         tests and benchmarks of whole nodes, and support for all tests
//
// The components do not depend on each other directly. These are the connections on a message's
// path:
//
//	httpapi ► wal              direct; through replication.ReplicatedWAL with PostgreSQL
//	wal ► sink/drain ► store   buildDrain in wiring.go; through forwarding.Store with PostgreSQL
//	store ► sink/dispatch      store_listener.go
//	sink/dispatch ► channels   package delivery
//
// Where to make a change:
//
//	enforcing an account's plan                     package limits
//	providers and callbacks                         package delivery
//	delivery reports, bounces and opt-outs          package reports
//	admin operations and calls between nodes        operations.go, nodes.go
//	status, alerts and /readyz                      status.go, readiness.go
//	applying a configuration key on reload          configuration.go
//	listeners and TLS certificates                  listeners.go, retrylistener.go
//	startup and shutdown                            lifecycle.go, shutdown.go, systemd.go
//	which configuration errors prevent startup      reload.LoadStartupConfig
package appliance
