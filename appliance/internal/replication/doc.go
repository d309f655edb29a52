// Package replication keeps a replica of each message on another node until the store can no
// longer lose the message.
//
// # Guarantees
//
// A message is synced to disk on two nodes before its 202 response. The only exception is a node
// for which no other node can act as the follower: the node keeps accepting messages, marks each
// response with the header Forebay-Replicas: 1, and replicates the messages as soon as it has a
// follower again. Replication is off with buffer.replicas: 1, and in a cluster of one node.
// Once two nodes have a message, it reaches the store even if either node is lost permanently. That
// also holds if the database fails over to a lagging standby at the same time.
//
// # Design
//
// Each node owns its WAL. The owner's Replicator sends all changes of that WAL to one other node, its
// WAL follower (unrelated to Raft followers). The follower writes the replicas to its own WAL, next
// to its own messages: see wal.Log.ApplyReplicaChanges.
//
// Once the store has a block's messages, whichever node has inserted them, the replica is retained
// like the follower's own blocks. From then on it belongs to recovery.Retainer, which deletes it
// later, or stores it again after a failover.
//
// Replicas are orphaned if their owner is lost (Follower.isLost), or has lost its own copies.
// A Follower drains orphaned replicas to the store. The store identifies each message by its ID and
// ignores duplicates, so two nodes may insert the same message, and need not agree on which of them
// does. While the store is down, the follower also replicates orphans to its own follower, so that
// they do not exist on only one node.
//
// # Failure cases
//
//   - The follower fails, is slow or is full: another node becomes the follower and receives the
//     whole backlog. The former follower is told to delete its replicas of the backlog as soon as it
//     responds again.
//   - The owner restarts with its WAL: it continues where it left off, and drains its messages to
//     the store itself.
//   - The owner restarts with an older WAL: it lacks the newest messages, which the follower drains
//     to the store.
//   - The owner restarts without a WAL: the follower drains all replicas to the store. The owner
//     learns that they exist (Replicator.HasReplicasOfPreviousWAL), and does not reuse their
//     sequence numbers.
//   - The owner or the follower crashes before it has synced a message: the other node may have a
//     message for which no client got a response. That message is stored and delivered.
//   - A message is canceled: its replicas do not change. Whichever node inserts the message checks
//     the journal of stops first. If a follower may have drained it earlier, it is stored as maybe
//     sent (Replicator.MayBeStoredByPeer).
//
// # Performance
//
// Two replicas cost a second sync and one RPC for about every 40 messages. When three nodes and
// their clients share two processors, 100 connections reach three quarters of the throughput of a
// single replica (BenchmarkReplicas). The ratio was two thirds before commits were paced to the
// follower's latency (Replicator.OnWALCommit). Two optimizations were measured in that setup and
// rejected: a custom protocol instead of HTTP gains 2 %, and concurrent RPCs gain nothing.
package replication
