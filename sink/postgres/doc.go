// Package postgres is the sink.Store on PostgreSQL 13 and newer.
//
//	where a change belongs; each file needs only those above it
//	what an error means                  faults.go
//	connections, repeated calls          config.go, database.go
//	the columns of a message             migrations/, row.go
//	what clients and operators ask       list.go
//	partitions, retention, usage         retention.go
//	who sends from a queue               owner.go
//	which copy of the database is used   history.go
//	changes, and what follows from them  transaction.go: callbacks, deliveries, announcements
//	what still has to be sent            queue.go
//	what became of messages              reports.go
//	health, the schema                   watch.go
//	from the log into the tables         store.go
//
// The tables are defined in migrations/, with the reasons. Nothing depends on the state of a
// session: there are no temporary tables, LISTEN, session locks or session settings. So pgbouncer
// works in transaction mode.
//
// # Transactions
//
// Every call is a transaction (database.do). The server limits the time of its statements and the
// silence of its client, so a node that is lost soon loses its locks; and no statement may read a
// whole table.
//
// Whatever changes messages uses owner.transact. It makes the change, writes in the same
// transaction what follows from it (callbacks and deliveries), and announces it when it is durable.
// After a crash or a lost answer, a transaction has taken effect completely or not at all. The
// caller repeats it, with the same result.
//
// Transactions lock messages before deliveries. A message has a delivery exactly as long as it is
// open: accepted, scheduled, queued or sending. Both change together.
//
// # What a transaction costs
//
// With a few rows, little of the server's time goes into the rows. For one webhook, nearly half of
// it went into parsing and planning; the rest is mostly opening the indexes of a partition, and
// the commit. So the inserts whose plans never change are in a procedure, whose plans the server
// keeps.
// Statements on messages are planned each time, as only then are the other partitions left out.
// That makes recording an outcome dearer than inserting a message, and so the dispatcher gathers
// outcomes for longer than the drain gathers messages. BenchmarkLatency in appliance measures both.
//
// What is left is mostly the price of any durable transaction. On a machine where an insert of two
// webhooks costs the server 1.35 ms, a commit alone costs 0.4. Two ways were tried that bring it to
// 1.15: preparing every statement on direct connections, and one procedure for the whole insert,
// outside a transaction block. The first needs a second way to work behind a pooler. The second
// needs a third way to insert, which messages with a key or an e-mail address can't take.
//
// # Rows that can't be read or written
//
// Somebody may change rows by hand, make rules against some, or run a newer version beside this
// one. Whatever works on many rows goes on without the one that can't be read (query) or written
// (halve), and the log names it. If its message still has to be sent, the delivery moves to queue
// 0, which nobody owns. An appliance that starts tries it again.
//
// # Insert
//
// A batch claims its idempotency keys first. Messages that do not get their key are stored as
// duplicates. If the database refuses a batch because of a row, the batch is halved until that row
// is alone, and the message is stored as failed, without its texts. If it refuses even that, the
// message stays in the log.
//
// # Changes
//
// The dispatcher knows the state of a message, and one statement writes the new state over it. If
// the message has another state by then, because a report came first or the answer to the same call
// was lost, it is locked and read, and the two are merged. Reports are merged in the same way. They
// end a delivery if they prove that the message was sent.
//
// # Queues and their owners
//
// A queue is sent from by one start of an appliance, its owner, which raises beat every 5 s. Once
// 15 s have passed since it sent the last beat that got through, it begins no attempt. Others take
// the queue over when they have seen the same beat for 15 s plus the owner's longest attempt, so no
// message is under way at both. Time in which they could not ask does not count. An appliance that
// starts takes back the queues of its data directory, without waiting.
//
//	begin ──► owns a queue ──(silent)──► another owns it ──(empty)──► gone
//	            ▲                            │
//	            └── next write: a new queue ◄┘
//
// Whoever inserts or postpones deliveries reads the row of their queue FOR KEY SHARE, and checks
// the owner; a take-over locks the row FOR UPDATE. So nothing changes behind the new owner's back.
// A process that has lost its queue learns that from its next beat or write, and makes a new one.
// Outcomes that it still records count, but the deliveries stay as the new owner has them.
//
// # Time
//
// Two messages compete for an idempotency key if they were accepted less than Tuning.IdempotencyTTL
// apart, no matter when they arrive here. So a claim is kept for that long after the message was
// accepted, or after it was made if that was later.
//
// A partition is dropped when its last day ended more than Tuning.Retention ago, and none of its
// rows was stored since then: a backlog that arrives late is kept for as long as other messages.
// The numbers of its messages are kept for good. So a node that comes back with an old log, or with
// copies of one, can't insert any of these messages again.
//
// # When the database is down
//
// Every call fails with a *sink.UnavailableError, and the caller repeats it. If an operator has to act, the log
// says from time to time what to do. Run ends only for causes that can't pass: a schema from a
// newer version, a server that is too old, or an encoding other than UTF-8.
package postgres
