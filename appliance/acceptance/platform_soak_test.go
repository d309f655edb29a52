//go:build soak

package acceptance

import (
	"testing"

	"forebay/appliance/appliancetest"
	"forebay/sink/sinktest"
)

// TestPlatformEventFanOutOnPostgres repeats TestPlatformEventFanOut with PostgreSQL as the store.
func TestPlatformEventFanOutOnPostgres(t *testing.T) {
	simulate(t, func(t *testing.T) {
		testPlatformEventFanOut(t, appliancetest.WithPostgres(sinktest.StartPostgres(t).URL()))
	})
}
