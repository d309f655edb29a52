// Package wal is the log: every accepted message is in it until the store has taken it.
//
// # Promise
//
// When Append returns nil, the message is synced to disk. From then on Next hands it out, even
// after a crash, until Complete removes it. A crash can cause a message to be handed out again, but
// never to be lost. On each node IDs strictly increase and sequence numbers have no gaps, across
// restarts and clock steps.
//
// # On disk
//
// A directory holds one Badger database and a file of ours:
//
//	a span lane id   records            a block: the messages that one commit wrote to a lane,
//	                                    up to that one (block.go)
//	s id             state              of a message that was amended
//	k account 0 key  id, print, expiry  an idempotency key and the answer it was given
//	x head           seq, id, done …    the last number and ID issued, how many are complete,
//	                                    and how far the store had come by then (SetStorePosition)
//	x c chunk        bitmap             which numbers of a chunk of 8,192 are complete
//	x times          seq, time          which number came first after some times
//	x p number       zeros              fills a memtable, so that it is flushed
//
//	HIGHWATER  the highest durable number, written about once a second
//
// Each value begins with its length and a CRC-32C, which covers the key, too: a value under the
// wrong key counts as damage.
//
// # One writer
//
// One goroutine owns all writes to the database, the sequence numbers and the completions. It takes
// what is waiting in the inbox (appends, completions, amendments), writes one Badger transaction
// with one sync, and answers all requests. What belongs together is written in one transaction: a
// message with its idempotency key, or the deletion of a block with the last of its completions. So
// a crash leaves both or neither:
//
//	before the commit    nothing was acknowledged; the numbers are issued again
//	during the commit    Badger replays a transaction completely or not at all;
//	                     an unacknowledged message that is replayed is handed out
//	                     like any other, though its client got no answer
//	after the commit,    the same
//	before the answer
//	before Complete      the message is handed out again; its insert is idempotent
//
// The writer waits for nothing but the disk. Each request has a goroutine that waits for its
// answer: that of the caller or, for a group of messages from Submit, one that calls them back.
//
// If other nodes may know an idempotency key (SetRemoteKeyLookup), that goroutine asks them before it gives
// the request to the writer. So messages gather in one place, the inbox, and a group is one
// question, too. Messages without a key have groups of their own, and wait for no question.
// Only the lines of a batch come gathered already: package httpapi says why.
//
// # Integrity
//
// Badger is watched, not trusted: package badgerfile says why, and what that takes.
//
//   - The completions say which numbers must be there. Before Badger touches its files, Open
//     reads them itself (inspect.go): every checksum, and every block. It compares the messages
//     with the completions, and these with the high-water mark. If anything is missing, it
//     names it and refuses (*CorruptError), with everything as it was. Verify does the same, and
//     Salvage makes a new log of what can be read.
//   - The log fails if a commit fails, if Badger logs an error, or if a message can't be read back.
//     Then nothing more is acknowledged, and Config.Fatal ends the process. Appends stop well
//     before the disk is full.
//   - If the disk hangs, the commit waits, but its callers do not: they are told that the outcome
//     is unknown, and new requests are refused (stall in disk.go).
//
// # Where a change belongs
//
// A Log has parts, each with its own state and lock:
//
//	log.go          settings, clock, whether the log has failed; Open and Close
//	operations.go   what callers have written (Append, Submit, Complete, Amend); metrics
//	inbox.go        inbox: where requests wait for the writer, and messages gather in groups
//	keys.go         keys: idempotency keys on their way; SetRemoteKeyLookup, Contest and Repeat
//	writer.go       writer: the goroutine that commits
//	block.go        what stands on disk, byte by byte
//	completions.go  contents: which messages are complete, and how far the log has come
//	prefetch.go     prefetch: what Next hands out, and in which order
//	readback.go     what callers look up (Lookup, Find)
//	disk.go         space: is the disk full? stall: does it answer? upkeep: the regular duties
//	inspect.go      what Open checks
//	salvage.go      verify, salvage, back up and restore
//	copies.go       copies of other nodes' logs; blocks that are kept when complete (Done, Drop)
package wal
