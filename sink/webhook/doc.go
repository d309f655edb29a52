// Package webhook is the channel that posts messages to HTTPS addresses. Status callbacks use it
// too.
//
// Requests are signed according to Standard Webhooks 1.0.0. webhook-id is the message's id and the
// same for all attempts, so that a receiver can recognize duplicates; webhook-timestamp is the time
// of the attempt. For a day after an account's secret was rotated, requests carry two signatures.
//
// Addresses come from clients, and may be hostile:
//
//   - the IP address is checked after name resolution and for each connection (see guard), with a
//     proxy, too. So nothing is gained by a name that resolves to another address the second time;
//   - redirects are not followed, and proxy settings in the environment are ignored;
//   - at most 16 KiB of headers and 64 KiB of body are read, within the timeout of the
//     call; if the answer is longer, the connection is closed;
//   - of an answer, only the status and Retry-After are passed on.
//
// Once the status has arrived it counts, whatever is wrong with the rest of the answer: see
// connection.
//
// classify.go decides what an answer means. health.go decides how long an endpoint
// may fail before it is switched off, and who is told before that.
package webhook
