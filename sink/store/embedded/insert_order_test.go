package embedded

import (
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

func TestSmallInsertWaitsForOnlyOneLargeInsert(t *testing.T) {
	t.Parallel()
	t.Run("messages", func(t *testing.T) { testSmallInsertWaitsOnce(t, message.MaxExpressRows+1, message.Message{}) })
	event := message.Message{Channel: message.ChannelWebhook, Type: "a.b",
		EndpointIDs: slices.Repeat([]string{"ep"}, message.MaxExpressRows)}
	t.Run("event", func(t *testing.T) { testSmallInsertWaitsOnce(t, 1, event) })
}

func testSmallInsertWaitsOnce(t *testing.T, largeBatchSize int, m message.Message) {
	synctest.Test(t, func(t *testing.T) {
		const commitTime = 100 * time.Millisecond
		f := newFixture(t, func(c *Config) {
			c.OnCommit = func(uint64) { time.Sleep(commitTime) }
			c.Hooks.Router = sinktest.Router{DestinationOf: func(*message.Message) string { return "webhook" }}
		})
		var inserts sync.WaitGroup
		defer inserts.Wait()
		for range 4 {
			batch := make([]message.Record, largeBatchSize)
			for i := range batch {
				batch[i] = f.newRecord(m)
			}
			inserts.Go(func() { f.insert(batch...) })
		}
		synctest.Wait()
		start := time.Now()
		f.insert(f.newRecord(message.Message{}))
		if elapsed := time.Since(start); elapsed != 2*commitTime {
			t.Errorf("the small insert took %v, want two commits", elapsed)
		}
	})
}

func TestBacklogNeedsNoLookupsAfterAnotherAccountHasPassedIt(t *testing.T) {
	id := func(ms uint64) message.ID { return message.NewID(ms, 0, 1, message.Normal, 0) }
	h := highestIDs{id(1), map[string]*[message.NumPriorities]message.ID{}}
	areNew := []bool{h.raise("campaign", id(1)), h.raise("quiet", id(9)), h.raise("campaign", id(2)),
		h.raise("campaign", id(2))}
	if want := []bool{false, true, true, false}; !slices.Equal(areNew, want) {
		t.Errorf("got %v, want %v", areNew, want)
	}
}
