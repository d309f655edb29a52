// Package guarantees tests the four guarantees and the required properties under crashes, disk
// faults, partitions, database outages, overload and hostile tenants.
package guarantees

import (
	"testing"

	"forebay/appliance/test/acceptance"
)

func TestMain(m *testing.M) { acceptance.Main(m) }

func must(t testing.TB, what string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}
