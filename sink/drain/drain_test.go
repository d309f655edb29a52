package drain_test

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/drain"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// TestMessagesAreStoredWhicheverInsertFails makes each insert fail in turn, with several kinds of
// errors. Every message must eventually be stored exactly once. No message may leave the WAL before
// it is stored.
func TestMessagesAreStoredWhicheverInsertFails(t *testing.T) {
	faults := map[string]error{
		"down":     &sink.UnavailableError{Err: errors.New("connection refused")},
		"rejected": errors.New("relation does not exist"),
	}
	for name, fault := range faults {
		for n := range int32(6) {
			synctest.Test(t, func(t *testing.T) {
				f := newFixture(t)
				var calls atomic.Int32
				f.store.BeforeInsert = func(context.Context) error {
					if calls.Add(1) == n+1 {
						return fault
					}
					return nil
				}
				ids := f.appendMessageCopies(archiveMessage, 50)
				p := f.start(drain.Config{Workers: 2, Settings: drain.Settings{BatchSize: 10}})
				time.Sleep(time.Minute)
				if err := p.stop(); err != nil {
					t.Error(err)
				}
				if got := f.store.count(); got != len(ids) || f.remainingInWAL() != 0 {
					t.Errorf("insert %d fails (%s): %d of %d messages are stored, %d remain in the WAL",
						n+1, name, got, len(ids), f.remainingInWAL())
				}
			})
		}
	}
}

// TestInsertsBackOffDuringOutage checks that during a store outage, the drain retries its current
// batches with backoff and reads nothing more from the WAL. Not reading ahead allows
// higher-priority messages that arrive later to be inserted first.
func TestInsertsBackOffDuringOutage(t *testing.T) {
	for name, healthReportsDown := range map[string]bool{"reported by Health": true, "detected by insert": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFixture(t)
				var storeIsDown atomic.Bool
				storeIsDown.Store(true)
				f.store.BeforeInsert = func(context.Context) error {
					if storeIsDown.Load() {
						// Take some time to fail, as a real store does. The next drain worker is
						// then already waiting for a batch when this insert fails.
						time.Sleep(time.Millisecond)
						return &sink.UnavailableError{Err: errors.New("simulated outage")}
					}
					return nil
				}
				if healthReportsDown {
					f.store.SetDown("simulated outage")
				}
				p := f.start(drain.Config{Workers: 4, Settings: drain.Settings{BatchSize: 10}})
				defer p.stop()
				f.appendMessageCopies(archiveMessage, 1)
				time.Sleep(time.Second)
				f.appendMessageCopies(archiveMessage, 1000)
				time.Sleep(10 * time.Minute)
				f.mu.Lock()
				inFlight := len(f.inFlight)
				f.mu.Unlock()
				if n := len(f.takeInsertCalls()); healthReportsDown && (inFlight > 1 || n > 0) ||
					!healthReportsDown && (inFlight > 1+10 || n < 2*600 || n > 2*1210) {
					t.Errorf("got %d inserts in ten minutes and %d messages in flight; "+
						"want one insert every 0.5 to 1 second for each of the first two batches", n, inFlight)
				}
				if p.Stats().FailingSince.IsZero() != healthReportsDown {
					t.Error("FailingSince must be set if and only if an insert has failed")
				}
				f.store.SetDown("")
				storeIsDown.Store(false)
				time.Sleep(2 * time.Second)
				if f.remainingInWAL() != 0 || !p.Stats().FailingSince.IsZero() {
					t.Errorf("2s after the outage: %d messages remain and FailingSince is %v, want 0 and zero",
						f.remainingInWAL(), p.Stats().FailingSince)
				}
			})
		})
	}
}

// TestInsertLatencyIncludesInsertInFlight checks that a slow insert raises Stats.InsertLatency and
// opens the circuit breaker while the insert is still running. Afterward, the latency must drop and
// the breaker must close.
func TestInsertLatencyIncludesInsertInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		breakers := breaker.New(breaker.Config{Node: 1, Members: func() []uint16 {
			return []uint16{1}
		}, Logger: slog.New(slog.DiscardHandler),
			Settings: breaker.Settings{FailureThreshold: 1, Timeout: 4 * time.Second, RecoveryTime: time.Second}})
		var running sync.WaitGroup
		ctx, cancel := context.WithCancel(t.Context())
		running.Go(func() { breakers.Run(ctx, func(context.Context, breaker.StateReport) error { return nil }) })
		defer running.Wait()
		defer cancel()
		f := newFixture(t)
		f.store.BeforeInsert = func(context.Context) error { time.Sleep(5 * time.Second); return nil }
		p := f.start(drain.Config{Breakers: breakers})
		defer p.stop()
		f.appendMessageCopies(archiveMessage, 1)
		state := func() breaker.CircuitState { return breakers.Status(sink.DatabaseBreakerName).State }
		for step, want := range []time.Duration{3 * time.Second, 4 * time.Second, 0} {
			time.Sleep([]time.Duration{3100 * time.Millisecond, 1500 * time.Millisecond, 12 * time.Second}[step])
			if got := p.Stats().InsertLatency; got.Truncate(time.Second) != want {
				t.Errorf("check %d: got latency %v, want %v", step, got, want)
			}
			if isOpen := state() == breaker.StateOpen; isOpen != (step == 1) {
				t.Errorf("check %d: got breaker open = %v", step, isOpen)
			}
		}
		f.store.BeforeInsert = nil
		f.appendMessageCopies(archiveMessage, 1)
		time.Sleep(time.Second)
		if f.remainingInWAL() != 0 || state() != breaker.StateClosed {
			t.Errorf("%d messages remain and the breaker is %s, want 0 and closed", f.remainingInWAL(), state())
		}
	})
}

// TestBatchSizeAdaptsToInsertLatency checks the size of the batches in which a backlog is drained.
// With a fast store, the size must grow to five times Settings.BatchSize. With a slow store, it
// must shrink to a tenth of Settings.BatchSize.
func TestBatchSizeAdaptsToInsertLatency(t *testing.T) {
	for latency, want := range map[time.Duration]int{10 * time.Millisecond: 500, 3 * time.Second: 10} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t)
			f.store.BeforeInsert = func(context.Context) error { time.Sleep(latency); return nil }
			f.appendMessageCopies(archiveMessage, 6000)
			p := f.start(drain.Config{Workers: 1, Settings: drain.Settings{BatchSize: 100}})
			time.Sleep(time.Minute)
			if calls := f.takeInsertCalls(); len(calls) < 10 || calls[9].n != want {
				t.Errorf("insert latency %v: got batches %v, want %d messages in the tenth batch", latency, calls, want)
			}
			if err := p.stop(); err != nil {
				t.Error(err)
			}
		})
	}
}

// The inserts of login codes are quick because they are small, and say nothing about a slow store.
func TestExpeditedBatchesDoNotChangeBatchSize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, code := newFixture(t), archiveMessage
		f.timePerRecord, code.Priority = 3*time.Millisecond, message.Critical
		f.appendMessageCopies(archiveMessage, 6000)
		p := f.start(drain.Config{Workers: 1, Settings: drain.Settings{BatchSize: 100}})
		defer p.kill()
		var codes []message.ID
		for range 16 {
			time.Sleep(210 * time.Millisecond)
			codes = append(codes, f.appendMessageCopies(code, 1)...)
		}
		var sizes []int
		for _, call := range f.takeInsertCalls() {
			if call.n > 10 { // not only codes
				sizes = append(sizes, call.n)
			}
		}
		if want := []int{500, 250, 250, 250}; !slices.Equal(sizes, want) {
			t.Errorf("got batches of %v messages, want %v", sizes, want)
		}
		if got := f.store.status(codes[0]); got != message.Queued {
			t.Errorf("control: the first code has the status %v", got)
		}
	})
}

// The first critical message is read with a full batch, and the second arrives while all workers
// are busy.
func TestCriticalMessagesDoNotWaitForBulkInserts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, code := newFixture(t), archiveMessage
		f.timePerRecord, code.Priority = time.Millisecond, message.Critical
		f.appendMessageCopies(archiveMessage, 3000)
		id := f.appendMessageCopies(code, 1)[0]
		var watermark atomic.Pointer[sink.DrainWatermark]
		p := f.start(drain.Config{Settings: drain.Settings{BatchSize: 100},
			OnWatermark: func(w sink.DrainWatermark) { watermark.Store(&w) }})
		defer p.stop()
		for want := 1; want <= 2; want++ {
			time.Sleep(10 * time.Millisecond)
			if n := f.store.count(); n != want {
				t.Errorf("%d messages are stored, want the %d critical ones", n, want)
			}
			if !watermark.Load().IsAbove(id) {
				t.Errorf("an ordered endpoint would not get critical message %d yet", want)
			}
			id = f.appendMessageCopies(code, 1)[0]
		}
	})
}

func TestSlowInsertsAreSpreadOverWorkers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const latency, workers = 6 * time.Second, 4
		f := newFixture(t)
		var lastStart atomic.Pointer[time.Time]
		f.store.BeforeInsert = func(context.Context) error {
			lastStart.Store(new(time.Now()))
			time.Sleep(latency)
			return nil
		}
		p := f.start(drain.Config{Workers: workers, Settings: drain.Settings{BatchSize: 1000}})
		defer p.stop()
		for start := time.Now(); time.Since(start) < 6*latency; {
			f.appendMessageCopies(archiveMessage, 1)
			time.Sleep(250 * time.Millisecond)
			gap := time.Since(*lastStart.Load())
			// A worker polls every 8 ms, and then waits 100 ms for its batch to fill.
			if time.Since(start) > 2*latency && gap > latency/workers+108*time.Millisecond {
				t.Fatalf("after %v: no insert has started for %v", time.Since(start), gap)
			}
		}
	})
}

// Both workers wait for a lock, for 28 s and 3 s. The store is fast again afterward.
func TestEarlierSlowInsertsDelayNoMessage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		unlockAt := time.Now().Add(28 * time.Second)
		var insertCount atomic.Int32
		f.store.BeforeInsert = func(context.Context) error {
			insertCount.Add(1)
			time.Sleep(time.Until(unlockAt))
			return nil
		}
		p := f.start(drain.Config{Workers: 2, Settings: drain.Settings{BatchSize: 1000},
			// Both inserts have ended before either worker reads again.
			OnDrained: func([]message.Entry) { time.Sleep(time.Millisecond) }})
		defer p.stop()
		for _, pause := range []time.Duration{25 * time.Second, 3100 * time.Millisecond, 100 * time.Millisecond} {
			f.appendMessageCopies(archiveMessage, 1)
			time.Sleep(pause)
		}
		if n := insertCount.Load(); n != 3 {
			t.Errorf("%d inserts have started, want 3", n)
		}
	})
}

// TestInsertIntervalAdaptsToLoad checks two things for various message rates and store latencies:
// messages do not wait needlessly for a batch to fill, and the store never gets a rapid series of
// tiny batches.
func TestInsertIntervalAdaptsToLoad(t *testing.T) {
	const ms = time.Millisecond
	for _, c := range []struct {
		name string
		// interval is the time between messages, and latency is the duration of an insert.
		interval, latency time.Duration
		timeout           time.Duration
		wantInsertGap     time.Duration // expected time between inserts
	}{
		{"low rate", 50 * ms, 2 * ms, 100 * ms, 50 * ms},
		{"fast store", ms, ms, 100 * ms, 8 * ms},
		{"remote store", ms, 15 * ms, 100 * ms, 30 * ms},
		{"slow store", ms, 80 * ms, 100 * ms, 100 * ms},
		{"short timeout", ms, ms, 3 * ms, 3 * ms},
		{"full batches", ms / 10, 15 * ms, 100 * ms, 20 * ms},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t)
			f.store.BeforeInsert = func(context.Context) error { time.Sleep(c.latency); return nil }
			settings := drain.Settings{BatchSize: 200, BatchTimeout: c.timeout}
			defer f.start(drain.Config{Settings: settings}).stop()
			time.Sleep(time.Second)
			start := time.Now()
			for time.Since(start) < time.Second {
				f.appendMessageCopies(archiveMessage, 1)
				time.Sleep(c.interval)
				synctest.Wait()
			}
			inserts := f.takeInsertCalls()
			if insertDelay := inserts[0].at.Sub(start); insertDelay != 0 {
				t.Errorf("%s: the first message waited for %v", c.name, insertDelay)
			}
			for i := len(inserts) / 2; i < len(inserts); i++ {
				if gap := inserts[i].at.Sub(inserts[i-1].at); gap != c.wantInsertGap {
					t.Fatalf("%s: inserts are %v apart, want %v", c.name, gap, c.wantInsertGap)
				}
			}
		})
	}
}

// TestSlowInsertDoesNotDelayNextBatch checks that a single slow insert does not increase the time
// that the drain waits for the next batch to fill.
func TestSlowInsertDoesNotDelayNextBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		var inserts atomic.Int32
		f.store.BeforeInsert = func(context.Context) error {
			if inserts.Add(1) == 3 {
				time.Sleep(45 * time.Millisecond)
			}
			return nil
		}
		defer f.start(drain.Config{Workers: 1}).stop()
		for range 6 {
			time.Sleep(60 * time.Millisecond)
			f.appendMessageCopies(archiveMessage, 1)
			synctest.Wait()
			if calls := f.takeInsertCalls(); len(calls) != 1 {
				t.Fatalf("after %d inserts, a message was not inserted immediately", inserts.Load())
			}
		}
	})
}

// TestUndecodableEntryStaysInWAL checks that an entry that cannot be decoded stays in the WAL and
// does not block other messages.
func TestUndecodableEntryStaysInWAL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.appendMessageCopies(archiveMessage, 3)
		undecodableID := f.appendPayload(message.Normal, []byte("nonsense"))
		f.appendMessageCopies(archiveMessage, 3)
		p := f.start(drain.Config{})
		time.Sleep(time.Second)
		if err := p.stop(); err != nil {
			t.Error(err)
		}
		if _, err := p.LookupMessage(undecodableID); err != nil || f.remainingInWAL() != 1 || f.store.count() != 6 {
			t.Errorf("Lookup returned %v; %d remain in the WAL, %d are stored; want nil, 1 and 6",
				err, f.remainingInWAL(), f.store.count())
		}
	})
}

// TestMessageWithUnknownChannelStaysInWAL uses a message whose channel exists only in a newer
// version of Forebay. The current version must be able to decode the message, but must leave the
// message in the WAL for the newer version to handle.
func TestMessageWithUnknownChannelStaysInWAL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		unknownChannelMessage := archiveMessage
		unknownChannelMessage.Channel = message.Channel(len(message.Channels) + 1)
		id := f.appendMessageCopies(unknownChannelMessage, 1)[0]
		f.appendMessageCopies(archiveMessage, 3)
		p := f.start(drain.Config{})
		time.Sleep(time.Second)
		if err := p.stop(); err != nil {
			t.Error(err)
		}
		if f.remainingInWAL() != 1 || f.store.count() != 3 {
			t.Errorf("%d remain in the WAL, %d are stored; want 1 and 3", f.remainingInWAL(), f.store.count())
		}
		entry, _ := p.LookupMessage(id)
		if r, err := entry.Record(); err != nil || r.Channel != unknownChannelMessage.Channel {
			t.Errorf("the WAL has %+v, %v", r, err)
		}
	})
}

// TestBatchRejectedAfterOutageDoesNotBlockOtherBatches makes the insert of one batch fail twice:
// first because the store is down, and then because the store rejects the batch. The drain must
// recognize that the store is up again and insert other batches.
func TestBatchRejectedAfterOutageDoesNotBlockOtherBatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		var calls atomic.Int32
		f.store.BeforeInsert = func(context.Context) error {
			return map[int32]error{
				1: &sink.UnavailableError{Err: errors.New("simulated outage")}, 2: errors.New("simulated rejection"),
			}[calls.Add(1)]
		}
		p := f.start(drain.Config{Workers: 2, Settings: drain.Settings{BatchSize: 10}})
		defer p.stop()
		f.appendMessageCopies(archiveMessage, 1)
		time.Sleep(time.Second)
		f.appendMessageCopies(archiveMessage, 10)
		time.Sleep(time.Second)
		if n := f.store.count(); n != 10 {
			t.Errorf("got %d stored messages while one batch is rejected, want 10", n)
		}
	})
}

// TestEntryRejectedByStoreStaysInWAL checks that an entry that the store rejects stays in the WAL
// and does not block other messages.
func TestEntryRejectedByStoreStaysInWAL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.appendMessageCopies(archiveMessage, 3)
		rejectedMessage := archiveMessage
		rejectedMessage.Account = alwaysRejectedAccount
		rejectedID := f.appendMessageCopies(rejectedMessage, 1)[0]
		f.appendMessageCopies(archiveMessage, 3)
		p := f.start(drain.Config{})
		time.Sleep(time.Second)
		if err := p.stop(); err != nil {
			t.Error(err)
		}
		if _, err := p.LookupMessage(rejectedID); err != nil || f.remainingInWAL() != 1 || f.store.count() != 6 {
			t.Errorf("Lookup returned %v; %d remain in the WAL, %d are stored; want nil, 1 and 6",
				err, f.remainingInWAL(), f.store.count())
		}
	})
}

// TestInvalidMessageIsStoredAsRejected checks that a message that fails validation is stored with
// the reason, and does not affect other messages.
func TestInvalidMessageIsStoredAsRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		ids := append(f.appendMessageCopies(webhookMessage("nowhere"), 1),
			f.appendMessageCopies(webhookMessage("a"), 1)...)
		p := f.start(drain.Config{})
		time.Sleep(time.Second)
		if err := p.stop(); err != nil {
			t.Error(err)
		}
		r, err := f.store.Get(t.Context(), "a", ids[0])
		if err != nil || r.Status != message.Rejected || r.Error == nil || r.Error.Code != "no_address" ||
			r.FailedAt.IsZero() {
			t.Errorf("got state %+v, %v; want rejected", r.State, err)
		}
		if got := f.store.status(ids[1]); got != message.Queued {
			t.Errorf("the other message is %v, want queued", got)
		}
	})
}

// TestShutdownWaitsForInsertWithinGracePeriod shuts down while an insert is in flight. If the
// insert finishes within the grace period, its messages are removed from the WAL. A slower insert
// is aborted, and its messages stay in the WAL.
func TestShutdownWaitsForInsertWithinGracePeriod(t *testing.T) {
	for latency, wantRemaining := range map[time.Duration]int{3 * time.Second: 0, time.Minute: 10} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t)
			f.store.BeforeInsert = func(ctx context.Context) error {
				select {
				case <-time.After(latency):
					return nil
				case <-ctx.Done():
					return context.Cause(ctx)
				}
			}
			f.appendMessageCopies(archiveMessage, 10)
			p := f.start(drain.Config{Settings: drain.Settings{ShutdownGrace: 10 * time.Second}})
			time.Sleep(time.Second)
			start := time.Now()
			if err := p.stop(); err != nil {
				t.Error(err)
			}
			if stopTime := time.Since(start); stopTime > 10*time.Second || f.remainingInWAL() != wantRemaining {
				t.Errorf("insert latency %v: stopped after %v with %d messages remaining, want %d",
					latency, stopTime, f.remainingInWAL(), wantRemaining)
			}
		})
	}
}

// TestShutdownEmptiesWAL checks that all queued messages are stored before Run returns, even if one
// insert fails. If the store is down or rejects the batches, Run must return promptly and leave the
// messages in the WAL.
func TestShutdownEmptiesWAL(t *testing.T) {
	unavailableErr, rejectionErr := &sink.UnavailableError{Err: errors.New("connection refused")},
		errors.New("relation does not exist")
	for name, tc := range map[string]struct {
		fault       error
		from, to    int32 // the nth insert fails if from <= n <= to
		downReason  string
		stored      int
		maxDuration time.Duration
	}{
		"up":               {stored: 5000, maxDuration: 10 * time.Second},
		"one insert fails": {fault: unavailableErr, from: 1, to: 1, stored: 5000, maxDuration: 10 * time.Second},
		"starting": {downReason: reasonStarting, stored: 5000,
			maxDuration: 15 * time.Second},
		"down": {fault: unavailableErr, to: 1 << 30, downReason: "simulated outage",
			maxDuration: 2 * time.Second},
		"rejects": {fault: rejectionErr, to: 1 << 30, maxDuration: 2 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t)
			var calls atomic.Int32
			release := make(chan struct{})
			f.store.BeforeInsert = func(context.Context) error {
				<-release
				if tc.fault != nil {
					if n := calls.Add(1) - 1; n >= tc.from && n <= tc.to {
						return tc.fault
					}
				}
				time.Sleep(100 * time.Millisecond)
				return nil
			}
			f.appendMessageCopies(archiveMessage, 5000)
			f.store.SetDown(tc.downReason)
			p := f.start(drain.Config{Workers: 2, Settings: drain.Settings{BatchSize: 100, ShutdownGrace: time.Minute}})
			synctest.Wait()
			start := time.Now()
			time.AfterFunc(time.Millisecond, func() { close(release) })
			if tc.downReason == reasonStarting {
				time.AfterFunc(3*time.Second, func() { f.store.SetDown("") })
			}
			if err := p.stop(); err != nil {
				t.Errorf("%s: %v", name, err)
			}
			if elapsed := time.Since(start); elapsed > tc.maxDuration || f.store.count() != tc.stored ||
				f.remainingInWAL() != 5000-tc.stored {
				t.Errorf("%s: stopped after %v with %d stored and %d remaining in the WAL, want %d stored within %v",
					name, elapsed, f.store.count(), f.remainingInWAL(), tc.stored, tc.maxDuration)
			}
		})
	}
}

func TestRunReturnsWALError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		p := f.start(drain.Config{})
		synctest.Wait()
		p.mu.Lock()
		p.dead = true
		p.mu.Unlock()
		f.appendMessageCopies(archiveMessage, 1)
		synctest.Wait()
		if err := p.stop(); !errors.Is(err, errProcessDead) {
			t.Errorf("Run returned %v, want %v", err, errProcessDead)
		}
	})
}

// TestRandomFaultsLoseNoMessages mixes store outages, lost responses, cancellations, restarts and
// kills at random. Every message must reach the store. If it was canceled before the store had
// it, its stored status must be Canceled.
func TestRandomFaultsLoseNoMessages(t *testing.T) {
	for seed := range uint64(testenv.IterationCount(20, 1000)) {
		synctest.Test(t, func(t *testing.T) { testNoMessageIsLost(t, rand.New(rand.NewPCG(seed, 1))) })
	}
}

func testNoMessageIsLost(t *testing.T, r *rand.Rand) {
	f := newFixture(t)
	drops := retry.NewJitter(r.Uint64()) // the workers cannot share r
	f.store.ShouldDropResponse = func() bool { return drops.Uint64()%4 == 0 }
	stops := &fakeStops{}
	cfg := drain.Config{Stops: stops, Workers: 1 + r.IntN(4), Settings: drain.Settings{BatchSize: 1 + r.IntN(100)}}
	p := f.start(cfg)
	var allIDs, canceled []message.ID
	for range 60 {
		allIDs = append(allIDs, f.appendMessageCopies(webhookMessage("a"), r.IntN(50))...)
		time.Sleep(time.Duration(r.IntN(2000)) * time.Millisecond)
		switch r.IntN(12) {
		case 0, 1, 2:
			f.store.SetDown("simulated outage")
		case 3, 4:
			f.store.SetDown("")
		case 5, 6, 7:
			if len(allIDs) == 0 {
				continue
			}
			synctest.Wait() // no insert is between its check and its commit
			id := allIDs[r.IntN(len(allIDs))]
			stops.cancel(id)
			if f.store.status(id) == 0 {
				canceled = append(canceled, id)
			}
		case 8:
			p.stop()
			p = f.start(cfg)
		case 9:
			p.kill()
			p = f.start(cfg)
		}
	}
	f.store.SetDown("")
	time.Sleep(10 * time.Minute)
	if err := p.stop(); err != nil {
		t.Error(err)
	}
	if n := f.store.count(); n != len(allIDs) || f.remainingInWAL() != 0 {
		t.Errorf("%d of %d messages are stored, %d remain in the WAL", n, len(allIDs), f.remainingInWAL())
	}
	for _, id := range canceled {
		if s := f.store.status(id); s != message.Canceled {
			t.Errorf("a canceled message was stored as %v", s)
		}
	}
}

// An event is small in the WAL, but the store makes a record for each of its endpoints.
func TestDeliveriesOfEventsCountTowardBatchSize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		event := webhookMessage("a")
		event.To, event.Type, event.EndpointIDs = "", "invoice.paid", make([]string, 1000)
		f.appendMessageCopies(event, 10)
		p := f.start(drain.Config{Workers: 1, Settings: drain.Settings{BatchSize: 10_000, MaxBatchBytes: 8 << 20}})
		defer p.stop()
		time.Sleep(time.Second)
		if calls := f.takeInsertCalls(); len(calls) != 3 || f.store.count() != 10 {
			t.Errorf("stored %d events in the inserts %v, want 10 in batches of 4", f.store.count(),
				calls)
		}
	})
}

// The workers must resume after an outage, even if only an abandoned insert has detected it.
func TestDrainResumesAfterStoreEntriesTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.store.SetDown("connection refused")
		p := f.start(drain.Config{Workers: 1})
		defer p.stop()
		ids := f.appendMessageCopies(webhookMessage("a"), 2)
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		replica := message.Entry{Payload: archiveMessage.AppendEncoded(nil)}
		if err := p.StoreEntries(ctx, []message.Entry{replica}, false); !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("insert during the outage: %v", err)
		}

		f.store.SetDown("")
		time.Sleep(time.Second)
		if got := f.store.count(); got != len(ids) {
			t.Errorf("%d of %d messages are stored a second after the outage", got, len(ids))
		}
	})
}
