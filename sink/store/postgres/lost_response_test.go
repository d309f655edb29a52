package postgres

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// faultyNetwork injects faults between a Store and the PostgreSQL server. It can let the server
// execute a request, and then drop the response and close the connection.
type faultyNetwork struct {
	sink.Network
	dropResponseTrigger atomic.Pointer[string] // if set, the response to a request that contains this text is dropped
	dialCount           atomic.Int64           // the number of connection attempts so far
	shouldHang          atomic.Bool            // new connections never get a response
}

func (n *faultyNetwork) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	n.dialCount.Add(1)
	if n.shouldHang.Load() {
		client, server := net.Pipe()
		go func() { _, _ = io.Copy(io.Discard, server) }() // ends when the pipe's client end is closed
		return client, nil
	}
	conn, err := n.Network.DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return &faultyConn{Conn: conn, network: n}, nil
}

// faultyConn is a connection that drops the response to a request that matches
// faultyNetwork.dropResponseTrigger. The connection then closes itself.
type faultyConn struct {
	net.Conn
	network      *faultyNetwork
	dropResponse atomic.Bool
}

func (c *faultyConn) Write(p []byte) (int, error) {
	if text := c.network.dropResponseTrigger.Load(); text != nil && bytes.Contains(p, []byte(*text)) &&
		c.network.dropResponseTrigger.CompareAndSwap(text, nil) {
		c.dropResponse.Store(true)
	}
	return c.Conn.Write(p)
}

func (c *faultyConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if c.dropResponse.Load() {
		_ = c.Close()
		return 0, io.EOF
	}
	return n, err
}

// testLostCommitResponses drops the response to a commit. The caller must get an error with
// OutcomeUnknown set, and its retry must not apply anything twice.
func testLostCommitResponses(t *testing.T, pg *pgtest.Postgres) {
	network := &faultyNetwork{Network: fakes.Network(t)}
	var rescanCount atomic.Int32 // how often the store has asked the dispatcher to rescan the queues
	f := newUnstartedFixture(t, pg, pg.NewDatabase(), func(c *Config) {
		c.Node, c.MaxPoolSize, c.Network = 7, 1, network
		c.Hooks.Listener = sinktest.Listener{Rescan: func() { rescanCount.Add(1) }}
		c.Hooks.Router = sinktest.Router{CallbackOf: func(r *message.Record) *message.Record {
			return &message.Record{
				Message: message.Message{
					Account: "callbacks", Channel: message.ChannelWebhook, Priority: message.Normal,
					Body: r.Status.String(),
				}, Destination: "webhook:c",
			}
		}}
	})
	sinktest.StartStore(t, f.Store)
	var batch []message.Record
	insert := func() error {
		results, err := f.Insert(context.Background(), batch)
		for i := range results {
			batch[i].State = results[i].State
		}
		return err
	}
	batch = f.gen.webhookRecords(10)
	if err := insert(); err != nil {
		t.Fatalf("insert: %v", err)
	}
	batch = f.gen.webhookRecords(10)
	// Drop the response to the statement that has this SQL comment. That statement is sent together
	// with the COMMIT, so the response to the COMMIT is dropped too.
	network.dropResponseTrigger.Store(ptr("/* insert_usage_and_deliveries */"))
	var unavailable *sink.UnavailableError
	if err := insert(); !errors.As(err, &unavailable) || !unavailable.OutcomeUnknown {
		t.Errorf("insert with a lost response: got error %v, want OutcomeUnknown", err)
	}
	if n := f.queryInt(t, "SELECT count(*) FROM deliveries WHERE account = 'account'"); n != 20 {
		t.Fatalf("%d deliveries after the lost response, want 20: the insert was not committed", n)
	}
	rescansBefore := rescanCount.Load()
	eventually(t, "insert", insert)
	if rescanCount.Load() == rescansBefore {
		t.Error("no rescan was requested for deliveries after the lost response")
	}

	var changes []sink.DeliveryChange
	for i := range batch {
		d := &sink.Delivery{Record: batch[i]}
		changes = append(changes, sink.DeliveryChange{Delivery: d, State: deliveredState(d.Record.State)})
	}
	recordChanges := func() error { return f.RecordChanges(context.Background(), changes[:5]) }
	if err := recordChanges(); err != nil {
		t.Fatalf("record: %v", err)
	}
	changes = changes[5:]
	// Drop the response to the COMMIT. The statement named here is sent in the same round trip as
	// the COMMIT.
	network.dropResponseTrigger.Store(ptr("/* insert_usage_and_deliveries */"))
	rescansBefore = rescanCount.Load()
	if err := recordChanges(); !errors.As(err, &unavailable) || !unavailable.OutcomeUnknown {
		t.Errorf("record with a lost response: got error %v, want OutcomeUnknown", err)
	}
	if rescanCount.Load() == rescansBefore {
		t.Error("no rescan was requested for callbacks after the lost response")
	}
	eventually(t, "record", recordChanges)
	for status, want := range map[string]int{"queued": 20, "sent": 10, "delivered": 10} {
		if n := f.queryInt(t, "SELECT count(*) FROM deliveries JOIN messages USING (id) WHERE derived AND body = $1",
			status); n != want {
			t.Errorf("%d callbacks for %s, want %d", n, status, want)
		}
	}
	if deliveries := f.readyDeliveries(t); len(deliveries) != 10+40 {
		t.Errorf("got %d deliveries, want 10 messages and 40 callbacks", len(deliveries))
	}
}

func ptr[T any](v T) *T { return &v }

func deliveredState(s message.State) message.State {
	s.Status, s.SentAt, s.DeliveredAt = message.Delivered, s.StoredAt, s.StoredAt
	s.Attempts = []message.Attempt{
		{Number: 1, At: s.StoredAt, Outcome: "sent", ChannelCode: "200", Duration: time.Millisecond},
	}
	return s
}
