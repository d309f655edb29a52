package dispatch_test

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// cpu returns the processor time that the process has used.
func cpu() time.Duration {
	var u syscall.Rusage
	if syscall.Getrusage(syscall.RUSAGE_SELF, &u) != nil {
		return 0
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// BenchmarkDispatch measures the processor time for a delivery with a queue in memory and a
// channel that answers at once. queue=alone is what the queue itself costs.
func BenchmarkDispatch(b *testing.B) {
	const batch = 1000
	messages := func(accounts, n int) []message.Record {
		all := make([]message.Record, batch)
		for i := range all {
			all[i] = hook(fmt.Sprint("a", (n+i)%accounts), fmt.Sprint((n+i)%accounts), i)
		}
		return all
	}
	report := func(b *testing.B, began time.Duration) {
		b.ReportMetric(float64((cpu()-began).Microseconds())/float64(b.N), "cpu-µs/op")
	}
	for _, accounts := range []int{1, 100, 100_000} {
		b.Run(fmt.Sprintf("queue=alone/accounts=%d", accounts), func(b *testing.B) {
			v := newTable().process(1, 7)
			end := func(all []*sink.Delivery) {
				for len(all) > 0 {
					n := min(100, len(all))
					changes := make([]sink.Change, n)
					for i := range changes {
						changes[i] = sink.Change{Delivery: all[i], State: message.State{Status: message.Delivered}}
					}
					if err := v.RecordChanges(b.Context(), changes); err != nil {
						b.Fatal(err)
					}
					all = all[n:]
				}
			}
			v.hooks.BeginOffer = func() func([]*sink.Delivery) { return end }
			began := cpu()
			for n := 0; n < b.N; n += batch {
				v.insert(true, messages(accounts, n)[:min(batch, b.N-n)]...)
			}
			report(b, began)
		})
		b.Run(fmt.Sprintf("queue=sent/accounts=%d", accounts), func(b *testing.B) {
			v := newTable().process(1, 7)
			w := run(b, v, dispatch.Config{Settings: webhooks(&receiver{})})
			defer w.stop()
			began := cpu()
			for n := 0; n < b.N; n += batch {
				v.insert(true, messages(accounts, n)[:min(batch, b.N-n)]...)
				v.await(5 * batch)
			}
			v.await(0)
			report(b, began)
		})
	}
}
