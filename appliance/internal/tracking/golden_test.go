package tracking

import (
	"testing"

	"forebay/appliance/test/testenv/golden"
	"forebay/wal/compat"
)

// The golden test of package appliance records the shapes of this package's RPCs.
func TestGoldenFormat(t *testing.T) {
	golden.Check(t, compat.V1, func(g *golden.File) {
		g.Value("states of an idempotency key", idempotencyKeyUnused, idempotencyKeyBeingWritten,
			idempotencyKeyPayloadMismatch, idempotencyKeyAccepted)
	})
}
