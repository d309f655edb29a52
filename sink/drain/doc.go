// Package drain moves accepted messages from the WAL into the store.
//
//	Log.NextBatch ─► decode ─► validate ─► Stops.BeforeInsert ─► Store.Insert ─► Log.Complete
//
// # Guarantees
//
// A message is removed from the WAL as soon as the store has committed it, and never earlier. By
// then, a message that still has to be sent is also in the store's delivery queue. After a crash
// between the insert and the removal, the WAL returns the message again, and the store deduplicates
// it.
//
// Nothing is canceled in the WAL. Before every insert, and again before its retry, the journal of
// stops turns the messages that it covers into canceled records or tombstones. An entry that
// already has a state in the WAL is stored with that state.
//
// # Batching
//
// A full batch is inserted immediately. So is a message that arrives after an idle period. In all
// other cases the drain waits for the batch to fill, so that inserts start at least 8 ms apart and
// the store is busy at most half of the time. However, no message waits longer than
// Settings.BatchTimeout, except in a burst or if inserts take more than a second; see
// Drain.isTooSoonToRead.
//
// Higher load makes inserts slower, so more messages collect in each batch, until batches are full.
// With a backlog, batches grow beyond Settings.BatchSize. If the store is slow, the maximum batch
// size shrinks.
//
// Sizes are in rows (message.Message.RowCount), and Drain.countFitting applies the maximum to every
// insert, whether its messages come from the backlog or the express lane, and whether or not it is
// forwarded. An insert that fails slowly, as in a timeout, halves the maximum, and is retried in
// parts.
//
// Another node's replicas and a repair have their own maximum, which only such a failure lowers.
// They are inserted one batch at a time, so if the store is slow for each commit rather than for
// each row, smaller batches would only multiply that time.
//
// # Passing a backlog
//
// Inserting a backlog's batch can take a second. Critical messages therefore get an insert of their
// own if they were read with a full batch, and express workers insert them while all others are
// busy. Smaller batches for all messages would instead cost a distant store its throughput.
//
// The messages of quiet accounts pass in the same two ways, in a separate insert. The WAL decides
// which accounts are quiet. One express worker stays free for critical messages. The ordinary
// workers keep to the order of the WAL, so no number of quiet accounts can starve the backlog.
//
// While the WAL absorbs a burst of requests, it returns only critical messages. Inserts and
// deliveries would otherwise take the CPU time that the waiting requests need. That delays
// the other messages by at most a second.
//
// # Order
//
// Workers insert their batches concurrently, so messages can reach the store out of order. The
// drain publishes a watermark below which no account has a gap in the store, and the dispatcher
// holds back the messages to ordered endpoints until the watermark has passed them. No insert thus
// waits for another, unless they may be forwarded, share a priority and go to an ordered endpoint.
// A single message that the store rejects does not hold the watermark back.
//
// # Store outages
//
// During an outage, each worker retries its batch with exponential backoff, whenever the database's
// circuit breaker allows a request. The breaker's state is shared by all nodes.
//
// The store may also reject a whole batch for a reason other than an outage. The batch is then
// retried indefinitely with a longer backoff, and each failure is logged. The drain never drops
// messages, because only an operator may make that decision. For the same reason, an entry that
// cannot be decoded stays in the WAL.
//
// No new messages are delivered during an outage. Another node's WAL may hold a message with the
// same idempotency key, and only the store can decide which of the two messages is sent.
package drain
