// Package peernet implements RPCs between the nodes of a cluster. Each node listens on one HTTP
// port, which also carries Raft's traffic.
//
// With certificates, both sides authenticate each other through mutual TLS. Without certificates,
// nodes trust each other's headers, which is meant for loopback addresses only. Each request names
// the sender, the intended recipient and the sender's cluster:
//
//	Forebay-From, Forebay-To   node IDs
//	Forebay-Incarnation        the incarnation ID; empty if the sender has no Raft state
//
// A node therefore notices when an address has been reassigned to another node, and nodes of
// different clusters reject each other's requests. An empty node (one without Raft state) rejects
// all RPCs, and may call only the paths in Config.NonMemberRPCPaths.
//
// # Format versions
//
// Every request and response says what its sender runs (see package compat):
//
//	Forebay-Format-Version                         the sender's current format version
//	Forebay-Format-Oldest, Forebay-Format-Newest   the range that the sender's binary supports
//
// If either node cannot run at the other's version, the request is rejected with CodeIncompatible
// before a handler runs. Otherwise the receiver of a request or response raises its own version to
// the sender's before it reads the body, but only if the sender is a member of the same cluster
// incarnation. The bodies of Config.NonMemberRPCPaths must therefore contain nothing whose encoding
// depends on the format version. An empty node is also rejected if its version is higher than the
// cluster's.
//
// Receivers ignore unknown headers and unknown JSON fields, and respond to an unknown path with
// CodeUnknownRPC. A release may therefore add a field without a new format version, provided that
// ignoring the field is harmless. Raft commands, Raft snapshots and WAL changes are the exceptions:
// they are stored as they arrive, so any change to them needs a new format version.
//
// # Code layout
//
//	versions.go checking and raising the format version
//	net.go      the client, the server and authorization
//	certs.go    generating and verifying certificates
//	errors.go   errors and their codes
package peernet
