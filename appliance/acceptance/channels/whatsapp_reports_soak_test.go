//go:build soak

package channels

import (
	"testing"

	"forebay/appliance/acceptance"
	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv/pgtest"
)

// TestReportsInAnyOrderYieldCorrectStatusOnPostgres repeats TestReportsInAnyOrderYieldCorrectStatus
// with PostgreSQL as the store.
func TestReportsInAnyOrderYieldCorrectStatusOnPostgres(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		testReportsInAnyOrderYieldCorrectStatus(t, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
	})
}
