//go:build soak

package alerting

import "testing"

func TestAllSitesAreNoWorseThanRecorded(t *testing.T) {
	checkTotals(t, "testdata/all.txt", 2, func(*situation, site) bool { return true })
}
