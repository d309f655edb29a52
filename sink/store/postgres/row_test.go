package postgres

import (
	"testing"

	"forebay/appliance/test/testenv/sim"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// A batch that repeats a stored message is written with INSERT, and any other batch with COPY.
func TestEventContentIsStoredOnceByCopyAndByInsert(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) {
			c.Node = 7
			c.Hooks.Router = sinktest.Router{DestinationOf: func(m *message.Message) string { return m.To }}
		})
		events := f.gen.records(2)
		for i := range events {
			e := &events[i]
			e.ID[14], e.ID[15] = 0, 0 // these bytes number an event's deliveries
			e.Channel, e.To, e.Type = message.ChannelWebhook, "", "invoice.paid"
			e.EndpointIDs, e.Body = []string{"ep_a", "ep_b"}, e.ID.String()
		}
		f.insert(t, events[0])
		f.insert(t, events...)

		if n := f.queryInt(t, "SELECT count(body) FROM messages"); n != 2 {
			t.Errorf("%d rows have a body, want only the two events", n)
		}
		deliveries := f.readyDeliveries(t)
		if len(deliveries) != 4 {
			t.Errorf("got %d deliveries, want 4", len(deliveries))
		}
		for _, d := range deliveries {
			if d.Record.Body != d.Record.EventID.String() {
				t.Errorf("a delivery of event %s has the body %q", d.Record.EventID, d.Record.Body)
			}
		}
	})
}
