// Package pace decides how fast requests may be made to a provider or a webhook receiver, from the
// responses to earlier requests. It reads no clock, does no I/O and is not safe for concurrent use.
//
// The dispatcher has a Pacer for each channel, which combines:
//
//	limiter.go            two sets of token buckets: the rate limit, which 429 responses lower,
//	                      and the retry budget, which other rejected retries lower
//	throttle.go           the configured rate, and a provider's limits for all messages
//	throttling_streak.go  detecting a provider that throttles everything
//	history.go            whether a rejection is permanent or part of an outage; it delays nothing
//
// The rate limit and the throttle look redundant, but are not. A 429 does not say whose limit was
// exceeded, so the buckets start with the narrowest Scope. An error that is known to concern the
// whole provider shows its rate, which the throttle then keeps to almost exactly.
//
// A ConcurrencyLimit learns from response times instead. The dispatcher's scheduler has one for
// each provider and each endpoint, and a HostLimit for the webhook URLs of each account and host.
// A provider of unknown size also has a LoadCeiling.
package pace
