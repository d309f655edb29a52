// Package outbox is `forebay relay`: it posts the rows of an application's table forebay_outbox to
// the public API. The application inserts them in its own transactions, so a message exists exactly
// when the order does that it is about.
//
//	where a change belongs
//	the table, and the statements on it   schema.sql, outbox.go
//	the request, and what answers mean    post.go
//	whose turn it is, and who waits       relay.go
//
// In a round, each account that has rows gets a turn. A turn is one short transaction: it locks
// some rows, posts one after the other, and deletes those that were accepted. An account that is
// refused for now gets no turn for a while, so nobody waits in a transaction, or for somebody
// else's limit. No position in the table is remembered, since rows commit in any order.
//
// A row is deleted only after its 202. If a relay dies between the two, the row is posted again,
// and the appliance recognizes its id, which is the Idempotency-Key. That is why rows are not
// posted as a batch: there, keys come from line numbers.
package outbox
