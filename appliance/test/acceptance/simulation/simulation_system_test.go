//go:build system

package simulation

import "testing"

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
