package dispatch_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// stopEffect is what a stop does to the messages with one client_ref.
type stopEffect int

const (
	cancels stopEffect = iota + 1
	suppresses
	suppressesSecondRecipient
	allows // as after a START
	cannotBeChecked
	takesLongToCheck
	leavesToRequest
)

// fakeStops is a dispatch.Stops.
type fakeStops struct {
	effects    sync.Map // by client_ref
	checkCount atomic.Int64
}

func (s *fakeStops) set(clientRef string, e stopEffect) { s.effects.Store(clientRef, e) }

func (s *fakeStops) effectOn(r *message.Record) stopEffect {
	value, _ := s.effects.Load(r.ClientRef)
	effect, _ := value.(stopEffect)
	return effect
}

func (s *fakeStops) LastStopOf(r *message.Record) uint64 {
	return uint64(min(s.effectOn(r), 1))
}

func (s *fakeStops) IsBeingCanceled(r *message.Record) bool {
	return s.effectOn(r) == leavesToRequest
}

func (s *fakeStops) BeforeAttempt(ctx context.Context, r *message.Record) (message.State, error) {
	s.checkCount.Add(1)
	state := r.State
	switch s.effectOn(r) {
	case cancels:
		state = state.AsCanceled()
	case suppresses:
		state.Status = message.Suppressed
	case suppressesSecondRecipient:
		state.RecipientStates = slices.Clone(state.RecipientStates)
		state.RecipientStates[1].Status = message.Suppressed
	case cannotBeChecked, leavesToRequest:
		return state, errors.New("the message must wait")
	case takesLongToCheck:
		select {
		case <-time.After(3 * time.Second):
		case <-ctx.Done():
			return state, ctx.Err()
		}
	}
	return state, nil
}

// stopsFixture is a dispatcher with fakeStops, an email channel and ordered webhooks.
type stopsFixture struct {
	*harness
	stops   *fakeStops
	channel *fakeChannel

	mu     sync.Mutex
	sentAt map[string][]time.Duration // since the start, by client_ref
}

func runWithStops(t *testing.T, email dispatch.ChannelSettings, test func(*testing.T, *stopsFixture)) {
	synctest.Test(t, func(t *testing.T) {
		f, start := &stopsFixture{stops: &fakeStops{}, sentAt: map[string][]time.Duration{}}, time.Now()
		f.channel = &fakeChannel{handler: func(_ context.Context, d *sink.Delivery) error {
			f.mu.Lock()
			defer f.mu.Unlock()
			f.sentAt[d.Record.ClientRef] = append(f.sentAt[d.Record.ClientRef], time.Since(start))
			return nil
		}}
		email.Channel = f.channel
		settings := webhookSettings(f.channel)
		settings.Channels["email"] = email

		f.harness = startDispatcher(t, newFakeStore().queueForNewProcess(1, 7), dispatch.Config{
			Settings: settings, Stops: f.stops,
			Policy: fakePolicy{isOrdered: func(d string) bool { return d == "webhook:x.test:443/ordered" }},
		})
		defer f.stop()
		synctest.Wait()
		test(t, f)
	})
}

func (f *stopsFixture) insertEmails(account, clientRef string, n int) {
	emails := make([]message.Record, n)
	for i := range emails {
		emails[i] = newEmail(account, "x.test", i)
		emails[i].ClientRef = clientRef
	}
	f.queue.insert(true, emails...)
}

func (f *stopsFixture) sendTimes(clientRef string) []time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.sentAt[clientRef])
}

func (f *stopsFixture) wantSendTimes(t *testing.T, clientRef string, want ...time.Duration) {
	t.Helper()
	if got := f.sendTimes(clientRef); !slices.Equal(got, want) {
		t.Errorf("%s: sent at %v, want %v", clientRef, got, want)
	}
}

func (f *stopsFixture) wantCount(t *testing.T, status message.Status, want int) {
	t.Helper()
	if got := f.queue.countByStatus(); got[status] != want {
		t.Errorf("got %v, want %d of %v", got, want, status)
	}
}

func TestStoppedMessagesUseNoRate(t *testing.T) {
	statuses := map[stopEffect]message.Status{cancels: message.Canceled, suppresses: message.Suppressed}
	for effect, status := range statuses {
		t.Run(status.String(), func(t *testing.T) {
			runWithStops(t, dispatch.ChannelSettings{MaxPerSecond: 20}, func(t *testing.T, f *stopsFixture) {
				f.stops.set("sale", effect)
				f.insertEmails("a", "sale", 25_000)
				f.insertEmails("a", "later", 1)
				time.Sleep(time.Second)

				f.wantSendTimes(t, "later", 0)
				f.wantSendTimes(t, "sale")
				f.wantCount(t, status, 25_000)
			})
		})
	}
}

func TestCanceledBacklogLeavesOtherAccountTheFullRate(t *testing.T) {
	runWithStops(t, dispatch.ChannelSettings{MaxPerSecond: 20}, func(t *testing.T, f *stopsFixture) {
		f.insertEmails("a", "sale", 25_000)
		f.insertEmails("a", "later", 1)
		f.insertEmails("b", "other", 1000)
		time.Sleep(time.Second + time.Millisecond)
		stoppedAt, soldCount := time.Second+time.Millisecond, len(f.sendTimes("sale"))
		otherCount := len(f.sendTimes("other"))

		f.stops.set("sale", cancels)
		time.Sleep(5 * time.Second)

		// The accounts take turns. At its next turn, the account's backlog goes.
		if at := f.sendTimes("later"); len(at) != 1 || at[0]-stoppedAt > 200*time.Millisecond {
			t.Errorf("the later message was sent at %v, and the stop came at %v", at, stoppedAt)
		}
		if got, want := len(f.sendTimes("other"))-otherCount, 5*20-1; got != want {
			t.Errorf("the other account has sent %d messages, want %d", got, want)
		}
		f.wantCount(t, message.Canceled, 25_000-soldCount)
	})
}

func TestCanceledMessageTakesNoBreakerProbe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, stops, breakers := newFakeStore().queueForNewProcess(1, 7), &fakeStops{}, newBreakers()
		channel := &fakeChannel{handler: func(context.Context, *sink.Delivery) error {
			return unreachableServiceError()
		}}
		h := startDispatcher(t, queue,
			dispatch.Config{Settings: emailSettings(channel), Stops: stops, Breakers: breakers})
		defer h.stop()
		f := &stopsFixture{harness: h}
		f.insertEmails("a", "sale", 100)
		for breakers.RemainingBlockTime("email") == 0 {
			time.Sleep(100 * time.Millisecond)
		}
		synctest.Wait()

		f.insertEmails("a", "later", 1)
		stops.set("sale", cancels)
		channel.setHandler(nil)
		time.Sleep(breakers.RemainingBlockTime("email"))
		synctest.Wait()

		if n, _ := channel.countAcceptedAndDuplicated(); n != 1 {
			t.Errorf("%d messages were sent at the first probe, want 1", n)
		}
		if got := breakers.Status("email").State; got != breaker.StateClosed {
			t.Errorf("the breaker is %v", got)
		}
	})
}

func TestStopDuringWriteOfSendingPreventsAttempt(t *testing.T) {
	email := dispatch.ChannelSettings{UnknownOutcomePolicy: dispatch.FailOnUnknownOutcome}
	runWithStops(t, email, func(t *testing.T, f *stopsFixture) {
		f.queue.mu.Lock()
		f.queue.latency = time.Second
		f.queue.mu.Unlock()
		f.insertEmails("a", "sale", 1)
		time.Sleep(time.Second / 2)
		if n := f.stops.checkCount.Load(); n != 1 {
			t.Fatalf("got %d checks before the stop, want 1", n)
		}

		f.stops.set("sale", cancels)
		time.Sleep(10 * time.Second)

		f.wantSendTimes(t, "sale")
		if s := f.queue.soleMessageState(); s.Status != message.Canceled || s.MaybeSent {
			t.Errorf("got %v with maybe_sent %v, want canceled and false", s.Status, s.MaybeSent)
		}
	})
}

func TestMessageThatCannotBeCheckedWaitsAlone(t *testing.T) {
	runWithStops(t, dispatch.ChannelSettings{MaxPerSecond: 1}, func(t *testing.T, f *stopsFixture) {
		f.stops.set("unknown", cannotBeChecked)
		f.insertEmails("a", "unknown", 10)
		f.insertEmails("a", "later", 1)
		time.Sleep(time.Minute)

		f.wantSendTimes(t, "later", 0)
		f.wantSendTimes(t, "unknown")
		if n := f.stops.checkCount.Load(); n > 10*60 {
			t.Errorf("10 messages were checked %d times in a minute", n)
		}

		f.stops.set("unknown", allows)
		time.Sleep(time.Minute)
		f.wantCount(t, message.Delivered, 11)
	})
}

func TestMessageThatCannotBeCheckedExpiresAtOnce(t *testing.T) {
	runWithStops(t, dispatch.ChannelSettings{}, func(t *testing.T, f *stopsFixture) {
		f.stops.set("unknown", cannotBeChecked)
		time.Sleep(100 * time.Millisecond) // out of step with the search for expired messages
		email := newEmail("a", "x.test", 0)
		email.ClientRef, email.TTL = "unknown", 100*time.Millisecond
		f.queue.insert(true, email)
		time.Sleep(700 * time.Millisecond)

		f.wantCount(t, message.Expired, 1)
		if n := f.stops.checkCount.Load(); n != 2 {
			t.Errorf("the message was checked %d times, want once before its TTL and once after", n)
		}
	})
}

func TestSlowCheckDelaysItsSubqueueBySecondAndEnds(t *testing.T) {
	runWithStops(t, dispatch.ChannelSettings{}, func(t *testing.T, f *stopsFixture) {
		f.stops.set("slow", takesLongToCheck)
		f.insertEmails("a", "slow", 2)
		f.insertEmails("a", "later", 1)
		f.insertEmails("b", "other", 1)
		time.Sleep(time.Minute)

		f.wantSendTimes(t, "other", 0)
		f.wantSendTimes(t, "later", time.Second)
		f.wantSendTimes(t, "slow", 4*time.Second, 4*time.Second)
	})
}

func TestStoppedMessagesAreCanceledAfterStoreOutage(t *testing.T) {
	runWithStops(t, dispatch.ChannelSettings{}, func(t *testing.T, f *stopsFixture) {
		f.stops.set("sale", cancels)
		f.queue.setDown(true)
		f.insertEmails("a", "sale", 10)
		time.Sleep(10 * time.Second)
		f.queue.setDown(false)
		time.Sleep(5 * time.Second)

		f.wantSendTimes(t, "sale")
		f.wantCount(t, message.Canceled, 10)
	})
}

func TestSuppressedRecipientIsLeftOutOfEmail(t *testing.T) {
	runWithStops(t, dispatch.ChannelSettings{}, func(t *testing.T, f *stopsFixture) {
		got := make(chan message.Status, 1)
		f.channel.setHandler(func(_ context.Context, d *sink.Delivery) error {
			got <- d.Record.RecipientStates[1].Status
			return nil
		})
		f.stops.set("sale", suppressesSecondRecipient)
		m := newEmail("a", "x.test", 0)
		m.ClientRef, m.RecipientStates = "sale", make([]message.RecipientState, 2)
		f.queue.insert(true, m)

		if status := <-got; status != message.Suppressed {
			t.Errorf("the channel got the recipient as %v", status)
		}
	})
}

func TestAttemptInFlightIsTheLast(t *testing.T) {
	for _, endpoint := range []string{"ordered", "unordered"} {
		t.Run(endpoint, func(t *testing.T) {
			runWithStops(t, dispatch.ChannelSettings{}, func(t *testing.T, f *stopsFixture) {
				f.channel.setHandler(func(context.Context, *sink.Delivery) error {
					f.stops.set("sale", cancels)
					err := responseError(sink.OutcomeThrottled, "429")
					err.RetryAfter = time.Minute
					return err
				})
				m := newWebhook("a", endpoint, 0)
				m.ClientRef = "sale"
				f.queue.insert(true, m)
				time.Sleep(time.Second)

				if s := f.queue.soleMessageState(); s.Status != message.Canceled || len(s.Attempts) != 1 {
					t.Errorf("got %v with %d attempts, want canceled with 1", s.Status, len(s.Attempts))
				}
			})
		})
	}
}

func TestCanceledMessageKeepsEarlierAttempt(t *testing.T) {
	wantCanceled := func(t *testing.T, f *stopsFixture) {
		t.Helper()
		s := f.queue.soleMessageState()
		if s.Status != message.Canceled || !s.MaybeSent || len(s.Attempts) != 1 {
			t.Errorf("got %v, maybe_sent %v and %d attempts; want canceled, true and 1",
				s.Status, s.MaybeSent, len(s.Attempts))
		}
	}
	m := newWebhook("a", "ordered", 0)
	m.ClientRef = "sale"
	interrupted := m
	interrupted.Status = message.Sending

	t.Run("stalled", func(t *testing.T) {
		runWithStops(t, dispatch.ChannelSettings{}, func(t *testing.T, f *stopsFixture) {
			f.channel.setHandler(func(context.Context, *sink.Delivery) error {
				return errorWithoutResponse(sink.OutcomeUnknown)
			})
			f.queue.insert(true, m)
			time.Sleep(400 * time.Millisecond)
			f.stops.set("sale", cancels)
			time.Sleep(5 * time.Second)
			wantCanceled(t, f)
		})
	})

	t.Run("interrupted", func(t *testing.T) {
		runWithStops(t, dispatch.ChannelSettings{}, func(t *testing.T, f *stopsFixture) {
			f.stops.set("sale", cancels)
			f.queue.insert(true, interrupted)
			time.Sleep(time.Second)
			wantCanceled(t, f)
			f.wantSendTimes(t, "sale")
		})
	})

	// A request cannot cancel a message with the status sending, so the gate must not hold it.
	t.Run("interrupted, and left to the request", func(t *testing.T) {
		runWithStops(t, dispatch.ChannelSettings{}, func(t *testing.T, f *stopsFixture) {
			f.stops.set("sale", leavesToRequest)
			f.queue.insert(true, interrupted)
			time.Sleep(time.Minute)
			if err := f.CancelAll(t.Context(), "a", func(message.CancelCounts) {}); err != nil {
				t.Fatal(err)
			}
			wantCanceled(t, f)
			f.wantSendTimes(t, "sale")
		})
	})
}

func TestSubqueueGoesOnAsSoonAsRequestHasCanceledItsHead(t *testing.T) {
	runWithStops(t, dispatch.ChannelSettings{}, func(t *testing.T, f *stopsFixture) {
		f.stops.set("old code", leavesToRequest)
		old := newEmail("a", "x.test", 0)
		old.ID, old.ClientRef = message.NewID(1, 0, 1, old.Priority, 0), "old code"
		f.queue.insert(true, old)
		f.insertEmails("a", "new code", 1)
		f.insertEmails("b", "other", 1)
		time.Sleep(10 * time.Millisecond)

		canceledCount := 0
		err := f.CancelBatch(t.Context(), "a", []message.ID{old.ID}, func(message.Record) { canceledCount++ })
		if err != nil || canceledCount != 1 {
			t.Errorf("the request has canceled %d messages, want 1; error: %v", canceledCount, err)
		}
		time.Sleep(time.Minute)

		f.wantSendTimes(t, "other", 0)
		f.wantSendTimes(t, "new code", 10*time.Millisecond)
		f.wantSendTimes(t, "old code")
	})
}

func TestSubqueueGoesOnIfRequestAbandonsCampaign(t *testing.T) {
	runWithStops(t, dispatch.ChannelSettings{}, func(t *testing.T, f *stopsFixture) {
		f.stops.set("sale", leavesToRequest)
		f.insertEmails("a", "sale", 100)
		f.insertEmails("a", "later", 1)
		time.Sleep(9500 * time.Millisecond)
		f.wantCount(t, message.Queued, 101)

		f.stops.set("sale", cancels)
		time.Sleep(time.Minute)

		f.wantSendTimes(t, "later", 10*time.Second)
		f.wantCount(t, message.Canceled, 100)
	})
}
