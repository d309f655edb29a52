//go:build system

package acceptance

import (
	"testing"
	"time"

	"forebay/appliance/appliancetest"
)

// TestNeighbours: whatever is shared, and whoever does the worst with it that they may, another
// customer's messages arrive within seconds. `make bench` has the exact figures.
func TestNeighbours(t *testing.T) {
	h := appliancetest.NewIsolationHarness(t)
	for _, n := range appliancetest.NoisyNeighbors {
		t.Run(n.SharedResource, func(t *testing.T) {
			critical, normal := h.MeasureLatency(&n, n.UsesEmail, 3)
			if slowest := max(critical[2], normal[2]); slowest > 15*time.Second {
				t.Errorf("a message took %v", slowest)
			}
			t.Logf("critical %v, normal %v", critical[2], normal[2])
		})
	}
}
