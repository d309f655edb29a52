//go:build soak

package api

import (
	"testing"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
)

// TestEventsReachExactlyTheSubscribedEndpointsOnPostgres repeats
// TestEventsReachExactlyTheSubscribedEndpoints with PostgreSQL as the store.
func TestEventsReachExactlyTheSubscribedEndpointsOnPostgres(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		testPlatformEventFanOut(t, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
	})
}
