//go:build system

package simulation

import (
	"slices"
	"testing"
)

// TestClusterSimulationOfRareFaults injects each of the rare faults alone, with a fixed seed. The
// test is behind the "system" build tag only because it is slow.
func TestClusterSimulationOfRareFaults(t *testing.T) {
	for seed, f := range rareFaults {
		t.Run(f.name, func(t *testing.T) {
			t.Parallel()
			simulate(t, uint64(seed), []fault{f})
		})
	}
}

// threeNodesWithRareFaults leaves out the faults that lose committed changes, because the rules
// take a cancellation or a recorded outcome as permanent.
var threeNodesWithRareFaults = deployment{
	name: "rare", nodeIDs: allNodes,
	faults:  filter(rareFaults, func(f fault) bool { return !slices.Contains(faultsOnlyForFixedWorkload, f.name) }),
	command: "make test-system PKG=" + thisPackage + " RUN=TestSwarmWithRareFaults",
}

var faultsOnlyForFixedWorkload = []string{
	"restore all nodes together", "crash the database without synchronous commit",
	"fail over to a lagging standby", "bring the old primary back",
}

func TestSwarmWithRareFaults(t *testing.T) {
	newCoverage(t).runSwarms(t, threeNodesWithRareFaults, seedRange(1, 3))
}
