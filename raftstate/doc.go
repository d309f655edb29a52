// Package raftstate holds the state that all nodes of a cluster share: accounts, plans, API keys,
// endpoints, rate limits, circuit breakers and the journal of stops. The state is replicated with
// hashicorp/raft. A standalone node is a single-member cluster and runs the same code.
//
// # Diagnosing a node without a leader
//
// `forebay cluster status` prints Node.Status. Its WaitingFor field names the missing nodes or says
// what to do. The same text is logged immediately and then once a minute, in lines that begin with
// "raft:". These are the possible reasons, and the code that detects each:
//
//	the node has no state          bootstrapper.bootstrapOrJoin; see "Empty nodes"
//	the node is not a member       readinessTracker.reevaluateReadiness, from the leader's response
//	the cluster has no leader      readinessTracker.checkQuorum; see "Without a quorum"
//	the leader has not reached it  readinessTracker.checkQuorum; a starting node stays unready
//	other nodes have newer state   peerSet.anyHasNewerState
//	the node is incompatible       peerSet.checkSelfCompatible; see "Format versions"
//
// # Guarantees
//
// When a method that changes the state returns without an error, the change is on the disks of a
// quorum, and all nodes converge on the same state. ErrUnknownOutcome means that the change may or
// may not have been applied. After any other error it was not applied. A command that is retried
// after a lost response may be applied twice; the first application takes effect and the second is
// a no-op.
//
// AccessControl.Authenticate reads an in-memory state that lags by at most one applied command.
// While the Raft log is still being replayed after startup, it returns ErrStateNotReady rather than
// "unknown key": clients must not be told that their keys are invalid just because the node has
// restarted.
//
// The Raft log is a bbolt file, whose commits are atomic even in a crash, so an acknowledged
// command is never lost. Each command also has its own checksum (see command.go).
//
// # Code layout
//
// Each layer depends only on the layers listed before it.
//
//	storage/ peernet/              the Raft directory; RPCs between nodes
//	rejection/ roster/             the error for rejected commands; status types
//	secret/                        the types of stored secrets, and their encryption
//	table/                         maps that charge accounts for memory, and enforce limits
//	account/ endpoint/ limiter/    the pure state machines, and the node-local logic around them
//	breaker/ fence/ fairshare/ heapsize/ stop/
//	fsm.go, command.go             the Raft FSM, its commands and its snapshots
//	raft_server.go                 the local Raft instance: leader, members and voters
//	peers.go                       pings, and the last known status of the other nodes
//	lag.go                         detecting members that do not catch up
//	transport.go                   the raft.Transport
//	replicated_state.go            reading the state, and proposing commands through the leader
//	readiness.go                   whether this node serves requests, with or without a leader
//	members.go                     membership changes, promotion to voter, leadership transfer
//	access.go                      accounts, API keys, operators and webhook secrets
//	platforms.go                   the callback URLs, signing secrets and plans of platforms
//	rotation.go                    rotating the signing secrets of accounts and platforms
//	endpoints.go                   the accounts' webhook endpoints
//	encryption.go                  encrypting commands; re-encrypting the state, purging old values
//	settings.go                    cluster-wide settings and plans
//	limits.go                      the rate limiter's leases
//	expiry.go                      deleting expired tombstones, idempotency keys and usage
//	database.go                    fencing: which copy of the database the cluster uses
//	stops.go                       the journal of stops; purging erased data from the Raft files
//	conflicts.go                   changes to endpoints and credentials that a restore has undone
//	permissions.go                 changes to permissions, which a restore must keep
//	state_copy.go, import.go       reading the state for an export; adding exported objects
//	bootstrap.go, backup.go        how an empty node enters a cluster; backup and restore
//	upgrade.go                     finalizing an upgrade; detecting incompatible nodes
//	offline.go                     safety checks before a stopped node is wiped or recovered
//	node.go, config.go             opening, running and closing a Node
//	status.go, metrics.go          what operators see
//
// # Fatal errors
//
// Config.OnFatal is called, at most once, when continuing would be worse than exiting: after a
// failed write to the Raft log, or when an entry is corrupt on this node but intact on the other
// nodes.
//
// A stalled disk is not fatal. The node waits for the disk, and another node takes over as leader
// in the meantime (transport.go). A bad command is not fatal either. The leader validates each
// command before proposing it, and if the command still cannot be applied, all nodes skip it and
// log an error.
//
// # Format versions
//
// The state holds the cluster's format version (see package compat). A new cluster starts at the
// newest version that the bootstrapping node supports; a restored or recovered cluster keeps the
// version of its state. Node.FinalizeUpgrade raises the version, after every member has
// responded and supports the new one. Until then, newer kinds and fields of commands are rejected
// (command.setVersion), and a snapshot must contain nothing that is newer than state.Version.
//
// Each command and snapshot carries the version that a binary needs in order to read it. For the
// command that finalizes an upgrade, that is the new version. A node raises Config.Format before it
// stores, replays or applies either, and a binary that is too old stops instead of skipping them.
// Config.Format can therefore be ahead of the state: if the leader fails after storing the finalize
// command, nodes may be unable to roll back although the command was never committed. Finalizing
// again completes the upgrade. Old commands and snapshots stay readable in all later releases.
//
// If the state is older than the binary supports, the leader proposes that command itself, for the
// oldest supported version. Every member thus takes the steps in upgradeSteps at the same index.
//
// Open fails if the version on the node's disk is too new, or if it is too old and a peer still runs
// at such a version. Any other incompatible node keeps running, but package peernet rejects its
// RPCs, so it cannot join, vote or raise the cluster's version. Such a node learns the reason from
// the rejections, reports it in Status, and does not serve from its local state.
//
// # Multi-node clusters
//
// One port carries all RPCs between nodes (package peernet). With mutual TLS, the client
// certificate identifies the calling node. Raft dials nodes by node ID, and their addresses are
// kept in the Raft configuration. Each node sends its address with its pings, and the leader
// updates the configuration when the address changes. A node that has moved is therefore found
// again, unless a majority moves at the same time.
//
// Any node accepts changes. A follower forwards them to the leader, and only the leader stamps them
// with cluster time (limiter.Clock). The leader's clock resumes from the last applied timestamp and
// is valid for one term. A change returns once the local FSM has applied it, so callers read their
// own writes.
//
// Every RPC, including Raft's, is authorized: the certificate identifies the caller, and the Raft
// configuration says whether the caller is still a member. Non-members may only ping, ask to join,
// and compare their accounts with the leader's.
//
// A node starts serving once it has caught up with the state that the leader had at their first
// contact. It stops serving when the leader reports that the node is not a member. New members are
// non-voters until they have caught up, because a cluster of two voters has no quorum if one of
// them has never started.
//
// # Without a quorum
//
// A node that has had no leader for ten seconds keeps serving from its local state (readiness.go).
// After a restart, the local state is the snapshot plus the entire Raft log, replayed outside of
// Raft, because Raft applies only entries that a leader has reported as committed. Nothing can be
// changed in the meantime, and a key that was revoked on the other nodes still works on this one.
// A restarted node does not begin to serve this way while a leader responds to its pings.
//
// # Empty nodes
//
// A node without Raft state is called empty: it is new, or its disk was replaced. An empty node has
// lost its record of past votes. hashicorp/raft would let it vote again, and a few such nodes could
// elect a leader that has none of the accounts. An empty node therefore does not start Raft. It
// pings the nodes in ClusterConfig.Peers and acts on their responses (bootstrap.go):
//
//   - If a peer has state and a leader, the leader demotes this node to a non-voter, if it was a
//     voter. Only then does this node start Raft.
//   - If all peers are empty, the node with the newest restored backup bootstraps the cluster; the
//     lowest node ID breaks a tie. The others become non-voters and join like any empty node.
//   - If one peer has state and all other nodes have restored backups, that peer needs this node's
//     vote to become leader. It gets the vote if its state is not older than the backups. Otherwise
//     an operator has to wipe the peer's state.
//   - In any other case the node waits, and Status names the nodes that it waits for. A majority of
//     empty nodes never decides anything.
//
// A cluster starts from a snapshot: an empty state, a backup, or the state of the last surviving
// node of a lost cluster. Its Raft indexes start above the index of that state, and no lower than
// the current Unix time in milliseconds. Of any two states, the newer therefore has the higher
// index, and the positions of stops keep increasing. That assumes a correct clock, and fewer than
// 1,000 log entries a second on average over the cluster's life.
//
// A cluster gets an incarnation ID when it is bootstrapped, and every RPC carries that ID: nodes of
// different incarnations reject each other's requests. RecoverCluster assigns a new incarnation ID,
// because the nodes that it leaves behind could still elect a leader of their own.
//
// # Dependency versions
//
// hashicorp/raft stays at 1.7.3: 1.8.0 needs go-metrics 0.7, which has dropped the package that
// raft-boltdb 2.3.1 imports.
//
// Both Raft versions have a data race that the tests sometimes report with -race: the leader reads
// a member's ID (updateLastAppended) while it stores the member's new address, along with the
// unchanged ID.
package raftstate
