// Package limiter enforces the rate limits and quotas of accounts' plans across a cluster, without
// a round of consensus for each request.
//
// # Guarantees
//
// For an account with limits {Rate, Burst, MaxConcurrent} and a window W:
//
//   - in every interval of length W, wherever it starts, all nodes together accept at most Rate
//     messages;
//   - in every interval of length d, they accept at most Burst + d·Rate/W messages;
//   - at no moment are more than MaxConcurrent requests in flight;
//   - no day or month, by the clocks of the nodes, exceeds its message quota, and no day exceeds
//     its storage quota;
//   - a rejected message or request consumes nothing.
//
// These guarantees cover all nodes that can reach a quorum. A node that has lost quorum may
// continue on its own and additionally accept up to its share of each plan: see "Loss of quorum".
//
// # Files
//
//	limits.go         the limits of a plan, rejection reasons, protocol constants
//	protocol.go       the requests and responses between Client and State
//	state.go          the replicated state machine: sessions and grants
//	usage.go          the replicated usage of one account; the retry-after calculation
//	clock.go          cluster time
//	client.go         the node's side: admits requests, and waits for grants
//	permit.go         an admitted request, with its message and storage tokens
//	account_state.go  the node's state for one account
//	account_table.go  the node's accounts; lease renewal and eviction
//	lease.go          the node's view of a lease; demand estimation
//	exchange.go       the node's requests to the cluster
//	wait.go           waiting for responses
//	local.go          enforcement without the cluster
//	period.go         daily and monthly quotas
//	headroom.go       the part of each limit that low-priority messages leave unused
//	import.go         moving the usage of quotas to another cluster
//	quota.go          the remaining allowance that API clients see
//	status.go         the usage and status that operators see
//	metrics.go        Prometheus metrics
//
// # Leases
//
// State is the replicated state machine, deterministic and the same on every node. It grants nodes
// tokens, one for each message, and slots, one for each request in flight. The tokens and slots
// that a node holds for one account are its lease. Client is the node's side. It spends from the
// lease locally, in nanoseconds, and periodically reports to the State how much it has spent since
// the last report, how much it still holds and how much it needs.
//
// Leased tokens count as spent until the node reports otherwise. Tokens reported as spent count
// from the timestamp of the report, which is later than the spending. The lease of a node that
// never reports again counts until LeaseDuration after its last request, plus the window.
//
// A node requests at least Rate/32 tokens at a time, so that most messages need no lease request.
//
// No leases are granted while there is no leader. A node therefore requests more tokens while it
// still holds four seconds of the account's usual demand on that node. That is longer than an
// election takes. An API client that has been active and stays within its plan does not notice an
// election, with two exceptions: accounts that use more than 85 % of Rate, because only the
// remainder can be prefetched; and accounts for which four seconds are too large a part of the
// plan, with a Rate under 40, a Burst under a fifth of Rate, or a W far below a minute. If an
// account uses less than half of its plan, the node holds ten seconds of demand.
//
// # Headroom
//
// Low-priority messages may not use the last tenth of Rate, of Burst and of each quota
// (HeadroomOf), so that an account's bulk traffic does not lock out its urgent messages. The State
// grants neither tokens for such messages nor prefetches of a node that has them from this
// headroom, and computes a separate Retry-After for them. Leased tokens have no priority. A node
// that was granted tokens from the headroom therefore withholds as many from low-priority messages.
//
// Once only the headroom is left, a node that still gets low-priority messages has no prefetched
// tokens, and each of its urgent messages waits for a lease request. The node could otherwise hold
// the tokens that an urgent message needs on another node. Low-priority messages do not make the
// other nodes return their tokens of a quota then.
//
// # Loss of quorum
//
// Ten seconds without a leader are treated as a loss of quorum rather than an election. Until then,
// requests for which the node holds no tokens wait and are not rejected. After that,
// Config.LeaseSource returns LeaseSourceLocal: the node drops its leases and obtains new ones from
// its LocalServer. A LocalServer is an unreplicated State with the node's share of each plan: Rate,
// Burst and MaxConcurrent divided by the number of nodes. It counts all messages that the node
// accepts, including those accepted with tokens from the cluster. A process that has just
// started assumes that its whole share was spent evenly over the preceding window. A crash loop
// therefore gains nothing, and nothing has to be persisted. (In the window of a crash, a node may
// exceed its share of Rate by its share of Burst.)
//
// So in any window, at most Rate messages are accepted with tokens from the cluster, plus at most
// Rate/n by each of the n nodes that was without quorum in that window.
//
// If limits are configured to be enforced per node, the LocalServer is used at all times, with
// undivided plans.
//
// # Why the limit holds
//
// Cluster time comes from the leader. It runs at most 0.1 % fast, and may stop during an election.
// A token is spent between its grant and the node's own deadline, which is measured from before the
// request was first sent and is 10 % earlier than the State's deadline. So a token counts from
// before it is spent until W·1.002 after it is spent: the 0.2 % covers the drift of the leader's
// clock and of the clock that measures the window. Whenever a token is granted, all counted tokens
// add up to at most Rate, so no window exceeds Rate. Likewise, leased tokens and the tokens in the
// bucket never add up to more than Burst.
//
// A message counts from the moment at which it acquired its token. If a process is paused between
// that moment and the write to disk, for longer than its leases last, messages are accepted later
// than they were counted, but only as many as were in flight. This requires a clock that keeps
// running during the pause: if a machine is suspended together with its clock, for longer than its
// leases have left, it can spend them a second time when it resumes.
//
// The guarantees cost throughput. An API client at its limit loses 0.2 % of its plan to clock
// drift, plus half a sub-window (W/128) and half a report (Rate/256). Far from the limit, reports
// are coarser (a sixteenth of the remaining tokens) and up to a minute late, because every report
// costs the cluster a Raft command.
//
// # Retry-After
//
// A rejected API client is told how long it must wait until any node would admit it. If other nodes
// hold the tokens or slots that it needs, the delay is at most a second: by then those nodes have
// returned the excess (Client.ReturnUnusedLeases), or the next response gives the delay that the
// window requires. The lease of a dead node has to expire instead. With each command, the leader
// lists the nodes that it can reach (Request.ReachableNodes). In the second or two before the
// leader detects that a node is down, the reported delay is too short.
//
// An API client that has just spent the whole Rate at once is told to wait a little more than W,
// because spent tokens count for a little longer than W. If W is a minute, the delay is 61 s.
//
// # Lost, late and duplicate requests
//
// A node has one request in flight at a time, numbered within its session, and retries it until it
// gets a response. The State returns the original response for a duplicate request, and ignores
// older requests. A starting process opens a new session, whose number is one higher than that of
// its node's last session. The previous process is then assumed dead: its leased tokens count as
// spent at that moment, and its slots are freed. A request from an older session is granted
// nothing, and the response says that the session has ended. (The previous process may be alive, on
// an unreachable machine that was replaced under the same node ID. It then continues with its
// existing leases, which are less than a node without quorum may accept on its own.)
//
// # Plan changes
//
// Every admission decision and every command uses the limits of the replicated plans. When the
// limits change, each node drops its lease as soon as it learns of the change, and ignores earlier
// grants and rejections. Spent tokens stay counted. If more requests are in flight than the new
// plan allows, no node admits another until enough of them have finished.
//
// # Idle accounts
//
// Applying a request touches only the accounts that the request names. The owner of a State deletes
// the records of idle accounts separately, with IdleAccounts and DeleteIdleAccounts.
//
// # Shadow mode
//
// A plan in shadow mode is evaluated like any other plan. Requests and messages over its limits are
// counted, but admitted anyway.
package limiter
