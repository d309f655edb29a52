// Package operations tests what operators do with a node: configuring and monitoring it, backing it
// up, restoring it and moving its data.
package operations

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
