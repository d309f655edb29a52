// Package embedded is the sink.Store and sink.Queue for an appliance without a database. It keeps
// messages in Badger, where they can be queried until their retention ends.
//
// A Store has a tree, which is read through a snapshot, and changed by one writer at a time. What
// is damaged does not stop what is done with others. Each file needs only those above it:
//
//	format.go     how keys and values look
//	tree.go       Badger, its files and their disk
//	read.go       messages as they were at one moment, lists
//	audit.go      what is missing
//	writer.go     who may write, and how a transaction is made
//	change.go     what is new; and what follows from any change
//	reports.go    what providers say of messages
//	queue.go      what still has to be sent
//	retention.go  how long it is all stored
//	store.go      how a store is opened, kept going, restored and salvaged
//
// # Keys
//
//	m last first                    → block of messages, see format.go
//	a account last first            → block: summaries of the account's messages in that block
//	f status last first             → block of one summary; only for messages that ended badly
//	r hash(client_ref) last first   → block of one summary; only for messages with a client_ref
//	n id                            → a message's state, if it has changed since it was stored
//	c account idempotency_key       → id of the message that has claimed it
//	p channel hash(provider_id) id  → nothing; only for messages with a provider's id
//	q flow id                       → nothing; only for deliveries that are ready
//	t due id                        → q flow; only for deliveries that are due later
//	o expires id                    → nothing; only for deliveries that expire
//	w sent_at id                    → nothing; only for messages whose report may still arrive
//	e channel hash(provider_id) at status
//	                                → a report that came before the provider's id was known
//	l text_until id                 → nothing; only for ended messages whose texts go first
//	u account day channel status    → how many messages have come to that status, see usageKey
//	s account address               → when and why the address was put on the suppression list;
//	                                  without an address, the number of the account's entries
//	b hash(account, to) id          → nothing; only for deliveries that suppression lists can end
//	x "head"                        → how far the store has got, see Head
//	x "held"                        → nothing; there while a restored store sends nothing
//
// A flow is: lane · account · 0 · destination · 0 · whether its deliveries were tried before (1
// byte).
//
// An id is 16 bytes and sorts by time. In c, a, u and s, the account is preceded by its length. due
// and expires are Instants, sent_at and at are Unix ms, 8 bytes each.
//
//	value:    CRC-32C (4 bytes, of the key and all that follows) · data
//	message:  seq (varint) · ms from accepted_at to the id's time (varint)
//	          · length of standing (varint) · standing · message
//	state:    standing
//	standing: length of state (varint) · state; and if it has a delivery:
//	          length of destination (varint) · destination
//	          · when it is due, 0 means at once (varint) · when it expires (varint)
//
// # Why blocks
//
// In batches of 1,000 messages of 250 bytes, a message took 18 µs of processor time with a key of
// its own and one in each of two indexes, 7 µs in a block with a key in one index, and 2 µs in
// blocks alone. So messages are written in packed blocks of some hundred, and the index that never
// changes is in blocks, too. Only what changes has keys of its own. To read one message means to
// read its block, some 20 µs; the last few blocks are kept, because neighbours are mostly read
// together.
//
// # What a crash leaves
//
// A transaction has all keys of its messages, and all that follows from a change. It is synced
// before Insert returns, because the log may then delete the messages. If a crash interrupts a
// large batch between two transactions, the first part is stored. The log repeats the batch, and
// the store recognizes that part.
//
// # Badger
//
// Package badgerfile says what must be watched in Badger. After its first error nothing is written,
// and Run returns an error. While less than MinFreeBytes are free, inserts fail as Down, and a
// store is not opened. All files are checked before Badger opens them; the tables once a day, and
// when a message is missing that an index names. Our own checksums are needed because Badger, after
// one flipped bit, has returned an empty value without an error. A damaged value is reported, and
// never deleted. A compaction that runs out of file descriptors can still lose a table, so the
// daily audit reads the messages themselves.
//
// Deleted keys stay until a merge reaches them. After a million deliveries, up to some 200,000 were
// left in an index, and Scan and Expired took up to 0.3 s to pass them on a busy machine. Both are
// called twice a minute. Wake, which is called whenever something is due, begins behind what it
// woke before.
package embedded
