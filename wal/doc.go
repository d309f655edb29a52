// Package wal is the write-ahead log that holds every accepted message until the store has it. A
// message is "complete" once it has been drained to the store and passed to Log.Complete.
//
// # Guarantees
//
// When Append returns nil, the message is synced to disk. From then on NextBatch returns it, even
// after a crash, until Complete removes it. A crash can cause a message to be returned again, but
// never to be lost. On each node, IDs strictly increase and sequence numbers have no gaps, across
// restarts and clock steps.
//
// # On-disk layout
//
// The WAL directory contains a Badger database and the file HIGHWATER, which records the highest
// durable sequence number about once a second. The database has these keys:
//
//	a BUCKET PRIORITY ID   a block: messages of one priority from one commit (block.go)
//	r ID                   marks a replica of another node's block as retained (retained.go)
//	s ID                   a message's state, if it was canceled in a WAL before format version 5
//	k ACCOUNT 0 KEY        an idempotency key: message ID, fingerprint and expiry
//	xhead                  the checkpoint: last sequence number and ID, number of complete
//	                       messages, clock reading and store position
//	xc CHUNK               a bitmap of the complete messages among 8,192 sequence numbers
//	xtimes                 a sparse index from time to sequence number
//	xp N                   padding that fills a memtable to force a flush
//
// Each value starts with its length and a CRC-32C. The checksum covers the key as well, so a value
// under the wrong key is detected as corrupt.
//
// # Disk space
//
// Idempotency keys grow with the rate of messages times their TTL, whatever the backlog is. They
// therefore count only toward Limits.MinFreeDiskBytes. Everything else also counts toward
// Limits.MaxDiskBytes. Badger's own compactions free most space; maintenance.go frees the rest.
//
// # Group commit
//
// A single writer goroutine owns all database writes, the sequence numbers and the completion set.
// It takes the queued requests (appends, completions, replicas), writes them in one Badger
// transaction with one sync, and then wakes their callers. Related changes share a transaction, so
// a crash leaves both or neither: a message and its idempotency key, or a block's last completion
// and its deletion. The crash cases are:
//
//	before the commit    Nothing was acknowledged, and the sequence numbers are reused.
//	during the commit    Badger replays the transaction completely or not at all. A replayed
//	                     message is delivered as usual, although it was never acknowledged.
//	after the commit,    The message is delivered, although it was never acknowledged.
//	before the response
//	before Complete      NextBatch returns the message again; inserting it is idempotent.
//
// The writer blocks only on the disk. Each request has a goroutine that waits for its result:
// normally the caller's own. For a batch of messages, it is the goroutine that runs their
// callbacks. Submit and the Append methods fill the same batches.
//
// If an idempotency key may have been used outside this WAL, the waiting goroutine calls the
// RemoteIdempotencyLookup before passing the request to the writer. Messages are thus batched
// only in the request queue, and each batch needs only one remote lookup. Messages without a key go
// into separate batches and never wait for a lookup, unless they arrive in one call with messages
// that have keys. Do not give each caller its own lookup: a burst of retries then overloads the
// database, the lookups time out, and the retries are accepted as new messages.
//
// # Integrity
//
// The WAL does not rely on Badger to detect data loss; package badgerfile explains why.
//
//   - The completion set determines which sequence numbers must be present. Before Badger touches
//     its files, Open reads them directly (inspect.go) and verifies every checksum and every block.
//     It compares the messages with the completion set, and the checkpoint with the high-water
//     mark. If any data is missing, Open describes the loss in a *CorruptError and modifies
//     nothing. Verify runs the same checks, and Salvage builds a new WAL from the readable data.
//   - The WAL fails permanently if a commit fails, if Badger logs an error, or if a message cannot
//     be read back. Nothing is acknowledged after that, and Config.OnFatal terminates the process.
//     Appends are rejected well before the disk is full.
//   - If the disk hangs, the commit keeps waiting, but its callers time out with an unknown
//     outcome, and new requests are rejected (stall.go).
//
// # Files
//
//	log.go          Log; Open, Close and the failed state
//	config.go       Config, Limits and the Badger options
//	operations.go   write operations: Append, Submit, Complete
//	queue.go        requestQueue: batches requests for the writer
//	idempotency.go  idempotency key reservations and lookups
//	writer.go       writer: the goroutine that commits
//	batch.go        batch: the contents of one transaction
//	block.go        the encoding of message blocks
//	format.go       keys, checksummed values and the checkpoint
//	completions.go  drainedSeqSet: which sequence numbers are complete
//	contents.go     contentSummary: last checkpoint, block sizes and the time index
//	prefetch.go     prefetchBuffer: NextBatch and its ordering
//	express_lane.go expressLane: quiet accounts' messages, which may pass a backlog
//	read.go         reads from the database: LookupMessage, FindByPayload
//	client_ref_index.go
//	                clientRefIndex: FindByClientRef
//	delivery_backlog.go
//	                counts of undrained messages by channel and by account
//	replicas.go     replicas of other nodes' blocks
//	retained.go     retainedSet: blocks that stay although the store has their messages
//	diskspace.go    diskSpaceMonitor: rejects appends when the disk limit is reached
//	key_tables.go   keyTables: the disk space of idempotency keys
//	stall.go        stallDetector: rejects appends when the disk hangs
//	maintenance.go  maintenanceRunner: periodic tasks and space reclamation
//	timeline.go     monotonicTimeline: a monotonic clock that survives restarts
//	inspect.go      the integrity checks that Open runs
//	salvage.go      Verify and Salvage
//	backup.go       Backup and Restore
//	metrics.go      Prometheus metrics and Stats
package wal
