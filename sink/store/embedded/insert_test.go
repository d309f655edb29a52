package embedded

import (
	"fmt"
	"forebay/wal/message"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"forebay/sink/store/sinktest"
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

// realisticText returns n bytes of text that compresses about as well as real messages.
func realisticText(rng *rand.Rand, n int) string {
	vocabulary := []string{"your", "order", "has", "been", "shipped", "and", "will", "arrive", "tomorrow", "between",
		"code", "is", "please", "reply"}
	var b strings.Builder
	for b.Len() < n {
		fmt.Fprintf(&b, "%s %d ", vocabulary[rng.IntN(len(vocabulary))], rng.IntN(1000))
	}
	return b.String()[:n]
}

// makeBatches returns n batches of the given size, whose records have bodies of the given length.
func makeBatches(n, size, body int) [][]message.Record {
	rng := rand.New(rand.NewPCG(1, 2))
	ms, seq := uint64(time.Now().UnixMilli()), uint64(0)
	out := make([][]message.Record, n)
	for i := range out {
		for range size {
			seq++
			m := message.Message{
				Account: fmt.Sprint("account-", rng.IntN(100)), Channel: message.ChannelArchive,
				Priority: message.Normal, Body: realisticText(rng, body),
			}
			out[i] = append(out[i],
				message.Record{ID: message.NewID(ms+seq/4000, uint16(seq%4000), 1, m.Priority, rng.Uint64()), Seq: seq,
					Message: m, State: message.State{Status: message.Accepted}})
		}
	}
	return out
}
