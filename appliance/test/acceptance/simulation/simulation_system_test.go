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

// threeNodesWithRareFaults leaves out the faults that lose committed changes. The rules allow for
// that only in a failover or a restore, which have their own deployments.
var threeNodesWithRareFaults = deployment{
	name: "rare", nodeIDs: allNodes, nodeLoss: lostNodeFault,
	faults:  filter(rareFaults, func(f fault) bool { return !slices.Contains(faultsOnlyForFixedWorkload, f.name) }),
	command: "make test-system PKG=" + thisPackage + " RUN=TestSwarmWithRareFaults",
}

var faultsOnlyForFixedWorkload = []string{
	"restore all nodes together", "crash the database without synchronous commit",
	"bring the old primary back", failoverFault.name, failoverWithLostDiskFault.name,
}

func TestSwarmWithRareFaults(t *testing.T) {
	newCoverage(t).runSwarms(t, threeNodesWithRareFaults, seedRange(1, 3))
}
