package embedded

import (
	"testing"

	"forebay/sink/sinktest"
)

// Each message needs two allocations: its encoding, and the bytes of the account name to hash. The
// other allocations are per block or per batch.
func TestInsertAllocatesLittlePerMessage(t *testing.T) {
	const runs, batchSize = 5, 1000
	f := newFixture(t, func(c *Config) {
		c.Hooks.Router = sinktest.Router{}
	})
	batches := makeBatches(runs+1, batchSize, 200) // AllocsPerRun adds a warm-up run
	allocations := testing.AllocsPerRun(runs, func() {
		for i := range batches[0] {
			batches[0][i].Account = "acme"
		}
		if _, err := f.Insert(t.Context(), batches[0]); err != nil {
			t.Fatal(err)
		}
		batches = batches[1:]
	})
	if perMessage := allocations / batchSize; perMessage >= 4 {
		t.Errorf("got %.2f allocations per message, want fewer than 4", perMessage)
	}
}
