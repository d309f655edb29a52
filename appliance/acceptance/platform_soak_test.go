//go:build soak

package acceptance

import (
	"testing"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv/pgtest"
)

// TestEventsReachExactlyTheSubscribedEndpointsOnPostgres repeats
// TestEventsReachExactlyTheSubscribedEndpoints with PostgreSQL as the store.
func TestEventsReachExactlyTheSubscribedEndpointsOnPostgres(t *testing.T) {
	runOnVirtualTime(t, func(t *testing.T) {
		testPlatformEventFanOut(t, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
	})
}
