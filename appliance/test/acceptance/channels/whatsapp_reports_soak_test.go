//go:build soak

package channels

import (
	"testing"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
)

// TestReportsInAnyOrderYieldCorrectStatusOnPostgres repeats TestReportsInAnyOrderYieldCorrectStatus
// with PostgreSQL as the store.
func TestReportsInAnyOrderYieldCorrectStatusOnPostgres(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		testReportsInAnyOrderYieldCorrectStatus(t, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
	})
}
