//go:build soak

package acceptance

import (
	"testing"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv/pgtest"
)

// TestReportsInAnyOrderYieldCorrectStatusOnPostgres repeats TestReportsInAnyOrderYieldCorrectStatus
// with PostgreSQL as the store.
func TestReportsInAnyOrderYieldCorrectStatusOnPostgres(t *testing.T) {
	runOnVirtualTime(t, func(t *testing.T) {
		testReportsInAnyOrderYieldCorrectStatus(t, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
	})
}
