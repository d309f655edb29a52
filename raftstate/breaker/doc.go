// Package breaker answers one question: may this be called now?
//
// A Gate stands before a service that can fail by itself, such as WhatsApp or the database. A Rule
// says how many failures close it, and how long it waits.
//
//	open ──Rule.Failures in a row, or barred──► closed ──wait──► one call, while all others wait for it
//	  ▲                                           ▲                  │
//	  │                                           └─────fails────────┤   each time the wait doubles
//	  └───────────────────────gets through───────────────────────────┘
//
// A closed gate is what people call an open circuit breaker. Breakers, their states and their
// settings have their usual names wherever people see them; the words for them are in status.go.
//
// # Services
//
// The gates of services are state of the group, so that every node knows a closed one, also after
// all have started again. Keeper has those of this node, and State is what the group knows of them.
// A node needs no leader to decide:
//
//   - It believes only its own calls. What has closed or opened here, it tells the group, with all
//     changes of 250 ms in one command. So hosts that come and go cost a few commands a second,
//     however many they are.
//   - If another node has closed a gate, this one doubts its own: a single call goes first, and
//     shows whether the same holds here. So a node that is ill stops nobody, and a service that is
//     down is called once by each node. A node that got through in the last seconds doubts nothing.
//   - Where a gate is closed on several nodes, they take turns. One tries for all, and if it fails,
//     all wait. If it begins no call within a second, because it is away or has nothing to send,
//     the next node may.
//   - A new critical message can have an open breaker probed before its recovery time is over. The
//     cluster grants these early probes one at a time: see earlyProbeState.
//
// A call that takes longer than Settings.Timeout counts as failed from then on, whenever it
// returns. If another call got through since it began, a failure says nothing about the service.
//
//	where a change belongs
//	gate.go      when a gate closes, waits and opens
//	state.go     what the group knows; operators' orders
//	keeper.go    the calls of this node
//	follow.go    what nodes tell each other, and whose turn it is
//	early.go     early probes for critical messages
//	status.go    what people and metrics are shown
package breaker
