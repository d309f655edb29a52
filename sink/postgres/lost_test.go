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

	"forebay/sink"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// thief stands between a store and the server, and keeps the answer to one request back:
// the server has done what it was asked, and the connection is gone.
type thief struct {
	sink.Network
	waits atomic.Pointer[string] // the text of that request; nil means none
	came  atomic.Int64           // connections so far
	hangs atomic.Bool            // new ones get no answer
}

func (f *thief) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	f.came.Add(1)
	if f.hangs.Load() {
		client, server := net.Pipe()
		go func() { _, _ = io.Copy(io.Discard, server) }() // ends when the client is closed
		return client, nil
	}
	conn, err := f.Network.DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return &thiefConn{Conn: conn, thief: f}, nil
}

// thiefConn drops the response to the request that its thief waits for, and then closes.
type thiefConn struct {
	net.Conn
	thief  *thief
	stolen atomic.Bool
}

func (c *thiefConn) Write(p []byte) (int, error) {
	if text := c.thief.waits.Load(); text != nil && bytes.Contains(p, []byte(*text)) && c.thief.waits.CompareAndSwap(text, nil) {
		c.stolen.Store(true)
	}
	return c.Conn.Write(p)
}

func (c *thiefConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if c.stolen.Load() {
		_ = c.Close()
		return 0, io.EOF
	}
	return n, err
}

// testLostAnswers: a transaction was committed and nobody was told. Its caller hears that
// it may have taken effect, and repeats it; nothing happens twice.
func testLostAnswers(t *testing.T, pg *sinktest.Postgres) {
	f := &thief{Network: sinktest.Network(t)}
	var again atomic.Int32 // how often the dispatcher had to look for what was not offered
	w := downWorld(t, pg, pg.NewDatabase(), func(c *Config) {
		c.Node, c.MaxPoolSize, c.Network = 7, 1, f
		c.Hooks.OnDue = func(in time.Duration) {
			if in == 0 {
				again.Add(1)
			}
		}
		c.Hooks.NewCallback = func(r *message.Record) *message.Record {
			return &message.Record{Message: message.Message{Account: "callbacks", Channel: message.ChannelWebhook, Priority: message.Normal, Body: r.Status.String()}, Destination: "webhook:c"}
		}
	})
	sinktest.StartStore(t, w.Store)
	var batch []message.Record
	insert := func() error {
		results, err := w.Insert(context.Background(), batch)
		for i := range results {
			batch[i].State = results[i].State
		}
		return err
	}
	batch = w.n.letters(10)
	if err := insert(); err != nil {
		t.Fatalf("insert: %v", err)
	}
	batch = w.n.letters(10)
	f.waits.Store(ptr("/* insert_usage_and_deliveries */")) // is sent with the commit
	var down *sink.UnavailableError
	if err := insert(); !errors.As(err, &down) || !down.OutcomeUnknown {
		t.Errorf("insert without an answer: error %v, want undecided", err)
	}
	if n := w.number(t, "SELECT count(*) FROM deliveries WHERE account = 'account'"); n != 20 {
		t.Fatalf("%d deliveries after the lost answer, want 20: the test has lost more than the answer", n)
	}
	told := again.Load()
	eventually(t, "insert", insert)
	if again.Load() == told {
		t.Error("the dispatcher does not look for deliveries that were inserted without an answer")
	}

	var changes []sink.Change
	for i := range batch {
		d := &sink.Delivery{Record: batch[i]}
		changes = append(changes, sink.Change{Delivery: d, State: delivered(d.Record.State)})
	}
	record := func() error { return w.RecordChanges(context.Background(), changes[:5]) }
	if err := record(); err != nil {
		t.Fatalf("record: %v", err)
	}
	changes = changes[5:]
	f.waits.Store(ptr("/* insert_usage_and_deliveries */")) // is sent with the commit
	told = again.Load()
	if err := record(); !errors.As(err, &down) || !down.OutcomeUnknown {
		t.Errorf("record without an answer: error %v, want undecided", err)
	}
	if again.Load() == told {
		t.Error("the dispatcher does not look for callbacks that were inserted without an answer")
	}
	eventually(t, "record", record)
	for status, want := range map[string]int{"queued": 20, "sent": 10, "delivered": 10} {
		if n := w.number(t, "SELECT count(*) FROM deliveries JOIN messages USING (id) WHERE derived AND body = $1", status); n != want {
			t.Errorf("%d callbacks for %s, want %d", n, status, want)
		}
	}
	if found := w.ready(t); len(found) != 10+40 {
		t.Errorf("%d deliveries are found, want 10 and 40 callbacks", len(found))
	}
}

func ptr[T any](v T) *T { return &v }
