package appliance_test

import (
	"flag"
	"os"
	"strconv"
	"testing"

	"go.uber.org/goleak"

	"forebay/appliance"
	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv"
	"forebay/appliance/testenv/sim"
	"forebay/raftstate/peernet"
)

// The benchmarks, which have a build tag of their own, replace these hooks.
var beforeTests, afterTests = func() {}, func() {}

// The tests of this package need its inside, or measure. Those of what users see are in
// acceptance.
func TestMain(m *testing.M) {
	beforeTests()
	// Each check needs an appliance: rapid's hundred would take minutes.
	if err := flag.Set("rapid.checks", strconv.Itoa(testenv.Rounds(3, 50))); err != nil { // the command line, parsed later, wins
		panic(err)
	}
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		appliancetest.RemoveBinary()
		afterTests()
		os.Exit(code)
	}),
		// Badger leaves these two behind where it refuses a damaged directory. The program ends then.
		goleak.IgnoreAnyFunction("github.com/dgraph-io/badger/v4.(*DB).monitorCache"),
		goleak.IgnoreAnyFunction("github.com/dgraph-io/ristretto/v2/z.(*AllocatorPool).freeupAllocators"))
}

func must(t testing.TB, what string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}

// TestClusterNobodyIsAnsweredTooSoon: nodes ask as soon as the group is open, which is
// before there is anything to answer with.
func TestClusterNobodyIsAnsweredTooSoon(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		codes, err := appliance.CallsAtStart(t.Context(), appliance.Options{
			Config: appliancetest.DefaultConfig(t.TempDir()), Network: sim.NetworkOf(t).Host(appliancetest.HostName(1)),
		})
		must(t, "open the group", err)
		for path, code := range codes {
			if code != peernet.CodeUnknownRPC {
				t.Errorf("%s: got %s, want %s", path, code, peernet.CodeUnknownRPC)
			}
		}
	})
}
