// Package acceptance holds the fixtures that the tests of complete nodes share. Those tests see a
// node as users and operators do. The nodes run in-process or as separate processes, with real
// databases, disks, networks and services.
//
// The tests are in the packages api, channels, guarantees and operations, where each file is named
// after the behavior that it tests. The packages alerting, simulation and upgrade have their own
// fixtures.
package acceptance

import (
	"flag"
	"os"
	"strconv"
	"testing"

	"go.uber.org/goleak"
	_ "pgregory.net/rapid" // defines the flag rapid.checks

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// Main is the TestMain of the four packages.
func Main(m *testing.M) {
	appliancetest.RunNoisyNeighborIfRequested()
	// Run fewer iterations of each rapid property test, because each iteration needs a running node
	// and the default of 100 would take minutes. Run more tests in parallel than there are CPUs,
	// because most tests spend their time waiting for alerts, elections and timeouts. Several of
	// the packages run at once.
	for name, value := range map[string]string{
		"rapid.checks":  strconv.Itoa(testenv.IterationCount(2, 20)),
		"test.parallel": "5",
	} {
		// Flags given on the command line are parsed later and override this value.
		if err := flag.Set(name, value); err != nil {
			panic(err)
		}
	}
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		appliancetest.RemoveBuiltBinary()
		os.Exit(code)
	}),
		// Badger leaks these two goroutines when it fails to open a corrupt directory. In
		// production, the process exits at that point.
		goleak.IgnoreAnyFunction("github.com/dgraph-io/badger/v4.(*DB).monitorCache"),
		goleak.IgnoreAnyFunction("github.com/dgraph-io/ristretto/v2/z.(*AllocatorPool).freeupAllocators"))
}

func must(t testing.TB, what string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}
