package embedded

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// realisticText returns n bytes of text that compresses about as well as real messages.
func realisticText(rng *rand.Rand, n int) string {
	vocabulary := []string{"your", "order", "has", "been", "shipped", "and", "will", "arrive", "tomorrow", "between", "code", "is", "please", "reply"}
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
			m := message.Message{Account: fmt.Sprint("account-", rng.IntN(100)), Channel: message.ChannelArchive, Priority: message.Normal, Body: realisticText(rng, body)}
			out[i] = append(out[i], message.Record{ID: message.NewID(ms+seq/4000, uint16(seq%4000), 1, m.Priority, rng.Uint64()), Seq: seq,
				Message: m, State: message.State{Status: message.Accepted}})
		}
	}
	return out
}

// BenchmarkInsert measures how many messages Insert stores per second. It covers both messages that
// are only stored and messages that are also queued for delivery. The baseline writes the same
// encoded records in a plain Badger write batch, with the same sync setting.
func BenchmarkInsert(b *testing.B) {
	for _, body := range []int{200, 4000} {
		batches := makeBatches(50, 1000, body)
		run := func(name string, insert func(*Store, []message.Record) error) {
			b.Run(fmt.Sprintf("body=%d/by=%s", body, name), func(b *testing.B) {
				s, err := Open(Config{Dir: b.TempDir(), Format: sinktest.NewestFormat()})
				if err != nil {
					b.Fatal(err)
				}
				defer s.Close()
				for i := range b.N {
					b.StopTimer()
					batch := slices.Clone(batches[i%len(batches)])
					for j := range batch { // The batches are reused, so give their messages later IDs each time.
						id := batch[j].ID
						batch[j].ID = message.NewID(id.UnixMilli()+uint64(i/len(batches))*100_000, id.Counter(), 1, message.Normal, uint64(j))
						batch[j].Seq += uint64(i/len(batches)) * 50_000
					}
					b.StartTimer()
					if err := insert(s, batch); err != nil {
						b.Fatal(err)
					}
				}
				b.ReportMetric(float64(b.N*1000)/b.Elapsed().Seconds(), "rows/s")
			})
		}
		run("store", func(s *Store, batch []message.Record) error {
			_, err := s.Insert(context.Background(), batch)
			return err
		})
		run("queue", func(s *Store, batch []message.Record) error {
			for j := range batch {
				batch[j].Channel, batch[j].Destination, batch[j].TTL = message.ChannelWebhook, "webhook:a.example:443/1", 72*time.Hour
			}
			_, err := s.Insert(context.Background(), batch)
			return err
		})
		run("bare", func(s *Store, batch []message.Record) error {
			wb := s.db.Load().NewWriteBatch()
			for j := range batch {
				if err := wb.Set(batch[j].ID[:], batch[j].Message.AppendEncoded(nil)); err != nil {
					return err
				}
			}
			return wb.Flush()
		})
	}
}
