package embedded

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// TestEventContentIsKeptUntilLastDeliveryFinishes checks that the content of an event is stored
// once for all endpoints. The content must be kept until the last delivery has finished, no matter
// how old the event is.
func TestEventContentIsKeptUntilLastDeliveryFinishes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) {
			c.Retention, c.IdempotencyTTL = 24*time.Hour, time.Hour
			c.Hooks.Router = sinktest.Router{DestinationOf: func(*message.Message) string { return "webhook" }}
		})
		f.lastAcceptedAt = time.Now().Add(-48 * time.Hour)
		endpoints := make([]string, 600) // the event's 600 deliveries fill several storage blocks
		for i := range endpoints {
			endpoints[i] = fmt.Sprint("ep_", i)
		}
		body := make([]byte, 10<<10)
		rand.Read(body)
		event := f.newRecord(message.Message{
			Type: "a.b", EndpointIDs: endpoints, Body: string(body), ContentExpiresAt: time.Now().Add(-time.Hour),
		})
		event.Channel = message.ChannelWebhook
		event = f.insert(event)[0]
		size := int64(0)
		f.updateBadgerDirectly(func(txn *badger.Txn) error {
			for item := range scanPrefix(context.Background(), txn, []byte{keyPrefixMessage}, nil) {
				size += item.EstimatedSize()
			}
			return nil
		})
		if size > 100<<10 {
			t.Errorf("an event of 10 KiB for 600 endpoints takes %d bytes", size)
		}
		pendingDeliveries, _, err := f.ReadSubqueues(t.Context(), []sink.SubqueueCursor{
			{Subqueue: sink.Subqueue{
				Queue: localQueue, Priority: event.Priority, Account: event.Account, Destination: "webhook",
			}, Limit: 1000},
		}, math.MaxInt)
		if err != nil || len(pendingDeliveries) != len(endpoints) {
			t.Fatalf("%d deliveries, %v", len(pendingDeliveries), err)
		}
		wantContentAfterExpiry := func(want bool) {
			t.Helper()
			if err := errors.Join(f.eraseExpiredContent(t.Context()),
				f.deleteExpiredMessages(t.Context())); err != nil {
				t.Fatal(err)
			}
			if r, err := f.Get(t.Context(), "", event.ID); (err == nil && r.Body != "") != want {
				t.Errorf("event has content: got %v (%v), want %v", r.Body != "", err, want)
			}
		}
		wantContentAfterExpiry(true)
		for i, d := range pendingDeliveries {
			pendingDeliveries[i].Record.Status = message.Delivered
			if err := f.RecordChanges(t.Context(),
				[]sink.DeliveryChange{{Delivery: d, State: d.Record.State}}); err != nil {
				t.Fatal(err)
			}
			if i == 0 || i == len(pendingDeliveries)-2 {
				wantContentAfterExpiry(true)
			}
		}
		wantContentAfterExpiry(false)
	})
}
