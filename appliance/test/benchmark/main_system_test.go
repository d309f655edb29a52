//go:build system

package benchmark

import (
	"os"
	"testing"

	"go.uber.org/goleak"

	"forebay/appliance/test/appliancetest"
)

// beforeTests and afterTests do nothing by default. The benchmark files, which are compiled only
// with their own build tag, replace both functions.
var beforeTests, afterTests = func() {}, func() {}

func TestMain(m *testing.M) {
	appliancetest.RunNoisyNeighborIfRequested()
	beforeTests()
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		appliancetest.RemoveBuiltBinary()
		afterTests()
		os.Exit(code)
	}))
}

func must(t testing.TB, action string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", action, err)
	}
}
