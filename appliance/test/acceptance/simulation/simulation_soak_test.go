//go:build soak && system

package simulation

import (
	"fmt"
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
