package appliance_test

import (
	"flag"
	"os"
	"strconv"
	"testing"

	"go.uber.org/goleak"

	"forebay/appliance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/peernet"
)

// This package holds the tests that need unexported parts of package appliance. Black-box tests are
// in package acceptance.
func TestMain(m *testing.M) {
	// Each rapid check needs a running node, so the default of 100 checks would take minutes. The
	// command line is parsed later, so an explicit -rapid.checks flag overrides the value set here.
	if err := flag.Set("rapid.checks", strconv.Itoa(testenv.IterationCount(3, 50))); err != nil {
		panic(err)
	}
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		appliancetest.RemoveBuiltBinary()
		os.Exit(code)
	}),
		// Badger leaks these two goroutines when it fails to open a corrupt directory. The leak is
		// harmless in production, where the process exits after such a failure.
		goleak.IgnoreAnyFunction("github.com/dgraph-io/badger/v4.(*DB).monitorCache"),
		goleak.IgnoreAnyFunction("github.com/dgraph-io/ristretto/v2/z.(*AllocatorPool).freeupAllocators"))
}

func must(t testing.TB, action string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", action, err)
	}
}

// TestStartingNodeRejectsRPCsUntilHandlersAreRegistered checks that a starting node responds to
// RPCs with CodeUnknownRPC. Other nodes can send RPCs as soon as the node has opened Raft, but the
// components that handle those RPCs are created later.
func TestStartingNodeRejectsRPCsUntilHandlersAreRegistered(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		codes, err := appliance.RPCErrorCodesDuringStartup(t.Context(), appliance.Options{
			Config: appliancetest.DefaultConfig(t.TempDir()), Network: sim.NetworkOf(t).Host(appliancetest.HostName(1)),
		})
		must(t, "open the cluster", err)
		for path, code := range codes {
			if code != peernet.CodeUnknownRPC {
				t.Errorf("%s: got %s, want %s", path, code, peernet.CodeUnknownRPC)
			}
		}
	})
}
