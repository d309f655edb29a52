package dispatch_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// mortal is a channel of a process that can be killed: from then on nothing leaves it.
type mortal struct {
	*receiver
	dead atomic.Bool
}

func (m *mortal) Send(ctx context.Context, d *sink.Delivery) (sink.SendResult, error) {
	if m.dead.Load() {
		<-ctx.Done()
		return sink.SendResult{}, &sink.DeliveryError{Classification: sink.Classification{Outcome: sink.OutcomeUnknown, BreakerResult: breaker.Failure}}
	}
	return m.receiver.Send(ctx, d)
}

func (*mortal) Validate(*message.Message) *message.Failure { return nil }
func (*mortal) Close() error                               { return nil }

// TestKilledAtAnyTime: a process is killed again and again while it sends, and another takes
// its queue. Every message arrives, and only what was under way or unrecorded arrives twice.
func TestKilledAtAnyTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const messages, kills = 20_000, 8
		table, r := newTable(), &receiver{answer: func(context.Context, *sink.Delivery) error {
			time.Sleep(jitter(4 * time.Millisecond))
			return nil
		}}
		v := table.process(1, 7)
		for i := range 20 {
			v.insert(false, hooksTo("a", fmt.Sprint("x", i), messages/20)...)
		}
		var stops []func()
		for range kills {
			v.latency = time.Millisecond
			m := &mortal{receiver: r}
			stops = append(stops, run(t, v, dispatch.Config{Settings: webhooks(m)}).stop)
			time.Sleep(50*time.Millisecond + jitter(50*time.Millisecond)) // too short for all of them, eight times
			m.dead.Store(true)
			v.fail(true)
			v = table.process(1, 7)
		}
		if arrived, _ := r.tally(); arrived == messages {
			t.Fatal("all had arrived before the last kill")
		}
		w := run(t, v, dispatch.Config{Settings: webhooks(r)})
		time.Sleep(10 * time.Minute)
		arrived, repeated := r.tally()
		if arrived != messages || repeated > kills*256 || v.left() != 0 {
			t.Errorf("%d arrived, %d of them repeatedly, %d are left; want %d, at most %d, and 0", arrived, repeated, v.left(), messages, kills*256)
		}
		t.Logf("%d of %d were sent again after %d kills", repeated, messages, kills)
		w.stop()
		for _, stop := range stops {
			stop()
		}
	})
}

// TestLostAnswers: the store records what became of a message, or that it is being sent, and its
// answer gets lost. That is recorded again, and all is sent once.
func TestLostAnswers(t *testing.T) {
	for _, unknown := range []dispatch.UnknownOutcomePolicy{dispatch.PolicyRetry, dispatch.PolicyFail} {
		synctest.Test(t, func(t *testing.T) {
			v, r := newTable().process(1, 7), &receiver{}
			settings := webhooks(r)
			settings.UnknownOutcome = unknown
			w := run(t, v, dispatch.Config{Settings: settings})
			defer w.stop()
			for i := range 100 {
				v.mu.Lock()
				v.lose = i % 3
				v.mu.Unlock()
				v.insert(i%2 == 0, hooksTo("a", "x", 10)...)
				time.Sleep(jitter(300 * time.Millisecond))
			}
			time.Sleep(time.Minute)
			if arrived, repeated := r.tally(); arrived != 1000 || repeated != 0 || v.left() != 0 || v.count()[message.Delivered] != 1000 {
				t.Errorf("%v: %d arrived, %d of them repeatedly, %d are left, %v; want 1000, 0 and 0", unknown, arrived, repeated, v.left(), v.count())
			}
		})
	}
}

// TestLateAnswer: the store has inserted messages, and its answer comes late. Meanwhile they are found,
// and sent or canceled. That is their end.
func TestLateAnswer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, r := newTable().process(1, 7), &receiver{}
		w := run(t, v, dispatch.Config{Settings: webhooks(r)})
		defer w.stop()
		time.Sleep(time.Second) // until it has looked for what there was before
		offer := v.hooks.BeginOffer
		v.hooks.BeginOffer = func() func([]*sink.Delivery) {
			stored := offer()
			return func(all []*sink.Delivery) { time.Sleep(400 * time.Millisecond); stored(all) }
		}
		canceled := hook("a", "x", 0)
		canceled.ID = message.NewID(1, 1, 1, message.Normal, 1)
		r.set(func(ctx context.Context, d *sink.Delivery) error {
			if d.Record.ID == canceled.ID {
				t.Error("a canceled message was sent")
			}
			return nil
		})
		go v.insert(true, append(hooksTo("a", "x", 20), canceled)...)
		time.Sleep(100 * time.Millisecond)
		if _, err := w.Cancel(t.Context(), canceled.ID); err != nil {
			t.Errorf("cancel: %v", err)
		}
		w.Reevaluate()
		time.Sleep(time.Second)
		if arrived, repeated := r.tally(); arrived != 20 || repeated != 0 || v.left() != 0 {
			t.Errorf("%d arrived, %d of them repeatedly, %d are left; want 20, 0 and 0", arrived, repeated, v.left())
		}
	})
}

// countedRecords counts the transactions in which a queue records outcomes.
type countedRecords struct {
	sink.Queue
	n atomic.Int32
}

func (q *countedRecords) RecordChanges(ctx context.Context, changes []sink.Change) error {
	q.n.Add(1)
	return q.Queue.RecordChanges(ctx, changes)
}

// TestOutcomesShareTransactions: a trickle of outcomes is recorded twenty times a second, and a
// flood of them does not wait for that.
func TestOutcomesShareTransactions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, r := newTable().process(1, 7), &receiver{}
		records := &countedRecords{Queue: v}
		defer runOn(t, v, records, dispatch.Config{Settings: webhooks(r)}).stop()
		for i := range 200 {
			v.insert(true, hook("a", "x", i))
			time.Sleep(5 * time.Millisecond)
		}
		time.Sleep(50 * time.Millisecond)
		if n := records.n.Load(); n > 22 || v.left() != 0 {
			t.Errorf("%d transactions, %d outcomes left; want 22 at most, and 0", n, v.left())
		}
		v.insert(true, hooksTo("a", "x", 5000)...)
		time.Sleep(200 * time.Millisecond)
		if arrived, _ := r.tally(); arrived != 5200 {
			t.Errorf("%d of 5200 have arrived", arrived)
		}
	})
}

// TestStoreDown: while the store takes no outcomes, only so many attempts are made that a
// kill can repeat few. When it is back, all goes on, and nothing was sent twice.
func TestStoreDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, r := newTable().process(1, 7), &receiver{}
		w := run(t, v, dispatch.Config{Settings: webhooks(r)})
		defer w.stop()
		v.insert(true, hooksTo("a", "x", 10)...)
		time.Sleep(time.Second)
		v.fail(true)
		v.insert(true, hooksTo("a", "x", 2000)...)
		time.Sleep(time.Hour)
		if arrived, _ := r.tally(); arrived < 200 || arrived > 10+256 {
			t.Errorf("%d arrived while the store was down, want about 256", arrived)
		}
		if reason, _ := w.Waits(&message.Record{Message: message.Message{Channel: message.ChannelWebhook}, Destination: "webhook:x.test:443/x"}); reason != sink.HoldStoreDown {
			t.Errorf("a message waits for %q, want %q", reason, sink.HoldStoreDown)
		}
		v.fail(false)
		time.Sleep(time.Minute)
		if arrived, repeated := r.tally(); arrived != 2010 || repeated != 0 || v.left() != 0 {
			t.Errorf("%d arrived, %d of them repeatedly, %d are left; want 2010, 0 and 0", arrived, repeated, v.left())
		}
	})
}

// TestQueueMoves: two processes take a queue from each other while both send. Whoever has
// it sends, and only what was under way when it moved may arrive twice.
func TestQueueMoves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const messages, moves = 20_000, 10
		table, r := newTable(), &receiver{answer: func(context.Context, *sink.Delivery) error {
			time.Sleep(time.Millisecond)
			return nil
		}}
		a, b := table.process(1, 1), table.process(2, 2)
		for _, v := range []*storeView{a, b} {
			for i := range 10 {
				v.insert(false, hooksTo("a", fmt.Sprint("x", i), messages/20)...)
			}
			defer run(t, v, dispatch.Config{Settings: webhooks(r)}).stop()
		}
		for i := range moves {
			time.Sleep(20 * time.Millisecond)
			if i%2 == 0 {
				a.take(2)
			} else {
				b.take(1, 2)
			}
		}
		time.Sleep(time.Minute)
		if arrived, repeated := r.tally(); arrived != messages || repeated > moves*256 || table.left() != 0 {
			t.Errorf("%d arrived, %d of them repeatedly, %d are left; want %d, at most %d, and 0", arrived, repeated, table.left(), messages, moves*256)
		}
	})
}

// TestNoAttemptWithoutTheRight: none begins after the time until which this process may
// send, nor while its queues are held, and both are noticed at once when they end. After the stop, nobody looks any more.
func TestNoAttemptWithoutTheRight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, r := newTable().process(1, 7), &receiver{answer: func(context.Context, *sink.Delivery) error {
			time.Sleep(100 * time.Millisecond)
			return nil
		}}
		v.set(func(o *sink.Ownership) { o.Paused = true })
		v.insert(false, hooksTo("a", "x", 20_000)...)
		w := run(t, v, dispatch.Config{Settings: webhooks(r)})
		defer w.stop()
		time.Sleep(time.Minute)
		if arrived, _ := r.tally(); arrived != 0 {
			t.Fatalf("%d arrived while the queues were held", arrived)
		}
		v.set(func(o *sink.Ownership) { o.Paused, o.LeaseExpiry = false, time.Now().Add(15*time.Second) })
		time.Sleep(15*time.Second + 10*time.Millisecond)
		synctest.Wait()
		before, _ := r.tally()
		time.Sleep(time.Minute)
		if after, _ := r.tally(); before == 0 || after != before {
			t.Fatalf("%d arrived until the right to send ended, %d a minute later", before, after)
		}
		v.mu.Lock()
		v.owned = &sink.Ownership{Queues: v.owned.Queues, LeaseExpiry: time.Now().Add(time.Hour)} // nobody is told
		v.mu.Unlock()
		time.Sleep(2 * time.Second)
		if after, _ := r.tally(); after == before {
			t.Error("nothing was sent after the right to send was renewed")
		}
		w.stop()
		w.NotifyDue(0)
		synctest.Wait() // the goroutine of the last attempt still looks for a next one
		looked := func() int {
			v.mu.Lock()
			defer v.mu.Unlock()
			return v.looked
		}
		atStop := looked()
		time.Sleep(time.Minute)
		if since := looked() - atStop; since > 0 {
			t.Errorf("a minute after the stop, it was asked %d times what may be sent", since)
		}
	})
}

// TestFoundWhileBeingSent: with the policy fail, a message whose attempt a kill cut off is
// not sent again. It fails, unless its provider reports on it in time.
func TestFoundWhileBeingSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table, r := newTable(), &receiver{}
		settings := webhooks(&mortal{receiver: r})
		settings.UnknownOutcome = dispatch.PolicyFail
		settings.Channels["webhook"].Channel.(*mortal).dead.Store(true)
		v := table.process(1, 7)
		killed := run(t, v, dispatch.Config{Settings: settings})
		v.insert(true, hook("a", "x", 0))
		time.Sleep(time.Second)
		if s := v.state().Status; s != message.Sending {
			t.Fatalf("during the attempt the store has the status %v, want sending", s)
		}
		v.fail(true)
		v = table.process(1, 7)
		settings = webhooks(r)
		settings.UnknownOutcome = dispatch.PolicyFail
		defer run(t, v, dispatch.Config{Settings: settings}).stop()
		time.Sleep(50 * time.Second)
		if s := v.state().Status; s != message.Sending {
			t.Errorf("before its provider could have reported, the status is %v, want sending", s)
		}
		time.Sleep(time.Minute)
		if s := v.state(); s.Status != message.Failed || s.Error.Code != "outcome_unknown" || len(s.Attempts) != 1 {
			t.Errorf("it ends as %+v, want failed with outcome_unknown", s)
		}
		if arrived, _ := r.tally(); arrived != 0 {
			t.Error("it was sent again")
		}
		killed.stop()
	})
}

// TestStoreForgetsOutcomes: a database fails over to a server that has the deliveries of messages that were sent or canceled
// in the last seconds. None is sent (again), and the store learns once more what became of them. One that a provider
// gives back after it has taken it is another matter.
func TestStoreForgetsOutcomes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, r := newTable().process(1, 7), &receiver{}
		hold := make(chan struct{})
		r.set(func(_ context.Context, d *sink.Delivery) error {
			if d.Record.Account == "slow" {
				<-hold
			}
			return nil
		})
		settings := webhooks(r)
		settings.Workers, settings.SlowSlots = 1, 1
		w := run(t, v, dispatch.Config{Settings: settings})
		defer w.stop()
		all := []message.Record{hook("slow", "x", 0), hook("a", "x", 0), hook("b", "x", 0)}
		for i := range all {
			all[i].ID, all[i].Status = message.NewID(uint64(time.Now().UnixMilli()), uint16(i), 1, message.Normal, 1), message.Queued
		}
		v.insert(true, all[0])
		synctest.Wait()
		v.insert(true, all[1:]...)
		if _, err := w.Cancel(t.Context(), all[1].ID); err != nil {
			t.Fatal(err)
		}
		close(hold)
		v.await(0)
		v.insert(false, all...) // as it had them
		v.await(0)
		if arrived, repeated := r.tally(); arrived != 2 || repeated != 0 {
			t.Errorf("%d arrived, %d more than once, want 2 and 0", arrived, repeated)
		}
		if n := v.count(); n[message.Delivered] != 2 || n[message.Canceled] != 1 {
			t.Errorf("the store has %v, want 2 delivered and 1 canceled", n)
		}
		back := all[0]
		back.Attempts = []message.Attempt{{Number: 1, Outcome: "sent"}}
		v.insert(true, back)
		v.await(0)
		if _, repeated := r.tally(); repeated != 1 {
			t.Error("a message that was given back is not sent again")
		}
	})
}

// TestStop: no attempt begins after the stop, those under way have the grace period, and
// what became of them is recorded before Run returns.
func TestStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, r := newTable().process(1, 7), &receiver{}
		r.set(func(ctx context.Context, d *sink.Delivery) error {
			select {
			case <-time.After(map[string]time.Duration{"webhook:x.test:443/slow": 5 * time.Second, "webhook:x.test:443/dead": time.Hour}[d.Record.Destination]):
				return nil
			case <-ctx.Done():
				return fault(sink.OutcomeTemporaryFailure)
			}
		})
		w := run(t, v, dispatch.Config{Settings: webhooks(r)})
		v.insert(true, append(hooksTo("a", "slow", 2), hooksTo("a", "dead", 2)...)...)
		time.Sleep(time.Second)
		began := time.Now()
		w.stop()
		if took := time.Since(began); took < 9*time.Second || took > 11*time.Second {
			t.Errorf("the stop took %v, want the grace period of 10 s", took)
		}
		if got := v.count(); got[message.Delivered] != 1 || got[message.Queued] != 3 || v.left() != 3 {
			t.Errorf("after the stop there are %v, %d of them left; want 1 delivered and 3 queued", got, v.left())
		}
		for _, s := range v.states {
			if s.Status == message.Queued && len(s.Attempts) != 0 {
				t.Errorf("an attempt was used up by the stop: %+v", s)
			}
		}
	})
}
