// Package limiter holds accounts to their plans across a cluster, without a round of consensus for
// each request.
//
// # Promise
//
// For an account with limits {Rate, Burst, Concurrent} and a window W:
//
//   - in every interval of length W, wherever it starts, at most Rate messages
//     are accepted by all nodes together;
//   - in every interval of length d, at most Burst + d·Rate/W are;
//   - at no moment are more than Concurrent requests in flight;
//   - no day or month has more messages than its quota, by the clocks of the nodes, and no day more
//     bytes that are stored;
//   - a refused message or request uses up nothing.
//
// This is true for all nodes that reach their group. A node that has lost its group may go on
// alone, and adds at most its part of each plan: see Without the group.
//
// # Where a change belongs
//
//	limits.go           what a plan allows, constants of the protocol, its messages
//	state.go, usage.go  the replicated part: what counts, what is lent, when to come again; time
//	client.go           the node's side: which requests are let in, and how they wait
//	pass.go             a request in flight: the tokens for its messages and for what it stores
//	entry.go            what a node knows and holds of one account
//	exchange.go         its requests to the group
//	look.go             accounts that become idle, leases that end; what operators see
//	lapsed.go           leases that a node has let run out
//	local.go            without the group
//	quota.go            days and months; what clients see
//
// # How
//
// State is the replicated part, pure and the same on every node. It lends nodes tokens, one for
// each message, and slots, one for each request in flight. What a node has been lent of an account
// is its holding. Client is the node's side. It spends the holding locally, in nanoseconds, and now
// and then tells the State what it has spent since, what it still holds and what it needs.
//
// What a node holds counts as spent until the node reports otherwise. What it reports as spent
// counts from the stamp of the report, which is later than the spending. The holding of a node that
// is never heard of again counts until LeaseDuration after its last request, plus the window.
//
// A node asks for at least Rate/32, so that few messages make it ask.
//
// While there is no leader, nobody is lent anything. So a node asks for more while it still holds
// what the account usually uses there in four seconds, which is longer than an election takes. A
// client that has been active and keeps to its plan does not notice an election, with two
// exceptions: accounts that use more than 85 % of Rate, because only the rest can be held; and
// accounts for which four seconds are too large a part of the plan, with a Rate under 40, a Burst
// under a fifth of Rate, or a W far below a minute. If an account uses less than half of its plan,
// the node holds what it uses in ten seconds.
//
// # Without the group
//
// If there is no leader for ten seconds, it is no election. Until then, calls for which the node
// holds nothing wait and are not refused. Then Config.Side is Alone: the node drops its leases and
// goes by its own count, Local. That is a State of this process, with the node's part of each plan:
// Rate, Burst and Concurrent divided by the number of nodes. It has always counted what the node
// accepts, so messages that were accepted with tokens of the group count, too. For a process that
// has just started, the whole part counts as spent evenly over the window before. So a crash loop
// adds nothing, and nothing has to be stored. (In the window of a crash, a node may exceed its part
// of Rate by its part of Burst.)
//
// So in any window, at most Rate messages are accepted with what the group has lent, and at most
// Rate/n by each of the n nodes that was alone in it.
//
// If each node is to count by itself at all times, Local does that, too, with whole plans.
//
// # Why the limit holds
//
// Cluster time comes from the leader. It runs at most 0.1 % fast, and may stand still during an
// election. A token is spent between its grant and the node's own deadline, which is measured from
// before the request was first sent and is 10 % earlier than the State's. So a token counts from
// before it is spent until W·1.002 after that: the 0.2 % cover the drift of the leader's clock and
// of the clock that measures the window. Whenever a token is granted, everything that counts is
// together at most Rate, so no window has more. As for the burst, what nodes hold and what is in
// the bucket is together never more than Burst.
//
// A message counts from the moment at which it got its token. If a process stands still between
// that and the write to disk, for longer than its leases last, messages are accepted later than
// they were counted, but no more than were in flight. This needs a clock that goes on meanwhile: if
// a machine is suspended together with its clock, for longer than its leases have left, it can
// spend them a second time when it resumes.
//
// The price is rounding. A client at its limit gets less than its plan by 0.2 % for drift, half a
// sub-window (W/128) and half a report (Rate/256). Far from the limit reports are coarser (a
// sixteenth of what is left) and up to a minute late, because they are what the limits cost the
// group.
//
// # When to come again
//
// A client that is refused is told how long it takes until any node would admit it. If other nodes
// hold what it needs, that is a second at most: by then they have given back what they do not use
// (Reclaim), or the next answer says how long the window takes. What a dead node holds has to run
// out. With each command, the leader says which nodes answer it (Request.Here). In the second or
// two before it notices that a node is gone, the wait is too short.
//
// A client that has just spent the whole Rate at once is told a little more than W, because tokens
// count for a little longer: 61 s if W is a minute.
//
// # Messages lost, late, twice
//
// A node has one request under way at a time, numbered within its session, and repeats it until it
// is answered. The State answers a repeated request as it did the first time, and ignores older
// ones. A process that starts opens a new session, whose number is one higher than that of its
// node's last one. The earlier process is dead then: what it held counts as spent now, and its
// requests in flight are over. An older session is told that it is over, and gets nothing. (The
// earlier process may be alive, on a machine that is out of reach and was replaced under its
// number. It then goes on with what it holds, which is less than a node without the group may
// accept by itself.)
//
// # Limits that change
//
// Each call and each command uses the limits of the replicated plans. When these change, each node
// drops what it holds as soon as it knows of the change, and ignores earlier grants and refusals.
// What was spent stays counted. If more requests are in flight than the new plan allows, no node
// admits one until there are fewer.
//
// # Plans in shadow
//
// Everything is decided as for any other plan. What would be refused is counted, and admitted all
// the same.
package limiter
