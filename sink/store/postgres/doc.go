// Package postgres implements sink.Store and sink.Queue on PostgreSQL 13 and newer.
//
//	store.go         Store and its constructor
//	config.go        Config, URL validation and pool configuration
//	database.go      the connection pool, transactions and retries
//	search.go        finding a usable server among the hosts and addresses of the URL
//	sockets.go       closing the connections to a server that does not respond in time
//	cancel.go        cancellation of running statements
//	dialthrottle.go  backoff between connection attempts
//	errors.go        error classification and remedies for operators
//	monitor.go       startup and health checks
//	xmin.go          detection of old transactions, which keep vacuum from removing rows
//	schema.go        the list of migrations, and which databases a release can use
//	migrate.go       applying migrations; migrations/README.md explains how to add one
//	index.go         migrations that build an index without blocking writes
//	fencing.go       rejection of stale copies of the database
//	adoption.go      inspection of a database before an operator adopts it
//	journal.go       the access journal, which reveals the changes that a restore has undone
//	owner.go         queue ownership, heartbeats and database ownership
//	interruption.go  which deliveries may have been sent without a record
//	row.go           the mapping between messages and columns
//	read.go          reading messages within a byte limit
//	transaction.go   state changes and their side effects: callbacks, deliveries, hooks
//	insert.go        inserts from the WAL
//	idempotency.go   claims on idempotency keys
//	queue.go         reading the delivery queue
//	time_index.go    sharing the due and the expired deliveries among accounts
//	expiry.go        the search for expired deliveries
//	predecessor.go   finding an ordered endpoint's earlier deliveries in other queues
//	pending.go       reading the deliveries of one account or destination
//	record.go        recording the outcomes of delivery attempts
//	reports.go       delivery reports from providers
//	suppression.go   suppression lists
//	stops.go         following the journal of stops
//	list.go          lookups and searches for clients and operators
//	fallback.go      canceling and advancing fallback messages
//	count.go         counting the messages with a client_ref
//	lookup.go        lookups by ID and by provider ID, which concurrent callers share
//	usage.go         usage counts
//	verify.go        sequence number queries for verification
//	partition.go     creation of partitions
//	retention.go     periodic maintenance, retention and erasure
//	sweeper.go       deleting the messages in expired partitions
//	import.go        copying and verifying an embedded store
//	import_state.go  the progress of the import, and which operations must wait for it
//	import_reads.go  lookups, which may need messages that are not imported yet
//
// The migrations define the tables and explain their design. Nothing depends on session state:
// there are no temporary tables, LISTEN commands, session-level locks or session-level settings.
// The store therefore works behind pgbouncer in transaction mode.
//
// # Transactions
//
// Every operation runs in a transaction (database.runTx). The server limits both the duration of
// each statement and the idle time within the transaction, so the locks of a failed node are soon
// released. No statement may scan a whole table.
//
// Every operation that changes messages uses ownershipManager.updateMessages. That method applies
// the change, writes its side effects (callbacks and deliveries) in the same transaction, and calls
// the hooks once the transaction is durable. After a crash or a lost response, a transaction has
// taken effect either completely or not at all. The caller retries the operation and gets the same
// result.
//
// A commit that is canceled or terminated while it waits for a synchronous standby becomes visible
// without that standby. A retry that finds its change already made must therefore write or lock a
// row, or use sink.WithDurableReads, so that its own commit waits.
//
// A delivery is a message's row in the deliveries table (the send queue). It exists exactly as long
// as the message is pending: accepted, scheduled, queued or sending. Both rows always change
// together, and a transaction locks the message's row before the delivery's row.
//
// A transaction that changes suppression lists first locks their rows in suppression_counts, in the
// order of the accounts (see queueListLocks). AdvanceLists locks its position before those rows, and
// locks no message.
//
// # Connections
//
// Inserts, the dispatcher, lookups of idempotency keys and maintenance may use the whole pool (see
// sink.WithReservedConnections). All other transactions share half of it, rounded up. Their
// operations' names are the tenants of a fairshare.Pool, so a flood of one operation leaves room for
// the others too.
//
// # Memory
//
// Messages are read by two functions. loadContent takes a byte limit, and is the only one that
// returns content. queryEnvelopes returns envelopes, up to sink.MaxBatchBytes. An UPDATE never
// copies content from a record, so writing a changed envelope back cannot lose any.
//
// One suppression or report can concern any number of messages. Its transaction changes the first
// 1,000, or fewer at the byte limit, and further transactions change the others. After a crash or
// an outage in between, they stay unchanged until the client or the provider repeats its request,
// which has not succeeded.
//
// # Query plans
//
// The planner's statistics are often wrong. The deliveries table goes from empty to millions of
// rows within minutes. While an old transaction is open, ANALYZE finds the table empty although its
// indexes are full of dead entries, and a scan of a whole index then looks as cheap as one lookup.
// Each frequent statement is therefore written so that only one way of reading a table is possible:
//
//   - Sequential scans and bitmap scans are disabled (see beginSQL). The lookup in the only GIN
//     index enables bitmap scans for one statement.
//   - A large table is never joined, because the planner could read the whole table first. The
//     statement uses "id = ANY(…)", or a LATERAL subquery with LIMIT or OFFSET.
//   - Only one index matches the statement's conditions. Most indexes are partial, and a statement
//     implies only the predicate of the index that it needs. A list instead asks for an order that
//     only one index provides (see listIndex).
//
// TestCostDoesNotDependOnStatistics checks these rules, and TestCostDoesNotDependOnOtherAccounts
// checks that an account's statements read no other account's rows. No plan can avoid the dead
// entries within the range that a statement scans, such as the head of a subqueue. Frequent
// searches therefore resume where they ended (see timeIndex), and an alert names the old
// transaction (see oldestTransactionSQL).
//
// # Transaction cost
//
// In a transaction with few rows, most of the server's time is fixed overhead. For a single
// webhook, parsing and planning took nearly half of the time; most of the rest goes to opening the
// indexes of a partition and to the commit. The inserts whose query plans never change are
// therefore in a stored procedure, for which the server caches the plans. Statements on the
// messages table are planned on every execution, because only then does the planner prune
// partitions. Recording an outcome thus costs more than inserting a message, which is why the
// dispatcher batches outcomes for longer than the drain batches messages. BenchmarkLatency in
// package appliance measures both.
//
// The remaining cost is mostly that of any durable transaction. On a machine where inserting two
// webhooks costs the server 1.35 ms, the commit alone costs 0.4 ms. Two alternatives were measured
// that reduce the total to 1.15 ms: preparing every statement on direct connections, and running
// the whole insert as one procedure outside a transaction block. The first needs a second code path
// for connection poolers. The second needs a third insert path, which messages with an idempotency
// key or an email address cannot use.
//
// # Rows that cannot be read or written
//
// An operator may edit rows by hand, add constraints or triggers that reject some rows, or run a
// newer version of Forebay alongside this one. An operation on many rows skips and logs a row that
// cannot be read (queryRows) or written (bisectOnRejection). If the row's message still has to be
// sent, its delivery is quarantined in queue 0, which has no owner. The next node that starts
// retries the quarantined deliveries.
//
// # Inserts
//
// A batch first claims its idempotency keys. A message whose key is already claimed is stored as a
// duplicate. If the database rejects a batch because of one row, the batch is bisected until that
// row is isolated, and the message is stored as failed, with its content columns empty. If the
// database rejects even that row, the message stays in the WAL.
//
// # State changes
//
// The dispatcher knows the current state of a message, so a single statement can overwrite it with
// the new state. The status may have changed in the meantime, because a delivery report arrived
// first or because the operation is a retry after a lost response. In that case the row is locked
// and read, and the two states are merged. Delivery reports are merged in the same way. A report
// that proves that the message was sent also removes the message's delivery.
//
// # Queue ownership
//
// Only one process, the queue's owner, starts attempts for the deliveries of a queue. The owner
// increments the queue's heartbeat every second, and starts no attempt once its lease has expired.
// Another process takes the queue over once it has seen the heartbeat unchanged for longer than the
// lease, or once the owner has released the queue. Package failover has the times. An attempt of the
// previous owner may still be in flight then; see "Crash recovery" in package dispatch. Time during
// which the observer could not query the database does not count. A starting node immediately
// reclaims the queues that belong to its data directory. In a cluster, it also creates a queue for
// its new deliveries.
//
//	start ──► owned ──(no heartbeat)──► taken over ──(empty)──► deleted
//	            ▲                           │
//	            └── next write: new queue ◄─┘
//
// A transaction that inserts or reschedules deliveries locks the queue's row FOR KEY SHARE and
// checks the owner, and a takeover locks the row FOR UPDATE. The previous owner therefore cannot
// insert or reschedule deliveries after the takeover. A process that has lost its queue detects the
// loss at its next heartbeat or write, and creates a new queue. Outcomes that it records late still
// update the messages, and a final outcome still deletes the delivery, but the remaining deliveries
// keep the schedule that the new owner has for them. Its other changes are dropped: see
// dropStaleDecisions.
//
// # A slow database
//
// A durable commit can take longer than the lease on a queue: it waits for the sync in progress,
// for its own, and for the synchronous standby. A health check therefore waits for none for long.
//
// A heartbeat commits asynchronously. That gives up two things, and each has a replacement:
//
//   - A crash or a failover can lose a heartbeat whose lease is still running. The other nodes
//     start their counts over whenever a check fails or finds another server. Only a crash that a
//     node does not notice at all can lead to an early takeover, with the same effect as attempts
//     that are in flight.
//   - A primary that a standby has replaced can still take heartbeats. A heartbeat is therefore
//     asynchronous only if the cluster has just confirmed the database, and its lease counts from
//     that confirmation. Any switch is later, and a takeover waits for longer than the lease. Without
//     a confirmation, as on a node without a quorum, the heartbeat commits durably.
//
// While commits are slow, a durable heartbeat would outlast its own lease and hold up the checks. For
// failover.Target after the last confirmation, which covers a Raft election, the heartbeats then
// stay asynchronous. They keep other nodes from taking the queue, but do not extend the lease.
//
// Epochs and takeovers always commit durably. An epoch that is visible before it is durable would
// be confirmed. After a crash, the current database would look like a stale copy. After a stall of
// fence.MaxFailoverLag, so would a standby that has every acknowledged commit. The monitor leaves a
// slow commit to the server (see awaitCommit), and a later check reads the result.
//
// The epoch thus shows whether the database still commits. While the epoch stands still, each check
// searches for the primary again, because a name or a proxy may lead to its successor by now. After
// txTimeout, the database counts as down, and the heartbeats stop. Only a new epoch or another server
// ends that state. A starting node waits up to txTimeout for each commit, and then searches again.
//
// # Expiry
//
// Two messages compete for an idempotency key if they were accepted less than
// sink.Settings.IdempotencyTTL apart, no matter when they reach the database. A claim therefore
// expires one TTL after the message was accepted or the claim was inserted, whichever is later.
//
// A partition expires once its last day ended more than sink.Settings.Retention ago. It is then
// dropped, unless one of these messages pins it:
//
//   - a pending message, together with its event and that event's other deliveries
//   - a scheduled message whose send_at is after sink.SendAtCutoff
//   - a message that was stored within the retention period, so that a backlog that is drained late
//     is kept as long as other messages
//
// The other rows of a pinned partition are deleted in batches, by a sweep that is repeated daily.
// Their space returns to the file system only when the partition is dropped.
//
// A sweep first saves all of the partition's sequence numbers. They are kept permanently, so that a
// node that comes back with an old WAL or WAL replica cannot insert deleted messages again, and so
// that verification starts after the partition.
//
// # Importing an embedded store
//
// A node that had an embedded store copies it in batches. Each batch commits together with the
// node's row in the table imports, which is the only record of progress. A crash, a lost response
// or a failover therefore neither skips nor repeats a batch.
//
//	live data     see sink.ImportSource.ReadLiveData; verifies each batch    the store is down
//	history       copies all other messages                                  lookups import on demand
//	verification  compares every message with its row
//	verified      waits until fencing rejects any database without the copy, then deletes the source
//
// The node is the only member of its cluster until the source is deleted (see package recovery and
// cluster.Admin), so no other node uses the database during an import.
//
// A database takes one copy from each node. If the node returns to its embedded store, both stores
// change, and neither records what it has deleted. A merge could thus restore a lifted suppression
// or send a message again. The source's version no longer matches, and the store stays down until
// the operator gives up one of the two.
//
// # When the database is down
//
// Every operation fails with a *sink.UnavailableError, and the caller retries. If an operator has
// to act, the remedy is logged periodically. Run returns an error only for permanent causes: a
// schema that this release does not support (compat.ErrIncompatible), a server that is too old, or
// an encoding other than UTF-8.
//
// Only the health monitor looks for a server (see serverSearch). The pool tries first the server
// that the monitor has found. The monitor closes the pool's sockets when it finds a different
// server, and when it marks the database as down for lack of a response. No operation thus waits
// for its timeout on a dead machine.
package postgres
