// Package breaker implements circuit breakers whose state is shared across the cluster.
//
// A Breaker protects a service that can fail independently of Forebay, such as WhatsApp or the
// database. A Policy says how many consecutive failures trip (open) the breaker, and how long the
// breaker then blocks requests.
//
//	         ┌────────────────────── probe succeeds ───────────────────────┐
//	         ▼                                                             │
//	       closed ── too many failures ──► open ── backoff elapsed ──► half-open
//	        │  ▲                           ▲  ▲                            │
//	another │  │ probe                     │  └─────── probe fails ────────┘
//	   node │  │ succeeds                  │        (the backoff doubles)
//	  trips ▼  │                           │
//	       suspect ───── probe fails ──────┘
//
// A closed breaker allows all requests. It trips after Policy.FailureThreshold consecutive
// failures, or after a single OutcomeFatalFailure. An open breaker blocks all requests until its
// backoff has elapsed, and then allows one request, the probe. Half-open is an open breaker with a
// probe in flight; other requests stay blocked. A suspect breaker also allows only a probe, but
// without a backoff, and operators see it as closed.
//
// # Replication
//
// The breakers of services are replicated through Raft, so that every node knows which of them are
// open, even after the whole cluster has restarted. Registry holds the breakers of this node, and
// State is the replicated view. A node does not need a leader to decide whether to allow a request:
//
//   - A node trips its breaker only on the outcomes of its own requests. It reports its transitions
//     to the cluster in batches, with one Raft command per 250 ms. Any number of flapping hosts
//     therefore costs only a few commands per second.
//   - When another node's breaker trips, this node's breaker becomes suspect: one probe shows
//     whether the service fails from here too. A faulty node therefore does not block the other
//     nodes, and a service that is down receives one request from each node. A breaker that has
//     seen a success in the last few seconds does not become suspect.
//   - If a breaker is open on several nodes, they probe in round-robin order. One node probes on
//     behalf of all, and if the probe fails, all of them back off. If that node starts no probe
//     within a second, because it is unreachable or has nothing to send, the next node may probe.
//   - A new critical message can trigger a probe before an open breaker's backoff has elapsed. The
//     cluster grants these early probes one at a time: see earlyProbeState.
//   - An account can ask for a probe, as a customer does after a repair: see requestedProbes.
//
// A request counts as failed as soon as it has taken Settings.Timeout, even if it is still in
// flight. A failure is ignored if another request has succeeded since the failed request started.
//
// # Files
//
//	breaker.go          the state machine of one breaker
//	registry.go         the breakers and in-flight requests of this node
//	state.go            the replicated state, including operators' overrides
//	replication.go      reports between nodes, and the order in which nodes probe
//	early_probe.go      early probes for critical messages
//	requested_probe.go  probes that accounts ask for
//	settings.go         the cluster-wide settings
//	status.go           the status that operators see
//	metrics.go          Prometheus metrics
package breaker
