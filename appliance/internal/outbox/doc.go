// Package outbox implements `forebay outbox`, a poller for the transactional outbox pattern: it
// posts the rows of an application's forebay_outbox table to the public API. The application
// inserts the rows in its own transactions, so a message exists if and only if the change that it
// reports, such as an order, was committed.
//
//	poller.go             the polling loop and fairness between accounts
//	schema.sql, table.go  the table and the SQL statements
//	row.go                a row and its remaining time to live
//	submitter.go          batching, and what each response of the API means for a row
//	errors.go             the errors that end the poller
//
// In each round, every account with pending rows gets one batch. A batch is one short transaction
// that locks some rows, posts them, and deletes those that were accepted. An account whose request
// fails or is temporarily rejected is paused for a while, so the poller never waits inside a
// transaction and one account's trouble does not delay the others. The rejection of a low-priority
// row pauses only the rows of that priority. The poller keeps no cursor into the table, because rows
// can commit in any order.
//
// # Order and duplicates
//
// A row is deleted only after Forebay has accepted it. If the poller dies in between, the row is
// posted again, and Forebay deduplicates it because the row's ID is the idempotency key. A
// message that Forebay could not replicate counts as accepted only once Forebay's database has it.
//
// Three rules keep an account's rows in order. An advisory lock admits one batch of the account at
// a time, even if a dead poller's transaction is still open. A batch has one request in flight at a
// time. Forebay halts a request at its first temporarily rejected row, even while it is still
// processing the same rows for a dead poller.
//
// # Errors
//
// An error that concerns one row is written to the row's problem column. An error that retrying
// cannot fix ends the poller; see configError. Every other error is logged and retried.
package outbox
