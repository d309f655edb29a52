//go:build soak

package acceptance

import (
	"testing"

	"forebay/appliance/appliancetest"
	"forebay/sink/sinktest"
)

// TestStatusReportsInAnyOrderOnPostgres repeats TestStatusReportsInAnyOrder with PostgreSQL as the
// store.
func TestStatusReportsInAnyOrderOnPostgres(t *testing.T) {
	simulate(t, func(t *testing.T) {
		testStatusReportsInAnyOrder(t, appliancetest.WithPostgres(sinktest.StartPostgres(t).URL()))
	})
}
