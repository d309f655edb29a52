// Package failover holds the timeouts that decide how long a failure delays messages.
//
// After any single failure, critical messages must flow again within Target. A stall of up to
// MaxStall must not count as a failure. Each timeout lies between the two, and the test of this
// package checks the relations that the comments give.
//
//	what has failed      who notices        after             what happens
//	a node               every other node   QueueTakeover     one of them takes over its queue
//	                     its WAL follower   ReplicaTakeover   the follower stores its messages
//	a node's disk        the node           DiskTimeout       its clients move to other nodes
//	the database         every node         DatabaseLease     a promoted standby may replace it
//
// A process whose place is taken has stopped starting new work by then: its lease is shorter
// than the others' wait.
package failover

import "time"

const (
	// Target is the longest that a single failure may delay a critical message. For the database,
	// it counts from when a server is writable again.
	Target = 10 * time.Second
	// MaxStall is the longest pause of a disk or a process that must cause no takeover.
	MaxStall = 2 * time.Second

	// HeartbeatInterval is how often a node renews each of the leases below, and how often it
	// checks those of other nodes.
	HeartbeatInterval = time.Second
	// MaxBackoff is the longest wait between two attempts to reach the database. It adds to the
	// time that a recovery takes.
	MaxBackoff = time.Second

	// QueueLease is how long after sending a heartbeat the owner of a delivery queue may start
	// attempts. It outlasts a heartbeat that is delayed by MaxStall.
	QueueLease = 4 * time.Second
	// QueueTakeover is how long another node must see no heartbeat before it takes the queue. It
	// exceeds QueueLease, and lies between two checks, so that their jitter does not matter.
	QueueTakeover = 4500 * time.Millisecond
	// OrderedDelay is how long after such a takeover the queue's messages to ordered endpoints
	// wait. The silent node stored batches concurrently, so earlier messages may be missing until
	// it forwards them, or until its WAL follower stores the replicas.
	OrderedDelay = 3 * time.Second

	// ReplicaLease is how long after a response from its WAL follower a node may assume that the
	// follower has left the replicas alone.
	ReplicaLease = 3 * time.Second
	// ReplicaTakeover is how long a node must be silent and unreachable before its WAL follower
	// stores the replicas. It exceeds ReplicaLease by more than the duration of one request.
	ReplicaTakeover = 4500 * time.Millisecond

	// DatabaseLease is how long after its last renewal the current database still counts as in use,
	// so that no other copy may replace it. It outlasts a renewal that is delayed by MaxStall.
	DatabaseLease = 4 * time.Second

	// DatabaseTimeout is how long a health check waits for each response of the database. It exceeds
	// MaxStall, and one such wait in a check does not let QueueLease expire. A node needs
	// HeartbeatInterval, DatabaseTimeout, a second to cancel the check, and MaxBackoff to give up on
	// a silent server; the sum must be well below Target.
	DatabaseTimeout = 2500 * time.Millisecond

	// DiskTimeout is how long a commit of the WAL may take before the node rejects messages and
	// reports that it is not ready. It exceeds MaxStall, and leaves time for a load balancer to
	// notice and for the client to retry.
	DiskTimeout = 4 * time.Second
)
