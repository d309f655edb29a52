// Package outbox implements `forebay outbox`, a poller for the transactional outbox pattern: it
// posts the rows of an application's forebay_outbox table to the public API. The application
// inserts the rows in its own transactions, so a message exists if and only if the change that it
// reports, such as an order, was committed.
//
//	schema.sql, outbox.go  the table and the SQL statements
//	post.go                the API request and the interpretation of responses
//	poller.go              the polling loop and fairness between accounts
//
// In each round, every account with pending rows gets one batch. A batch is one short transaction
// that locks some rows, posts them one at a time, and deletes those that were accepted. An account
// whose request is temporarily rejected is paused for a while, so the poller never waits inside a
// transaction and one account's rate limit does not delay the others. The poller keeps no cursor
// into the table, because rows can commit in any order.
//
// A row is deleted only after its 202 response. If the poller dies in between, the row is posted
// again, and Forebay deduplicates it because the row's ID is the Idempotency-Key. This is why the
// batch API is not used: it derives idempotency keys from line numbers.
package outbox
