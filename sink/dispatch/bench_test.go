package dispatch_test

import (
	"context"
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

// BenchmarkPausedDomains measures what retries cost while they wait for an exhausted budget: the
// CPU time, the reads from the store, and the slowest of another account's messages. Each case takes
// 65 s, which covers two scans of the store. The case domains=0 is the baseline.
func BenchmarkPausedDomains(b *testing.B) {
	for _, c := range []struct{ domains, accounts int }{{0, 1}, {100_000, 1}, {100_000, 1000}} {
		b.Run(fmt.Sprintf("domains=%d/accounts=%d", c.domains, c.accounts), func(b *testing.B) {
			queue := newFakeStore().queueForNewProcess(1, 7)
			for i := range c.domains {
				queue.insert(false, newRejectedEmail(fmt.Sprint("a", i%c.accounts), fmt.Sprint("dead", i), i))
			}
			sent := make(chan struct{})
			relay := &fakeChannel{handler: func(_ context.Context, d *sink.Delivery) error {
				if isToDeadDomain(&d.Record) {
					return responseError(sink.OutcomeTemporaryFailure, "451")
				}
				sent <- struct{}{}
				return nil
			}}
			h := startDispatcher(b, queue, dispatch.Config{Settings: emailSettings(relay)})
			defer h.stop()
			readCount := func() float64 {
				queue.mu.Lock()
				defer queue.mu.Unlock()
				return float64(queue.readCount)
			}
			const seconds = 60
			time.Sleep(5 * time.Second)
			startCPU, startReads, slowest := processCPUTime(), readCount(), time.Duration(0)
			for i := range seconds {
				start := time.Now()
				queue.insert(true, newEmail("bystander", "example.org", i))
				<-sent
				slowest = max(slowest, time.Since(start))
				time.Sleep(time.Second - 7*time.Millisecond) // out of step with the pauses
			}
			b.ReportMetric(float64((processCPUTime()-startCPU).Milliseconds())/seconds, "cpu-ms/s")
			b.ReportMetric((readCount()-startReads)/seconds, "reads/s")
			b.ReportMetric(float64(slowest.Milliseconds()), "slowest-ms")
			b.ReportMetric(0, "ns/op")
		})
	}
}
