//go:build system

package guarantees

import (
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
)

// For each shared resource, one tenant uses the resource as heavily as it is allowed to. Another
// tenant's messages must still arrive within seconds.
func TestNoisyNeighborsDoNotDelayOtherTenants(t *testing.T) {
	h := appliancetest.NewNoisyNeighborHarness(t)
	for _, n := range appliancetest.NoisyNeighbors {
		t.Run(n.Name, func(t *testing.T) {
			h.StartNeighbor(t, n)
			criticalLatencies, normalLatencies := h.MeasureLatency(n.UsesEmail, 3)
			if slowest := max(criticalLatencies[2], normalLatencies[2]); slowest > 15*time.Second {
				t.Errorf("a message took %v", slowest)
			}
			t.Logf("critical %v, normal %v", criticalLatencies[2], normalLatencies[2])
		})
	}
}
