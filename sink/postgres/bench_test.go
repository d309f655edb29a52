package postgres

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/sink"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// BenchmarkInsert measures Insert against COPY of the same rows into the same
// table, with the server flushing to disk as in production. The two take turns,
// so that a noisy machine disturbs both: the ratio is what to look at.
func BenchmarkInsert(b *testing.B) {
	pg := sinktest.StartPostgres(b, sinktest.WithFsync(), sinktest.WithSetting("shared_buffers", "256MB"), sinktest.WithSetting("max_wal_size", "8GB"))
	for _, keyed := range []bool{false, true} {
		for _, rows := range []int{1000, 5000} {
			for _, conns := range []int{1, 4} {
				if keyed && (rows != 1000 || conns != 4) {
					continue
				}
				b.Run(fmt.Sprintf("keyed=%v/rows=%d/conns=%d", keyed, rows, conns), func(b *testing.B) {
					benchmarkInsert(b, pg, keyed, rows, conns)
				})
			}
		}
	}
}

func benchmarkInsert(b *testing.B, pg *sinktest.Postgres, keyed bool, rows, conns int) {
	s := benchStore(b, pg.NewDatabase(), func(*Config) {})
	ctx := context.Background()
	nodes := make([]*node, conns)
	for i := range nodes {
		nodes[i] = &node{number: uint16(i + 1), at: time.Now()}
	}
	body := make([]byte, 512)
	for i := range body {
		body[i] = byte('a' + rand.N(26))
	}
	const rounds = 8 // batches of a connection between two changes of the mode
	batches := func() [][][]message.Record {
		all := make([][][]message.Record, conns)
		for c := range all {
			for range rounds {
				batch := make([]message.Record, rows)
				for i := range batch {
					batch[i] = nodes[c].record(string(body))
					batch[i].Account = fmt.Sprint("account-", i%100)
					if keyed {
						batch[i].IdempotencyKey = fmt.Sprintf("key %d %d", c, batch[i].Seq)
						batch[i].Fingerprint[0] = 1
					}
				}
				all[c] = append(all[c], batch)
			}
		}
		return all
	}
	spent := make(map[string]time.Duration)
	modes := map[string]func([]message.Record) error{
		"insert": func(batch []message.Record) error { _, err := s.Insert(ctx, batch); return err },
		"copy":   func(batch []message.Record) error { return copyPlain(ctx, s.pool.Load(), batch) },
	}
	b.ReportAllocs()
	for b.Loop() {
		for mode, insert := range modes {
			b.StopTimer()
			work := batches()
			b.StartTimer()
			began := time.Now()
			var wg sync.WaitGroup
			for _, own := range work {
				wg.Go(func() {
					for _, batch := range own {
						if err := insert(batch); err != nil {
							b.Errorf("%s: %v", mode, err)
						}
					}
				})
			}
			wg.Wait()
			spent[mode] += time.Since(began)
		}
	}
	total := float64(b.N * rounds * rows * conns)
	for mode, d := range spent {
		b.ReportMetric(total/d.Seconds(), mode+"-rows/s")
	}
	b.ReportMetric(spent["copy"].Seconds()/spent["insert"].Seconds(), "ratio")
}

// copyPlain is what a program would do that need not ask what is there already.
func copyPlain(ctx context.Context, pool *pgxpool.Pool, batch []message.Record) error {
	now := time.Now()
	names := []string{"id", "seq", "accepted_at", "stored_at", "node", "test", "derived", "account", "channel", "priority", "status", "body"}
	_, err := pool.CopyFrom(ctx, pgx.Identifier{"messages"}, names, pgx.CopyFromSlice(len(batch), func(i int) ([]any, error) {
		r := &batch[i]
		return []any{[16]byte(r.ID), int64(r.Seq), r.AcceptedAt(), now, int32(r.ID.Node()), r.Test, r.IsCallback, r.Account, "archive", "normal", "stored", r.Body}, nil
	}))
	return err
}

// benchStore starts a store that runs until the benchmark ends.
func benchStore(b *testing.B, url string, change func(*Config)) *Store {
	b.Helper()
	cfg := testConfig(url)
	change(&cfg)
	s, err := New(cfg)
	if err != nil {
		b.Fatalf("new store: %v", err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- s.Run(ctx) }()
	b.Cleanup(func() {
		cancel()
		if err := errors.Join(<-ended, s.Close()); err != nil {
			b.Errorf("end store: %v", err)
		}
	})
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for !s.Health().Up {
		<-tick.C
	}
	return s
}

// BenchmarkDeliver measures a message's way through the store, inserted to be sent and
// recorded as delivered, against the same without a queue: rows that are inserted and
// updated. The two take turns. The server's processor time says most: it hardly changes
// when others use the machine, too.
func BenchmarkDeliver(b *testing.B) {
	pg := sinktest.StartPostgres(b, sinktest.WithFsync(), sinktest.WithSetting("shared_buffers", "256MB"), sinktest.WithSetting("max_wal_size", "8GB"))
	s := benchStore(b, pg.NewDatabase(), func(c *Config) { c.Node = 1 })
	ctx := context.Background()
	n := &node{number: 1, at: time.Now()}
	const rows, batches, conns = 256, 16, 4
	record := map[string]func([]message.Record) error{
		"queue": func(batch []message.Record) error {
			changes := make([]sink.Change, rows)
			for i, r := range batch {
				changes[i] = sink.Change{Delivery: &sink.Delivery{Record: r}, State: delivered(r.State)}
			}
			return s.RecordChanges(ctx, changes)
		},
		"plain": func(batch []message.Record) error {
			ids := make([][16]byte, len(batch))
			for i, r := range batch {
				ids[i] = r.ID
			}
			_, err := s.pool.Load().Exec(ctx, `UPDATE messages SET status = 'delivered', sent_at = stored_at, delivered_at = stored_at, attempts = $2
				WHERE id = ANY($1)`, ids, delivered(batch[0].State).Attempts)
			return err
		},
	}
	insert := func(batch []message.Record) error {
		results, err := s.Insert(ctx, batch)
		for i := range results {
			batch[i].State = results[i].State
		}
		return err
	}
	wall, server, client := make(map[string]time.Duration), make(map[string]time.Duration), make(map[string]time.Duration)
	for b.Loop() {
		for mode, record := range record {
			work := make([][]message.Record, batches)
			for i := range work {
				work[i] = n.letters(rows)
				for k := range work[i] {
					if mode == "plain" {
						work[i][k].Destination = ""
					}
				}
			}
			for step, do := range []func([]message.Record) error{insert, record} {
				name := mode + []string{"-insert", "-record"}[step]
				used, own, began := pg.CPUTime(), ownTime(b), time.Now()
				var next atomic.Int32
				var wg sync.WaitGroup
				for range conns {
					wg.Go(func() {
						for i := next.Add(1); i <= batches; i = next.Add(1) {
							if err := do(work[i-1]); err != nil {
								b.Errorf("%s: %v", name, err)
							}
						}
					})
				}
				wg.Wait()
				wall[name] += time.Since(began)
				server[name] += pg.CPUTime() - used
				client[name] += ownTime(b) - own
			}
		}
	}
	total := float64(b.N * rows * batches)
	for name, d := range server {
		b.ReportMetric(float64(d.Nanoseconds())/1000/total, name+"-server-µs")
		b.ReportMetric(float64(client[name].Nanoseconds())/1000/total, name+"-client-µs")
	}
	b.ReportMetric(total/(wall["queue-insert"]+wall["queue-record"]).Seconds(), "queue-rows/s")
	b.ReportMetric(total/(wall["plain-insert"]+wall["plain-record"]).Seconds(), "plain-rows/s")
}

// ownTime is the processor time that this process has used.
func ownTime(b *testing.B) time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatalf("ask for the time used: %v", err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

func delivered(s message.State) message.State {
	s.Status, s.SentAt, s.DeliveredAt = message.Delivered, s.StoredAt, s.StoredAt
	s.Attempts = []message.Attempt{{Number: 1, At: s.StoredAt, Outcome: "sent", ChannelCode: "200", Duration: time.Millisecond}}
	return s
}
