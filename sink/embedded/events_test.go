package embedded

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink"
	"forebay/wal/message"
)

// TestTextOfAnEvent: it is stored once for all endpoints, and stays until the last of them has got it, however old it is.
func TestTextOfAnEvent(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) {
			c.Retention, c.IdempotencyTTL = 24*time.Hour, time.Hour
			c.Hooks.Destination = func(*message.Message) string { return "webhook" }
		})
		w.accepted = time.Now().Add(-48 * time.Hour)
		endpoints := make([]string, 600) // several blocks
		for i := range endpoints {
			endpoints[i] = fmt.Sprint("ep_", i)
		}
		body := make([]byte, 10<<10)
		rand.Read(body)
		event := w.accept(message.Message{Type: "a.b", EndpointIDs: endpoints, Body: string(body), ContentExpiresAt: time.Now().Add(-time.Hour)})
		event.Channel = message.ChannelWebhook
		event = w.insert(event)[0]
		size := int64(0)
		w.edit(func(txn *badger.Txn) error {
			for item := range scanPrefix(context.Background(), txn, []byte{prefixMessage}, nil) {
				size += item.EstimatedSize()
			}
			return nil
		})
		if size > 100<<10 {
			t.Errorf("an event of 10 KiB for 600 endpoints takes %d bytes", size)
		}
		waiting, err := w.ReadFlows(t.Context(), []sink.Cursor{{Flow: sink.Flow{Queue: localQueue, Priority: event.Priority, Account: event.Account, Destination: "webhook"}, Limit: 1000}})
		if err != nil || len(waiting) != len(endpoints) {
			t.Fatalf("%d deliveries, %v", len(waiting), err)
		}
		old := func(want bool) {
			t.Helper()
			if err := errors.Join(w.eraseExpiredContent(t.Context()), w.deleteExpiredMessages(t.Context())); err != nil {
				t.Fatal(err)
			}
			if r, err := w.Get(t.Context(), "", event.ID); (err == nil && r.Body != "") != want {
				t.Errorf("it has its text: %v (%v), want %v", r.Body != "", err, want)
			}
		}
		old(true)
		for i, d := range waiting {
			waiting[i].Record.Status = message.Delivered
			if err := w.RecordChanges(t.Context(), []sink.Change{{Delivery: d, State: d.Record.State}}); err != nil {
				t.Fatal(err)
			}
			if i == 0 || i == len(waiting)-2 {
				old(true)
			}
		}
		old(false)
	})
}
