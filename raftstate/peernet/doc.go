// Package peernet is how the nodes of a group reach each other: each has one port, which takes
// calls over HTTP. Raft uses it, too.
//
// With certificates, both sides prove which node they are. Without them, nodes believe each other,
// which is for loopback only. Each request says which node asks, which one it means, and to which
// group the asking node belongs:
//
//	Forebay-From, Forebay-To   numbers of nodes
//	Forebay-Raft-Cluster       an id; empty if the node has no state
//
// So a node notices if an address now belongs to another one, and nodes of different groups do not
// talk to each other. An empty node answers no call, and may make only those in Config.Open.
//
//	where a change belongs
//	calls, how they are refused   net.go
//	certificates                  certs.go
package peernet
