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

	"forebay/appliance/testenv"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/drain"
	"forebay/wal/message"
)

// TestEachCallMayFail: whichever call to the store fails, and how, everything is stored once
// in the end, and leaves the log only then.
func TestEachCallMayFail(t *testing.T) {
	faults := map[string]error{
		"down":    &sink.UnavailableError{Err: errors.New("connection refused")},
		"refused": errors.New("relation does not exist"),
	}
	for name, fault := range faults {
		for n := range int32(6) {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t)
				var calls atomic.Int32
				w.store.Intercept = func(context.Context) error {
					if calls.Add(1) == n+1 {
						return fault
					}
					return nil
				}
				ids := w.accept(toStore, 50)
				p := w.start(drain.Config{Workers: 2, Settings: drain.Settings{BatchSize: 10}})
				time.Sleep(time.Minute)
				if err := p.stop(); err != nil {
					t.Error(err)
				}
				if got := w.store.count(); got != len(ids) || w.left() != 0 {
					t.Errorf("call %d is %s: %d of %d messages are stored, %d are left in the log", n+1, name, got, len(ids), w.left())
				}
			})
		}
	}
}

// TestFewCallsWhileDown: of a store that doesn't take anything one worker finds out when it does,
// ever more rarely. What waits is taken from the log only then: something more important may come.
func TestFewCallsWhileDown(t *testing.T) {
	for name, known := range map[string]bool{"known": true, "not known": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t)
				var down atomic.Bool
				down.Store(true)
				w.store.Intercept = func(context.Context) error {
					if down.Load() {
						// As with a real store, the next worker already waits for a batch when this fails.
						time.Sleep(time.Millisecond)
						return &sink.UnavailableError{Err: errors.New("a test")}
					}
					return nil
				}
				if known {
					w.store.SetDown("a test")
				}
				p := w.start(drain.Config{Workers: 4, Settings: drain.Settings{BatchSize: 10}})
				defer p.stop()
				w.accept(toStore, 1)
				time.Sleep(time.Second)
				w.accept(toStore, 1000)
				time.Sleep(10 * time.Minute)
				w.mu.Lock()
				taken := len(w.taken)
				w.mu.Unlock()
				if n := len(w.calls()); known && (taken > 1 || n > 0) || !known && (taken > 1+10 || n < 2*60 || n > 2*130) {
					t.Errorf("%d calls in ten minutes, %d messages taken; want one call every 5 to 10 seconds for each of the first two batches", n, taken)
				}
				if p.Stats().FailingSince.IsZero() != known {
					t.Error("the store is said to be up")
				}
				w.store.SetDown("")
				down.Store(false)
				time.Sleep(11 * time.Second)
				if w.left() != 0 || !p.Stats().FailingSince.IsZero() {
					t.Errorf("11 s after the store is up, %d messages are left, and it is said to be down since %v", w.left(), p.Stats().FailingSince)
				}
			})
		})
	}
}

// TestSlowStore: that a store is slow is seen while it is, also by its gate, and not for ever after.
func TestSlowStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		gates := breaker.New(breaker.Config{Node: 1, Members: func() []uint16 { return []uint16{1} }, Logger: slog.New(slog.DiscardHandler),
			Settings: breaker.Settings{FailureThreshold: 1, Timeout: 4 * time.Second, RecoveryTime: time.Second}})
		var running sync.WaitGroup
		ctx, cancel := context.WithCancel(t.Context())
		running.Go(func() { gates.Run(ctx, func(context.Context, breaker.Report) error { return nil }) })
		defer running.Wait()
		defer cancel()
		w := newWorld(t)
		w.store.Intercept = func(context.Context) error { time.Sleep(5 * time.Second); return nil }
		p := w.start(drain.Config{Breakers: gates})
		defer p.stop()
		w.accept(toStore, 1)
		state := func() breaker.CircuitState { return gates.Status(sink.DatabaseBreakerName).State }
		for after, want := range []time.Duration{3 * time.Second, 4 * time.Second, 0} {
			time.Sleep([]time.Duration{3100 * time.Millisecond, 1500 * time.Millisecond, 12 * time.Second}[after])
			if got := p.Stats().Latency; got.Truncate(time.Second) != want {
				t.Errorf("look %d: an insert takes %v, want %v", after, got, want)
			}
			if open := state() == breaker.StateOpen; open != (after == 1) {
				t.Errorf("look %d: the breaker is open: %v", after, open)
			}
		}
		w.store.Intercept = nil
		w.accept(toStore, 1)
		time.Sleep(time.Second)
		if w.left() != 0 || state() != breaker.StateClosed {
			t.Errorf("%d messages are left, and the breaker is %s", w.left(), state())
		}
	})
}

// TestBatchesAdapt: a backlog is stored in batches of five times the usual size, or a tenth of it where the store is slow.
func TestBatchesAdapt(t *testing.T) {
	for elapsed, want := range map[time.Duration]int{10 * time.Millisecond: 500, 3 * time.Second: 10} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			w.store.Intercept = func(context.Context) error { time.Sleep(elapsed); return nil }
			w.accept(toStore, 6000)
			p := w.start(drain.Config{Workers: 1, Settings: drain.Settings{BatchSize: 100}})
			time.Sleep(time.Minute)
			if calls := w.calls(); len(calls) < 10 || calls[9].n != want {
				t.Errorf("where an insert takes %v, the batches are %v, want the tenth of %d messages", elapsed, calls, want)
			}
			if err := p.stop(); err != nil {
				t.Error(err)
			}
		})
	}
}

// TestBatchesFollowTheLoad: at any rate and with any store, a message waits for others only as long
// as that is worth it, and the store never gets a trickle of tiny batches.
func TestBatchesFollowTheLoad(t *testing.T) {
	const ms = time.Millisecond
	for _, c := range []struct {
		name           string
		every, elapsed time.Duration // from one message to the next, and for an insert
		timeout        time.Duration
		apart          time.Duration // how inserts should follow each other
	}{
		{"each goes at once", 50 * ms, 2 * ms, 100 * ms, 50 * ms},
		{"a quick store", ms, ms, 100 * ms, 8 * ms},
		{"a store that is far away", ms, 15 * ms, 100 * ms, 30 * ms},
		{"a slow store", ms, 80 * ms, 100 * ms, 100 * ms},
		{"a short timeout", ms, ms, 3 * ms, 3 * ms},
		{"full batches", ms / 10, 15 * ms, 100 * ms, 20 * ms},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			w.store.Intercept = func(context.Context) error { time.Sleep(c.elapsed); return nil }
			tuning := drain.Settings{BatchSize: 200, BatchTimeout: c.timeout}
			defer w.start(drain.Config{Settings: tuning}).stop()
			time.Sleep(time.Second)
			began := time.Now()
			for time.Since(began) < time.Second {
				w.accept(toStore, 1)
				time.Sleep(c.every)
				synctest.Wait()
			}
			calls := w.calls()
			if waited := calls[0].at.Sub(began); waited != 0 {
				t.Errorf("%s: the first message waited for %v", c.name, waited)
			}
			for i := len(calls) / 2; i < len(calls); i++ {
				if apart := calls[i].at.Sub(calls[i-1].at); apart != c.apart {
					t.Fatalf("%s: inserts are %v apart, want %v", c.name, apart, c.apart)
				}
			}
		})
	}
}

// TestSlowInsertDelaysNoOthers: one slow sync is no reason to wait longer for the next batch.
func TestSlowInsertDelaysNoOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		var inserts atomic.Int32
		w.store.Intercept = func(context.Context) error {
			if inserts.Add(1) == 3 {
				time.Sleep(45 * time.Millisecond)
			}
			return nil
		}
		defer w.start(drain.Config{Workers: 1}).stop()
		for range 6 {
			time.Sleep(60 * time.Millisecond)
			w.accept(toStore, 1)
			synctest.Wait()
			if calls := w.calls(); len(calls) != 1 {
				t.Fatalf("after %d inserts, a message waits", inserts.Load())
			}
		}
	})
}

// TestUnreadableEntry: it stays in the log and holds up nobody.
func TestUnreadableEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.accept(toStore, 3)
		bad := w.put(message.Normal, []byte("nonsense"))
		w.accept(toStore, 3)
		p := w.start(drain.Config{})
		time.Sleep(time.Second)
		if err := p.stop(); err != nil {
			t.Error(err)
		}
		if _, err := p.Lookup(bad); err != nil || w.left() != 1 || w.store.count() != 6 {
			t.Errorf("the entry: %v; %d left in the log, %d stored; want only the entry, and 6", err, w.left(), w.store.count())
		}
	})
}

// TestChannelOfANewerVersion: its message can be read, and stays in the log for that version.
func TestChannelOfANewerVersion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		newer := toStore
		newer.Channel = message.Channel(len(message.Channels) + 1)
		id := w.accept(newer, 1)[0]
		w.accept(toStore, 3)
		p := w.start(drain.Config{})
		time.Sleep(time.Second)
		if err := p.stop(); err != nil {
			t.Error(err)
		}
		if w.left() != 1 || w.store.count() != 3 {
			t.Errorf("%d left in the log, %d stored; want 1 and 3", w.left(), w.store.count())
		}
		entry, _ := p.Lookup(id)
		if r, err := entry.Record(); err != nil || r.Channel != newer.Channel {
			t.Errorf("the log has %+v, %v", r, err)
		}
	})
}

// TestRefusedAfterAnOutage: a batch that the store refuses, once it is up again, holds up no other.
func TestRefusedAfterAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		var calls atomic.Int32
		w.store.Intercept = func(context.Context) error {
			return map[int32]error{1: &sink.UnavailableError{Err: errors.New("a test")}, 2: errors.New("a test")}[calls.Add(1)]
		}
		p := w.start(drain.Config{Workers: 2, Settings: drain.Settings{BatchSize: 10}})
		defer p.stop()
		w.accept(toStore, 1)
		time.Sleep(time.Second)
		w.accept(toStore, 10)
		time.Sleep(time.Second)
		if n := w.store.count(); n != 10 {
			t.Errorf("%d messages are stored while one is refused, want 10", n)
		}
	})
}

// TestRefusedEntry: a message that the store never takes holds up nobody either.
func TestRefusedEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.accept(toStore, 3)
		never := toStore
		never.Account = "never"
		bad := w.accept(never, 1)[0]
		w.accept(toStore, 3)
		p := w.start(drain.Config{})
		time.Sleep(time.Second)
		if err := p.stop(); err != nil {
			t.Error(err)
		}
		if _, err := p.Lookup(bad); err != nil || w.left() != 1 || w.store.count() != 6 {
			t.Errorf("the entry: %v; %d left in the log, %d stored; want only the entry, and 6", err, w.left(), w.store.count())
		}
	})
}

// TestRejected: a message that was accepted and can't be sent is stored as rejected, with the reason, and
// holds up nobody.
func TestRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		ids := append(w.accept(toHook("nowhere"), 1), w.accept(toHook("a"), 1)...)
		p := w.start(drain.Config{Validate: func(r *message.Record) *message.Failure {
			if r.To == "nowhere" {
				return &message.Failure{Code: "no_address"}
			}
			return nil
		}})
		time.Sleep(time.Second)
		if err := p.stop(); err != nil {
			t.Error(err)
		}
		r, err := w.store.Get(t.Context(), "a", ids[0])
		if err != nil || r.Status != message.Rejected || r.Error == nil || r.Error.Code != "no_address" || r.FailedAt.IsZero() {
			t.Errorf("stored as %+v, %v, want it rejected", r.State, err)
		}
		if got := w.store.status(ids[1]); got != message.Queued {
			t.Errorf("the other message is %v, want queued", got)
		}
	})
}

// TestStop: an insert in progress may finish within the grace period, and what it stored
// leaves the log. One that takes longer is given up, and its messages stay.
func TestStop(t *testing.T) {
	for elapsed, left := range map[time.Duration]int{3 * time.Second: 0, time.Minute: 10} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			w.store.Intercept = func(ctx context.Context) error {
				select {
				case <-time.After(elapsed):
					return nil
				case <-ctx.Done():
					return context.Cause(ctx)
				}
			}
			w.accept(toStore, 10)
			p := w.start(drain.Config{Settings: drain.Settings{ShutdownGrace: 10 * time.Second}})
			time.Sleep(time.Second)
			began := time.Now()
			if err := p.stop(); err != nil {
				t.Error(err)
			}
			if elapsed := time.Since(began); elapsed > 10*time.Second || w.left() != left {
				t.Errorf("an insert of %v: stopped after %v, with %d messages left, want %d", elapsed, elapsed, w.left(), left)
			}
		})
	}
}

// TestStopEmptiesTheLog: what waits goes to the store before the drain ends, also past a call that
// fails. A store that is down, or refuses it, holds up nobody for long.
func TestStopEmptiesTheLog(t *testing.T) {
	down, refused := &sink.UnavailableError{Err: errors.New("connection refused")}, errors.New("relation does not exist")
	for name, tc := range map[string]struct {
		fault    error
		from, to int32 // of the calls, which fail
		down     string
		stored   int
		atMost   time.Duration
	}{
		"up":           {stored: 5000, atMost: 10 * time.Second},
		"a call fails": {fault: down, from: 1, to: 1, stored: 5000, atMost: 10 * time.Second},
		"begins":       {down: begins, stored: 5000, atMost: 15 * time.Second},
		"down":         {fault: down, to: 1 << 30, down: "a test", atMost: 2 * time.Second},
		"refuses":      {fault: refused, to: 1 << 30, atMost: 2 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			var calls atomic.Int32
			hold := make(chan struct{})
			w.store.Intercept = func(context.Context) error {
				<-hold
				if tc.fault != nil {
					if n := calls.Add(1) - 1; n >= tc.from && n <= tc.to {
						return tc.fault
					}
				}
				time.Sleep(100 * time.Millisecond)
				return nil
			}
			w.accept(toStore, 5000)
			w.store.SetDown(tc.down)
			p := w.start(drain.Config{Workers: 2, Settings: drain.Settings{BatchSize: 100, ShutdownGrace: time.Minute}})
			synctest.Wait()
			began := time.Now()
			time.AfterFunc(time.Millisecond, func() { close(hold) })
			if tc.down == begins {
				time.AfterFunc(3*time.Second, func() { w.store.SetDown("") })
			}
			if err := p.stop(); err != nil {
				t.Errorf("%s: %v", name, err)
			}
			if elapsed := time.Since(began); elapsed > tc.atMost || w.store.count() != tc.stored || w.left() != 5000-tc.stored {
				t.Errorf("%s: stopped after %v, with %d stored and %d left in the log, want %d within %v", name, elapsed, w.store.count(), w.left(), tc.stored, tc.atMost)
			}
		})
	}
}

// TestLogFails: the drain ends with the log's error.
func TestLogFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		p := w.start(drain.Config{})
		synctest.Wait()
		p.mu.Lock()
		p.dead = true
		p.mu.Unlock()
		w.accept(toStore, 1)
		synctest.Wait()
		if err := p.stop(); !errors.Is(err, errDead) {
			t.Errorf("run: %v, want %v", err, errDead)
		}
	})
}

// TestCancel: a message can be canceled in the log, and on its way to the store as long as
// the store can't have it. Then the answer waits until the store has told.
func TestCancel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		hang := make(chan error)
		w.store.Intercept = func(context.Context) error { return <-hang }
		cancel := func(p *process, id message.ID) chan error {
			done := make(chan error, 1)
			go func() {
				r, err := p.Cancel(context.Background(), id)
				if err == nil && r.Status != message.Canceled {
					err = errors.New(r.Status.String())
				}
				done <- err
			}()
			synctest.Wait()
			return done
		}
		ids := w.accept(toHook("a"), 2)
		p := w.start(drain.Config{Workers: 1, Settings: drain.Settings{BatchSize: 2}})
		synctest.Wait() // both are offered
		ids = append(ids, w.accept(toHook("a"), 1)...)
		inLog := cancel(p, ids[2])
		offered := cancel(p, ids[0])
		time.Sleep(time.Second)
		if err := <-inLog; err != nil {
			t.Errorf("in the log: %v", err)
		}
		select {
		case err := <-offered:
			t.Fatalf("the store may have it: %v", err)
		default:
		}
		hang <- &sink.UnavailableError{Err: errors.New("connection refused")} // it hasn't
		time.Sleep(time.Second)
		if err := <-offered; err != nil {
			t.Errorf("after the store has said that it does not have it: %v", err)
		}
		hang <- &sink.UnavailableError{Err: errors.New("connection reset"), OutcomeUnknown: true}
		lost := cancel(p, ids[1])
		time.Sleep(time.Second)
		hang <- &sink.UnavailableError{Err: errors.New("connection refused")} // says nothing of the call before
		time.Sleep(time.Second)
		select {
		case err := <-lost:
			t.Fatalf("the store may have it from the lost call: %v", err)
		default:
		}
		hang <- nil
		hang <- nil
		time.Sleep(time.Second)
		if err := <-lost; !errors.Is(err, sink.ErrNotFound) {
			t.Errorf("the store has it: %v, want %v", err, sink.ErrNotFound)
		}
		got := []message.Status{w.store.status(ids[0]), w.store.status(ids[1]), w.store.status(ids[2])}
		if want := []message.Status{message.Canceled, message.Queued, message.Canceled}; !slices.Equal(got, want) {
			t.Errorf("in the store they are %v, want %v", got, want)
		}
		if err := p.stop(); err != nil {
			t.Error(err)
		}
	})
}

// TestCancelWithAFullLog: a message whose cancellation could not be written is sent, wherever
// it is meanwhile.
func TestCancelWithAFullLog(t *testing.T) {
	for _, taken := range []int{1, 2} { // the second message is in the log, or on its way to the store
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			w.full = true
			hang := make(chan error)
			w.store.Intercept = func(context.Context) error { return <-hang }
			ids := w.accept(toHook("a"), taken)
			p := w.start(drain.Config{Workers: 1, Settings: drain.Settings{BatchSize: taken}})
			synctest.Wait()
			ids = append(ids, w.accept(toHook("a"), 2-taken)...)
			hang <- &sink.UnavailableError{Err: errors.New("connection refused")}
			if _, err := p.Cancel(t.Context(), ids[1]); err == nil {
				t.Error("canceled, and the log has not been told")
			}
			close(hang)
			time.Sleep(time.Minute)
			if got := w.store.status(ids[1]); got != message.Queued {
				t.Errorf("in the store it is %v, want queued", got)
			}
			if err := p.stop(); err != nil {
				t.Error(err)
			}
		})
	}
}

// TestNothingIsLost: a store that comes and goes, calls whose answer is lost, cancellations,
// and processes that are stopped or killed at any moment. Each message is stored, and as
// canceled if its sender was told so.
func TestNothingIsLost(t *testing.T) {
	for seed := range uint64(testenv.Rounds(20, 1000)) {
		synctest.Test(t, func(t *testing.T) { testNothingIsLost(t, rand.New(rand.NewPCG(seed, 1))) })
	}
}

func testNothingIsLost(t *testing.T, r *rand.Rand) {
	w := newWorld(t)
	w.store.Lost = func() bool { return rand.N(4) == 0 }
	cfg := drain.Config{Workers: 1 + r.IntN(4), Settings: drain.Settings{BatchSize: 1 + r.IntN(100)}}
	p := w.start(cfg)
	var (
		all      []message.ID
		asked    sync.WaitGroup
		mu       sync.Mutex // guards canceled
		canceled []message.ID
	)
	for range 60 {
		all = append(all, w.accept(toHook("a"), r.IntN(50))...)
		time.Sleep(time.Duration(r.IntN(2000)) * time.Millisecond)
		switch r.IntN(12) {
		case 0, 1, 2:
			w.store.SetDown("a test")
		case 3, 4:
			w.store.SetDown("")
		case 5, 6, 7:
			if len(all) == 0 {
				continue
			}
			id, p := all[r.IntN(len(all))], p
			asked.Go(func() {
				ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
				defer cancel()
				if x, err := p.Cancel(ctx, id); err == nil && x.Status == message.Canceled {
					mu.Lock()
					defer mu.Unlock()
					canceled = append(canceled, id)
				}
			})
		case 8:
			p.stop()
			p = w.start(cfg)
		case 9:
			p.kill()
			p = w.start(cfg)
		}
	}
	w.store.SetDown("")
	time.Sleep(10 * time.Minute)
	asked.Wait()
	if err := p.stop(); err != nil {
		t.Error(err)
	}
	if n := w.store.count(); n != len(all) || w.left() != 0 {
		t.Errorf("%d of %d messages are stored, %d are left in the log", n, len(all), w.left())
	}
	for _, id := range canceled {
		if s := w.store.status(id); s != message.Canceled {
			t.Errorf("a message whose sender was told that it is canceled is %v", s)
		}
	}
}
