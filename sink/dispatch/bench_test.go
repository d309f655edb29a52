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

// processCPUTime returns the user and system CPU time that the process has used.
func processCPUTime() time.Duration {
	var u syscall.Rusage
	if syscall.Getrusage(syscall.RUSAGE_SELF, &u) != nil {
		return 0
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// BenchmarkDispatch measures the CPU time per delivery with an in-memory queue and a channel that
// responds immediately. The case queue=alone is the baseline: the cost of the queue without a
// dispatcher.
func BenchmarkDispatch(b *testing.B) {
	const batch = 1000
	newBatch := func(accounts, n int) []message.Record {
		all := make([]message.Record, batch)
		for i := range all {
			all[i] = newWebhook(fmt.Sprint("a", (n+i)%accounts), fmt.Sprint((n+i)%accounts), i)
		}
		return all
	}
	reportCPU := func(b *testing.B, start time.Duration) {
		b.ReportMetric(float64((processCPUTime()-start).Microseconds())/float64(b.N), "cpu-µs/op")
	}
	for _, accounts := range []int{1, 100, 100_000} {
		b.Run(fmt.Sprintf("queue=alone/accounts=%d", accounts), func(b *testing.B) {
			queue := newFakeStore().queueForNewProcess(1, 7)
			recordDelivered := func(all []*sink.Delivery) {
				for len(all) > 0 {
					n := min(100, len(all))
					changes := make([]sink.DeliveryChange, n)
					for i := range changes {
						changes[i] = sink.DeliveryChange{Delivery: all[i], State: message.State{Status: message.Delivered}}
					}
					if err := queue.RecordChanges(b.Context(), changes); err != nil {
						b.Fatal(err)
					}
					all = all[n:]
				}
			}
			queue.hooks.Handoff = func() func([]*sink.Delivery) { return recordDelivered }
			start := processCPUTime()
			for n := 0; n < b.N; n += batch {
				queue.insert(true, newBatch(accounts, n)[:min(batch, b.N-n)]...)
			}
			reportCPU(b, start)
		})
		b.Run(fmt.Sprintf("queue=sent/accounts=%d", accounts), func(b *testing.B) {
			queue := newFakeStore().queueForNewProcess(1, 7)
			h := startDispatcher(b, queue, dispatch.Config{Settings: webhookSettings(&fakeChannel{})})
			defer h.stop()
			start := processCPUTime()
			for n := 0; n < b.N; n += batch {
				queue.insert(true, newBatch(accounts, n)[:min(batch, b.N-n)]...)
				queue.waitForPending(5 * batch)
			}
			queue.waitForPending(0)
			reportCPU(b, start)
		})
	}
}
