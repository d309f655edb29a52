//go:build system

package simulation

import "testing"

// TestClusterSimulationOfRareFaults injects each of the rare faults alone, with a fixed seed. It
// has the build tag system only because it is slow.
func TestClusterSimulationOfRareFaults(t *testing.T) {
	for seed, f := range rareFaults {
		t.Run(f.name, func(t *testing.T) {
			t.Parallel()
			simulate(t, uint64(seed), []fault{f})
		})
	}
}
