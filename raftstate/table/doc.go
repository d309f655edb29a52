// Package table stores the part of the replicated state that grows with the number of accounts and
// with their activity. Keeping all such data in a Map enforces two rules in one place:
//
//   - Every entry is charged to an account, in bytes of heap. A Ledger adds up the charges, and
//     rejects a write that would exceed the account's limit or the cluster's limit.
//   - No operation takes longer because a Map is large, apart from a B-tree's logarithm. That
//     includes Clone, so taking a snapshot does not delay commands.
//
// # Limits
//
// A Map has three methods for writing, because not every write may fail:
//
//	Put             optional data, such as another endpoint
//	PutWithReserve  data that messages or security depend on: a new account, a key's new secret
//	PutUnchecked    writes that must succeed, and whose total size is bounded
//
// The reserve is a quarter on top of each limit. Accounts that fill the cluster with endpoints
// therefore cannot keep a new account from sending its first message. A write that does not
// increase an entry's charge always succeeds, and so does Delete.
//
// # Determinism
//
// All nodes must agree on whether a write is rejected. A charge therefore depends only on the
// lengths in a value and on the value's type, and never on capacities or on measurements. A node
// that has loaded a snapshot computes the same charges as a node that has applied every command.
package table
