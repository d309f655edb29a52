// Package drain moves accepted messages from the WAL into the store.
//
//	Log.NextBatch ─► decode ─► validate ─► Store.Insert ─► Log.Complete
//
// # Guarantees
//
// A message is removed from the WAL as soon as the store has committed it, and never earlier. If it
// still has to be sent, it is then also in the store's delivery queue. After a crash between the
// insert and the removal, the WAL returns the message again, and the store deduplicates it.
//
// # Batching
//
// A full batch is inserted immediately, as is a message that arrives after an idle period.
// Otherwise inserts start at least 8 ms apart and keep the store busy at most half of the time, but
// no message waits longer than Settings.BatchTimeout. Higher load makes inserts slower, which in
// turn makes batches larger, until they are full. With a backlog, batches grow beyond
// Settings.BatchSize; if the store is slow, they shrink.
//
// # Store outages
//
// Each worker retries its batch with exponential backoff, whenever the database's circuit breaker
// allows it. The breaker's state is shared by all nodes. If the store rejects a whole batch for any
// other reason, the batch is retried indefinitely with a longer backoff and each failure is logged,
// because only an operator may decide to drop messages. For the same reason, an entry that cannot
// be decoded stays in the WAL.
//
// No new messages are delivered during an outage. A message with an idempotency key may also be in
// another node's WAL, and only the store can decide which of the two is sent.
package drain
