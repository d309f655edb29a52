// Package embedded implements sink.Store and sink.Queue for a node that runs without PostgreSQL. It
// stores messages in Badger, where they can be queried until their retention period ends.
//
// Readers use a snapshot of the Badger database, and one writer at a time changes it. A corrupt
// value does not block operations on other messages.
//
//	store.go        Store: opening, background maintenance, reading the checkpoint
//	config.go       Config
//	database.go     Badger's options and files, free space, health, backups
//	format.go       the encoding of keys, values and blocks
//	index.go        the index keys that are derived from a message
//	read.go         snapshots, lookups and lists
//	budget.go       the byte limit of a read, and loading content
//	writer.go       the write lock, transactions, state changes and their side effects
//	insert.go       inserts from the WAL, idempotency keys
//	queue.go        the delivery queue
//	time_index.go   finding the deliveries that are due or have expired
//	backlog.go      counting the deliveries
//	pending.go      reading the deliveries of one account or destination
//	interruption.go which deliveries may have been sent without a record
//	reports.go      delivery reports from providers
//	suppression.go  suppression lists
//	stops.go        following the journal of stops
//	verify.go       sequence number queries and the check of the queue, for verification
//	retention.go    retention and erasure
//	compaction.go   giving the space of deleted messages back to the file system
//	restore.go      restoring a backup and salvaging a corrupt store
//	export.go       reading the store for its move to PostgreSQL, and deleting it afterward
//
// # Keys
//
//	m last first                    → a block of messages; see format.go
//	a account last first            → a block of summaries of the account's messages in that block
//	f status last first             → a block of one summary; see isIndexedStatus
//	r hash(client_ref) last first   → a block of one summary; only for messages with a client_ref
//	F account status last first     → as f, for the searches of one account
//	R account hash(client_ref) last first
//	                                → as r, for the searches of one account
//	n id                            → the message's state, if it has changed since the insert
//	c account idempotency_key       → the ID of the message that holds the key
//	p channel hash(provider_id) id  → empty; only for messages with a provider ID
//	g resend_of hash(to) id         → empty; only for resends
//	q subqueue id                   → empty; only for ready deliveries
//	d subqueue id                   → empty; only for deferred deliveries
//	T group due id                  → q subqueue; only for deferred deliveries
//	O group expires id              → empty; only for deliveries that expire
//	t due id, o expires id          → as T and O, if last written before format version 3
//	w sent_at id                    → empty; only for messages that await a delivery report
//	e channel hash(provider_id) at status
//	                                → a report that arrived before its provider ID was recorded
//	l text_expires_at id            → empty; only for finished messages whose content expires
//	u account day channel status    → the number of messages with that status; see usageKey
//	s account address               → when and why the address was added to the suppression list;
//	                                  without an address, the number of entries on the list
//	s account address 0             → the address's entries that are not plain; see scopedEntry
//	k provider 0 address 0 account  → empty; only for entries that a STOP has added
//	K key                           → for a recent START (sink.OptIn); from format version 5 on,
//	                                  when it arrived (Unix µs, varint)
//	h hash(via, to) account id      → empty; only for messages with a SentThrough. A WhatsApp
//	                                  message that was sent before release 0.10.0 has none
//	b hash(account, to) id          → empty; for each recipient of a suppressible delivery
//	x "head"                        → the Checkpoint
//	x "paused"                      → when delivery was paused (Unix ns); absent unless paused
//	x "released"                    → the last interruption; present only after a clean shutdown
//	x "stoplists", x "stopmessages" → one of sink.StopPositions (8 bytes) · cluster ID; from
//	                                  format version 5 on
//	z number                        → expired padding that fills a memtable; see flushMemTable
//
// A delivery is the queue entry of a message that still has to be sent. A subqueue is a queue of
// deliveries, encoded as: priority · account · 0 · destination · 0 · retry flag (1 byte). A group
// is encoded as: priority · account · 0 · kind (1 byte; see retryGroup).
//
// An ID is 16 bytes and sorts by time; last and first are the IDs that bound a block. In c, a, u,
// s, h, F and R keys, the account is prefixed with its length. due and expires are
// message.NodeInstant values, and the other times are Unix milliseconds; each takes 8 bytes.
//
//	value:    CRC-32C of the key and the data (4 bytes) · data
//	message:  seq (varint) · ms from accepted_at to the ID's timestamp (varint)
//	          · length of mutable (varint) · mutable · encoded message
//	state:    mutable
//	mutable:  length of state (varint) · encoded state; and if the message has a delivery:
//	          length of destination (varint) · destination
//	          · due time, or 0 if ready (varint) · expiry time (varint)
//	          · 1 if those times are indexed under T and O (varint), or nothing
//
// # Why messages are stored in blocks
//
// In batches of 1,000 messages of 250 bytes, a message cost 18 µs of CPU time with its own key plus
// a key in each of two indexes, 7 µs in a block plus a key in one index, and 2 µs with blocks only.
// Messages are therefore written in compressed blocks of a few hundred, and so is the account
// index, which never changes. Only mutable data has individual keys. Reading one message means
// decoding its block, which takes about 20 µs. The last few blocks are cached, because neighboring
// messages are usually read together.
//
// # Isolation between accounts
//
// Whatever an account can trigger reads only keys that start with its own prefix, or that belong to
// its own messages. An iterator must be limited to that prefix too, because Badger reads ahead and
// silently skips any number of tombstones. sinktest.RunIsolationSuite checks every such operation.
//
// # Memory
//
// Reading a message decompresses its block, but decodes only its envelope. Only
// snapshot.loadContent decodes the content, and it takes a byte limit. A change of state has a key
// of its own, so writing a changed envelope back cannot lose content.
//
// # Crash safety
//
// A transaction contains all keys of its messages and all side effects of its changes. It is synced
// before Insert returns, because the WAL may then delete the messages. If a crash interrupts a
// large batch between two transactions, only the first part is stored. The drain then retries the
// whole batch from the WAL, and the store recognizes the messages that it already has.
//
// # Badger
//
// Package badgerfile documents the Badger failure modes that need guarding against. After Badger's
// first error, nothing more is written, and Run returns an error. While the disk has less than
// MinFreeBytes free, inserts fail with a *sink.UnavailableError, and a closed store is not opened.
// Values carry their own checksums, because Badger has been observed to return an empty value
// without an error after a single flipped bit. A corrupt value is reported and never deleted. A
// compaction that runs out of file descriptors can still lose a table, so the daily verification
// reads the messages themselves.
//
// Before Badger opens, a node checks the manifest, the log files, and the index and last block of
// each table, after a crash as after a clean shutdown. The rest of a table is checked before a read
// or a compaction first uses it. All tables are checked a minute after the start, once a day, and
// when an index refers to a missing message. With the patch for Badger, every read also checks the
// blocks that it uses. Once a table has failed a check, every read and write fails, including those
// in progress. No compaction replaces that table, and the store does not open with it again.
//
// Badger builds each table in a buffer that never shrinks, and keeps up to eight for reuse. A
// buffer normally grows to four memtables, but to 256 MiB when the newest tables are merged. Most
// of that space is never used, yet it counts as memory pressure, because Badger could fill it at
// any moment. Large messages therefore need a memory limit of 512 MiB or more.
//
// Tombstones remain until a compaction removes them. After a million deliveries, up to about
// 200,000 tombstones were left in one index, and ScanSubqueues took up to 0.3 s to skip them on a
// busy machine. It runs twice a minute. MarkDueDeliveriesReady and ListExpired, which run far more
// often, avoid that cost; see timeIndex.
package embedded
