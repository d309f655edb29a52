//go:build soak && system

package simulation

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"forebay/appliance/test/testenv"
)

// TestClusterSimulationWithAllFaults injects every fault once in each run. A run takes about 30
// minutes of virtual time.
func TestClusterSimulationWithAllFaults(t *testing.T) {
	for run := range 6 {
		t.Run(fmt.Sprint("run=", run), func(t *testing.T) {
			t.Parallel()
			simulate(t, testenv.Seed(t), slices.Concat(commonFaults, rareFaults))
		})
	}
}

// TestSwarmWithRandomSeeds is known by name to packaging/scripts/test.sh, which prints its coverage.
func TestSwarmWithRandomSeeds(t *testing.T) {
	c := newCoverage(t)
	c.requireOfEachRule(t, "the rule %q has never applied", func(r rule) bool { return c.checkCounts[r.name] > 0 })

	c.runSwarms(t, threeNodesWithRareFaults, randomSeeds(25))
	c.runSwarms(t, threeNodesWithFailovers, randomSeeds(25))
	c.runSwarms(t, threeNodesWithRestores, randomSeeds(10))
	c.runSwarms(t, threeNodes, randomSeeds(50))
	c.runSwarms(t, oneNode, randomSeeds(500))
}

func randomSeeds(count int) (seeds []uint64) {
	for range count {
		seeds = append(seeds, rand.Uint64())
	}
	return seeds
}
