package sink

import "context"

type durableReadsKey struct{}

// WithDurableReads returns a context whose store calls succeed only if what they have read is as
// durable as a write. With PostgreSQL, that costs a commit for each transaction.
//
// It is for a request that may find its change already made. A write that has failed with an
// unknown outcome can be visible although a power loss, or a failover to a synchronous standby,
// would undo it.
//
// Store.FindByProviderID, whose callers share a query, does not support it.
func WithDurableReads(ctx context.Context) context.Context {
	return context.WithValue(ctx, durableReadsKey{}, true)
}

// NeedsDurableReads reports whether ctx derives from WithDurableReads.
func NeedsDurableReads(ctx context.Context) bool { return ctx.Value(durableReadsKey{}) != nil }
