// Package raftstate is the state that all nodes of a cluster share: accounts, plans and API keys,
// limits and breakers. Raft (hashicorp/raft) replicates it. A single appliance is a group of one
// and works in the same way.
//
// # If there is no leader
//
// `forebay cluster status` shows what Group.Status says. Waits names the nodes that are missing, or
// says what to do. The log has the same text at once and then every minute, in lines that begin
// with "raft:". These are the reasons, and where they are decided:
//
//	it has no state, and waits     founding.go: see Empty nodes
//	it is not a member             readiness.go, judge: the leader says so
//	the group has no leader        readiness.go, checkQuorum: see Without a quorum
//	other nodes have newer data    peers.go, newer
//
// # Promise
//
// A change is on the disks of a majority before its method returns without an error, and all nodes
// come to the same state. ErrUnknownOutcome means that the change may or may not have been made.
// After any other error it was not made. A command that is repeated after a lost answer may be
// applied twice: the first time counts, and the second changes nothing.
//
// Access.Authenticate reads a state in memory that lacks at most one applied command. While the log
// is still being applied after a start, it answers ErrNotReady and not "unknown key": clients must
// not be told that their keys are bad because the appliance has only just started.
//
// # Where a change belongs
//
// The parts stand in an order in which each needs only those before it.
//
//	storage/ peernet/              the directory; the network between the nodes
//	account/ endpoint/ limiter/    the rules: pure state, and what each node does by itself
//	gate/ history/
//	fsm.go, command.go             the replicated state, its commands and its snapshots
//	replica.go                     raft on this node: who leads, who votes
//	peers.go                       what this node hears of the others
//	transport.go                   raft's calls between nodes
//	shared.go                      reading the state, and the way of a change to the leader
//	readiness.go                   whether this node serves, also without a leader
//	members.go                     adding and removing nodes, votes, handing over the leadership
//	access.go                      accounts, keys and operators; the secrets of accounts
//	endpoints.go                   where the events of accounts go
//	settings.go                    the configuration that all nodes share, and plans
//	limits.go                      leases of the limiter
//	database.go                    the copy of the database that the group follows
//	founding.go, backup.go         how an empty node enters a group; backups
//	stopped.go                     what a stopped node asks the others before it begins anew, or goes on without them
//	group.go, status.go, config.go opening, running and closing it all; what operators see
//
// A crash leaves either the old or the new root page of the log's file, so a command that was
// answered is there. Each command has a checksum of its own (see command.go).
//
// # What ends the process
//
// Config.Fatal is called, at most once, when going on would be worse than stopping: after a failed
// write to the log, or when this node's copy of an entry is damaged, which the other nodes have
// whole.
//
// A disk that hangs does not end the process. The node waits for it, and another one leads
// meanwhile (transport.go). A command does not end it either: the leader checks it before it
// proposes it, and if it cannot be carried out all the same, all nodes skip it and log that.
//
// During an upgrade, nodes of two versions run together. Each command says which version of the
// program knows it, and the leader proposes only what all members know (checkVersionSupported). If a node is
// later replaced by an older program, that does not start on a log it cannot read, and does not
// store entries that it cannot read.
//
// # Several nodes
//
// One port takes all calls between the nodes (peernet). With mutual TLS, a certificate says which
// node calls. Raft dials nodes by their number. Their addresses stand in raft's list of members:
// each node sends its own with its pings, and the leader writes it down. So a node that has moved
// is found again, unless a majority moves at the same time.
//
// Any node takes changes. A follower passes them to the leader, and only the leader stamps them
// with cluster time (limiter.Clock). Its clock goes on from the last stamp that was applied, and is
// good for one term. A change returns once this node's own state has it, so the caller finds it
// here.
//
// Each call, also of raft, is checked: the certificate says which node calls, and the group's state
// whether that node is still a member. Other nodes may only ask to be let in.
//
// A node serves once it has what the leader had committed when the node first asked. It stops when
// the leader says that it is not a member. New members have no vote until they have caught up. With
// two voters of which one has never been there, there would be no majority.
//
// # Without a quorum
//
// A node that has had no leader for ten seconds goes on with what it knows (readiness.go). After a
// start, that is what its snapshot and its whole log say, since raft applies only what a leader
// says is agreed upon. Nothing can be changed meanwhile, so a key that was revoked elsewhere still
// works there.
//
// # Empty nodes
//
// A node without a state is empty: it is new, or its disk was replaced. It has forgotten how it
// voted. hashicorp/raft would let it vote again, and a few such nodes would elect a leader that
// knows none of the accounts. So an empty node does not start raft. It asks the nodes in
// ClusterConfig.Peers, and their answers decide (founding.go):
//
//	one has a state      its leader takes away this node's vote, if it had one; only then does raft start here
//	all are empty        the node with the newest state from a backup founds the group, or else the one with the lowest number;
//	                     the others are members without a vote, and join it like any empty node
//	one has a state and  it gets this node's vote, which it needs to lead, if its state is not older than theirs;
//	the rest backups     else an operator has to make it begin anew
//	else                 the node waits, and Status says for whom: a majority of empty nodes decides nothing
//
// A group begins with a snapshot: an empty one, that of a backup, or the state of the last node of
// a lost group. Its indexes begin behind those of that state and not below the clock's
// milliseconds. So of any two states, the newer has the higher index.
//
// Each group gets an id when it is founded, and every connection carries it: nodes of different
// groups do not talk to each other. Recover gives the group a new id, since the nodes that it
// leaves behind could still elect a leader.
//
// # Versions
//
// hashicorp/raft stays at 1.7.3: 1.8.0 needs go-metrics 0.7, which has dropped the package that
// raft-boltdb 2.3.1 imports.
//
// Both versions have a data race that the tests sometimes show with -race: the leader reads a
// member's ID (updateLastAppended) while it writes down the member's new address, and the same ID
// with it.
package raftstate
