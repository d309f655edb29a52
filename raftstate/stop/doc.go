// Package stop is the journal of stops. A stop is a cancellation, an erasure, or a change to a
// suppression list, including the keywords STOP and START.
//
// Once a stop is acknowledged, no attempt starts that it forbids, whatever happens to the store or
// to any one node. Raft keeps the recent stops in order. The store keeps the whole lists, and how
// far it has followed the journal (sink.StopPositions). A failover or a restore sets those positions
// back together with the effects, so there is no recovery mode.
//
// # Rules
//
// This package is the pure state machine. Its users follow six rules:
//
//  1. Record a stop first. Respond once the reachable nodes have applied it.
//  2. Call Journal.Match before each insert and each attempt. A cancellation decides at once. A
//     matching address means that the lists must be brought up to its position and then read.
//     Wherever else the store applies the lists to a message, they must have Journal.LastLift.
//  3. The lists follow the journal in order, in transactions that also move their position.
//  4. The leader sweeps the store for the messages that a stop still covers, and then moves the
//     other position.
//  5. A STOP whose accounts are unknown stays open. Until a START, it applies to each account that
//     is about to send to that person through that provider.
//  6. Without a quorum, write to the store, and record the stop later (Stop.IsLate). A START or a
//     removal is never recorded late.
//
// # Bounds
//
// The journal keeps a stop for 72 hours of cluster time, within Commit.MaxBytes. It drops only
// finished stops (Add.Finished). When it is full, the largest account loses its oldest stops,
// cancellations before list changes. Journal.GapsAfter reports the losses. If an account loses a
// START or a removal before the shared number loses the open STOP, that STOP applies to it again.
//
// Unfinished stops cannot be dropped, so new ones are refused instead (shareSet.hasRoomFor). All
// accounts together may fill half of the journal with them, and each as much as it leaves free of
// that half. Accounts with few stops have another quarter in reserve. Erasures may fill seven eighths.
//
// # Erasure
//
// A Forget, or a Cutoff that erases, takes the personal data out of earlier stops, which keep their
// positions. Each node then rewrites its Raft files; see Journal.IndexToPurge.
package stop
