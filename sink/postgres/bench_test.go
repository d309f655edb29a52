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

	"forebay/appliance/testenv/pgtest"
	"forebay/sink"
	"forebay/wal/message"
)

// BenchmarkInsert compares Insert with a plain COPY of the same rows into the same table, with
// fsync enabled as in production. Insert and COPY alternate, so that noise affects both equally.
// Only the ratio between the two is meaningful.
func BenchmarkInsert(b *testing.B) {
	pg := pgtest.StartPostgres(b, pgtest.WithFsync(), pgtest.WithSetting("shared_buffers", "256MB"), pgtest.WithSetting("max_wal_size", "8GB"))
	for _, keyed := range []bool{false, true} {
		for _, rowCount := range []int{1000, 5000} {
			for _, connCount := range []int{1, 4} {
				if keyed && (rowCount != 1000 || connCount != 4) {
					continue
				}
				b.Run(fmt.Sprintf("keyed=%v/rows=%d/conns=%d", keyed, rowCount, connCount), func(b *testing.B) {
					benchmarkInsert(b, pg, keyed, rowCount, connCount)
				})
			}
		}
	}
}

func benchmarkInsert(b *testing.B, pg *pgtest.Postgres, withIdempotencyKeys bool, rows, connCount int) {
	s := startBenchStore(b, pg.NewDatabase(), func(*Config) {})
	ctx := context.Background()
	generators := make([]*recordGenerator, connCount)
	for i := range generators {
		generators[i] = &recordGenerator{nodeNumber: uint16(i + 1), baseTime: time.Now()}
	}
	body := make([]byte, 512)
	for i := range body {
		body[i] = byte('a' + rand.N(26))
	}
	// Rounds is how many batches each connection inserts before the benchmark switches between
	// Store.Insert and plain COPY.
	const rounds = 8
	batches := func() [][][]message.Record {
		batchesByConn := make([][][]message.Record, connCount)
		for c := range batchesByConn {
			for range rounds {
				batch := make([]message.Record, rows)
				for i := range batch {
					batch[i] = generators[c].record(string(body))
					batch[i].Account = fmt.Sprint("account-", i%100)
					if withIdempotencyKeys {
						batch[i].IdempotencyKey = fmt.Sprintf("key %d %d", c, batch[i].Seq)
						batch[i].Fingerprint[0] = 1
					}
				}
				batchesByConn[c] = append(batchesByConn[c], batch)
			}
		}
		return batchesByConn
	}
	elapsedByMode := make(map[string]time.Duration)
	insertFuncsByMode := map[string]func([]message.Record) error{
		"insert": func(batch []message.Record) error { _, err := s.Insert(ctx, batch); return err },
		"copy":   func(batch []message.Record) error { return insertWithPlainCopy(ctx, s.pool.Load(), batch) },
	}
	b.ReportAllocs()
	for b.Loop() {
		for mode, insert := range insertFuncsByMode {
			b.StopTimer()
			pendingBatches := batches()
			b.StartTimer()
			start := time.Now()
			var wg sync.WaitGroup
			for _, connBatches := range pendingBatches {
				wg.Go(func() {
					for _, batch := range connBatches {
						if err := insert(batch); err != nil {
							b.Errorf("%s: %v", mode, err)
						}
					}
				})
			}
			wg.Wait()
			elapsedByMode[mode] += time.Since(start)
		}
	}
	totalRows := float64(b.N * rounds * rows * connCount)
	for mode, d := range elapsedByMode {
		b.ReportMetric(totalRows/d.Seconds(), mode+"-rows/s")
	}
	b.ReportMetric(elapsedByMode["copy"].Seconds()/elapsedByMode["insert"].Seconds(), "ratio")
}

// insertWithPlainCopy is the benchmark's baseline. It runs a bare COPY, which does not handle rows
// that already exist and writes to no other table.
func insertWithPlainCopy(ctx context.Context, pool *pgxpool.Pool, batch []message.Record) error {
	now := time.Now()
	names := []string{"id", "seq", "accepted_at", "stored_at", "node", "test", "derived", "account", "channel", "priority", "status", "body"}
	_, err := pool.CopyFrom(ctx, pgx.Identifier{"messages"}, names, pgx.CopyFromSlice(len(batch), func(i int) ([]any, error) {
		r := &batch[i]
		return []any{[16]byte(r.ID), int64(r.Seq), r.AcceptedAt(), now, int32(r.ID.Node()), r.Test, r.IsCallback, r.Account, "archive", "normal", "stored", r.Body}, nil
	}))
	return err
}

// startBenchStore starts a store that runs until the benchmark ends.
func startBenchStore(b *testing.B, url string, configure func(*Config)) *Store {
	b.Helper()
	cfg := testConfig(url)
	configure(&cfg)
	s, err := New(cfg)
	if err != nil {
		b.Fatalf("new store: %v", err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	runErr := make(chan error, 1)
	go func() { runErr <- s.Run(ctx) }()
	b.Cleanup(func() {
		cancel()
		if err := errors.Join(<-runErr, s.Close()); err != nil {
			b.Errorf("stop store: %v", err)
		}
	})
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for !s.Health().Up {
		<-tick.C
	}
	return s
}

// BenchmarkDeliver measures the cost of inserting messages into the store and its delivery queue,
// and then recording them as delivered. The baseline inserts and updates the same rows without a
// delivery queue. The benchmark alternates between the store and the baseline.
//
// The PostgreSQL server's CPU time is the most reliable result, because other load on the machine
// hardly affects it.
func BenchmarkDeliver(b *testing.B) {
	pg := pgtest.StartPostgres(b, pgtest.WithFsync(), pgtest.WithSetting("shared_buffers", "256MB"), pgtest.WithSetting("max_wal_size", "8GB"))
	s := startBenchStore(b, pg.NewDatabase(), func(c *Config) { c.Node = 1 })
	ctx := context.Background()
	n := &recordGenerator{nodeNumber: 1, baseTime: time.Now()}
	const rows, batchCount, conns = 256, 16, 4
	recordFuncsByMode := map[string]func([]message.Record) error{
		"queue": func(batch []message.Record) error {
			changes := make([]sink.DeliveryChange, rows)
			for i, r := range batch {
				changes[i] = sink.DeliveryChange{Delivery: &sink.Delivery{Record: r}, State: deliveredState(r.State)}
			}
			return s.RecordChanges(ctx, changes)
		},
		"plain": func(batch []message.Record) error {
			ids := make([][16]byte, len(batch))
			for i, r := range batch {
				ids[i] = r.ID
			}
			_, err := s.pool.Load().Exec(ctx, `UPDATE messages SET status = 'delivered', sent_at = stored_at, delivered_at = stored_at, attempts = $2
				WHERE id = ANY($1)`, ids, deliveredState(batch[0].State).Attempts)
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
	wallTimeByMode, serverCPUByMode, clientCPUByStep := make(map[string]time.Duration), make(map[string]time.Duration), make(map[string]time.Duration)
	for b.Loop() {
		for mode, recordFunc := range recordFuncsByMode {
			recordBatches := make([][]message.Record, batchCount)
			for i := range recordBatches {
				recordBatches[i] = n.webhookRecords(rows)
				for k := range recordBatches[i] {
					if mode == "plain" {
						recordBatches[i][k].Destination = ""
					}
				}
			}
			for stepIndex, do := range []func([]message.Record) error{insert, recordFunc} {
				name := mode + []string{"-insert", "-record"}[stepIndex]
				serverCPUBefore, clientCPUBefore, start := pg.CPUTime(), processCPUTime(b), time.Now()
				var next atomic.Int32
				var wg sync.WaitGroup
				for range conns {
					wg.Go(func() {
						for i := next.Add(1); i <= batchCount; i = next.Add(1) {
							if err := do(recordBatches[i-1]); err != nil {
								b.Errorf("%s: %v", name, err)
							}
						}
					})
				}
				wg.Wait()
				wallTimeByMode[name] += time.Since(start)
				serverCPUByMode[name] += pg.CPUTime() - serverCPUBefore
				clientCPUByStep[name] += processCPUTime(b) - clientCPUBefore
			}
		}
	}
	messageCount := float64(b.N * rows * batchCount)
	for name, d := range serverCPUByMode {
		b.ReportMetric(float64(d.Nanoseconds())/1000/messageCount, name+"-server-µs")
		b.ReportMetric(float64(clientCPUByStep[name].Nanoseconds())/1000/messageCount, name+"-client-µs")
	}
	b.ReportMetric(messageCount/(wallTimeByMode["queue-insert"]+wallTimeByMode["queue-record"]).Seconds(), "queue-rows/s")
	b.ReportMetric(messageCount/(wallTimeByMode["plain-insert"]+wallTimeByMode["plain-record"]).Seconds(), "plain-rows/s")
}

// processCPUTime returns the CPU time that this process has used.
func processCPUTime(b *testing.B) time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatalf("get CPU time: %v", err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

func deliveredState(s message.State) message.State {
	s.Status, s.SentAt, s.DeliveredAt = message.Delivered, s.StoredAt, s.StoredAt
	s.Attempts = []message.Attempt{{Number: 1, At: s.StoredAt, Outcome: "sent", ChannelCode: "200", Duration: time.Millisecond}}
	return s
}
