package sink

import "context"

type reservedConnectionsKey struct{}

// WithReservedConnections returns a context whose store calls may use every database connection.
// All other calls together get half of them. It is for the work that moves messages toward their
// recipients, which must limit its own concurrency.
func WithReservedConnections(ctx context.Context) context.Context {
	return context.WithValue(ctx, reservedConnectionsKey{}, true)
}

// HasReservedConnections reports whether ctx derives from WithReservedConnections.
func HasReservedConnections(ctx context.Context) bool {
	return ctx.Value(reservedConnectionsKey{}) != nil
}
