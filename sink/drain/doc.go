// Package drain moves accepted messages from the log into the store.
//
//	log.Next ─► decode ─► check ─► store.Insert ─► log.Complete
//
// # Promise
//
// A message leaves the log only when the store has it, and then at once: if it still has to be
// sent, it also stands in the store's queue. After a crash before that, the log hands the message
// out again. If the store has it already, the store recognizes it.
//
// # Batches
//
// A full batch is inserted at once, and so is a message that comes after a quiet time. Otherwise
// inserts begin at least 8 ms apart, and keep the store busy for at most half of the time, but no
// message waits for more than Tuning.BatchTimeout. The more messages come, the longer inserts take,
// so the more come together, until batches are full. They grow further with the backlog, and
// shrink if the store is slow.
//
// # While the store is down
//
// Each worker tries its batch again, at growing intervals, as far as the store's gate allows that;
// the nodes share it. If the store refuses a whole batch for another reason, the batch is tried
// again slowly and for ever, and the log says so: only an operator may decide to drop messages. So
// an entry that can't be decoded stays in the log, too.
//
// Nothing new is sent in the meantime. A message with an idempotency key may also stand in another
// node's log, and only the store can decide which of the two is sent.
package drain
