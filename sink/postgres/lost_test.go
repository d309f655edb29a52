package postgres

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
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
	waits atomic.Pointer[string] // the text of that request; nil means none
	came  atomic.Int64           // connections so far
	hangs atomic.Bool            // new ones get no answer
	tasks sync.WaitGroup
}

// newThief returns the URL by which the server is reached through the thief.
func newThief(t *testing.T, pg *sinktest.Postgres, url string) (*thief, string) {
	t.Helper()
	dir, err := os.MkdirTemp("", "px") // short, for the socket's path
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("unix", filepath.Join(dir, ".s.PGSQL.5432"))
	if err != nil {
		t.Fatal(err)
	}
	f := &thief{}
	t.Cleanup(func() { l.Close(); f.tasks.Wait(); os.RemoveAll(dir) })
	f.tasks.Go(func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			f.came.Add(1)
			if f.hangs.Load() {
				f.tasks.Go(func() { _, _ = io.Copy(io.Discard, client); client.Close() })
				continue
			}
			server, err := net.Dial("unix", filepath.Join(pg.Dir(), ".s.PGSQL.5432"))
			if err != nil {
				client.Close()
				continue
			}
			var stolen atomic.Bool
			f.tasks.Go(func() { f.ask(client, server, &stolen) })
			f.tasks.Go(func() { f.answer(client, server, &stolen) })
		}
	})
	return f, strings.Replace(url, "host="+pg.Dir(), "host="+dir, 1)
}

// ask passes requests on.
func (f *thief) ask(client, server net.Conn, stolen *atomic.Bool) {
	defer server.Close()
	buf := make([]byte, 1<<20)
	for {
		n, err := client.Read(buf)
		if what := f.waits.Load(); what != nil && bytes.Contains(buf[:n], []byte(*what)) && f.waits.CompareAndSwap(what, nil) {
			stolen.Store(true)
		}
		if _, writeErr := server.Write(buf[:n]); err != nil || writeErr != nil {
			return
		}
	}
}

// answer passes answers on, up to the one that is kept back.
func (f *thief) answer(client, server net.Conn, stolen *atomic.Bool) {
	defer client.Close()
	buf := make([]byte, 1<<20)
	for {
		n, err := server.Read(buf)
		if err != nil || stolen.Load() {
			return
		}
		if _, err := io.Copy(client, bytes.NewReader(buf[:n])); err != nil {
			return
		}
	}
}

// testLostAnswers: a transaction was committed and nobody was told. Its caller hears that
// it may have taken effect, and repeats it; nothing happens twice.
func testLostAnswers(t *testing.T, pg *sinktest.Postgres) {
	url := pg.NewDatabase()
	f, through := newThief(t, pg, url)
	var again atomic.Int32 // how often the dispatcher had to look for what was not offered
	w := downWorld(t, pg, through, func(c *Config) {
		c.Node, c.MaxPoolSize = 7, 1
		c.Hooks.Due = func(in time.Duration) {
			if in == 0 {
				again.Add(1)
			}
		}
		c.Hooks.Callback = func(r *message.Record) *message.Record {
			return &message.Record{Message: message.Message{Account: "callbacks", Channel: message.ChannelWebhook, Priority: message.Normal, Body: r.Status.String()}, Destination: "webhook:c"}
		}
	})
	w.url = url
	sinktest.Start(t, w.Store)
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
	f.waits.Store(ptr("/* follow */")) // is sent with the commit
	var down *sink.Down
	if err := insert(); !errors.As(err, &down) || !down.Undecided {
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
	record := func() error { return w.Record(context.Background(), changes[:5]) }
	if err := record(); err != nil {
		t.Fatalf("record: %v", err)
	}
	changes = changes[5:]
	f.waits.Store(ptr("/* follow */")) // is sent with the commit
	told = again.Load()
	if err := record(); !errors.As(err, &down) || !down.Undecided {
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
