package dispatch_test

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// queuingGateway serves its requests in order, and finishes one even if the client has hung up. It
// rejects the body "bad" at once, and never responds to the body "hang".
type queuingGateway struct {
	fakeChannel
	state    sync.Mutex
	mean     time.Duration
	sigma    float64 // of the log-normal time for each request
	rng      *rand.Rand
	freeAt   []time.Time // for each worker; nil if there is one for every request
	requests int
	busy     time.Duration
}

// newQueuingGateway does not use the test's seed, because its users compare totals with thresholds.
func newQueuingGateway(workers int, mean time.Duration, sigma float64) *queuingGateway {
	g := &queuingGateway{mean: mean, sigma: sigma, rng: rand.New(rand.NewPCG(1, 2))}
	if workers != unlimitedWorkers {
		g.freeAt = make([]time.Time, workers)
	}
	g.handler = func(ctx context.Context, d *sink.Delivery) error {
		wait := time.Hour
		switch d.Record.Body {
		case "bad":
			time.Sleep(time.Millisecond)
			return responseError(sink.OutcomePermanentFailure, "400")
		case "hang":
		default:
			wait = g.enqueue()
		}
		if retry.Sleep(ctx, wait) != nil {
			return errorWithoutResponse(sink.OutcomeUnknown)
		}
		return nil
	}
	return g
}

// enqueue returns when the response to a new request is due.
func (g *queuingGateway) enqueue() time.Duration {
	g.state.Lock()
	defer g.state.Unlock()
	duration := time.Duration(float64(g.mean) * math.Exp(g.sigma*g.rng.NormFloat64()-g.sigma*g.sigma/2))
	g.requests++
	g.busy += duration
	if g.freeAt == nil {
		return duration
	}

	next := &g.freeAt[0]
	for i := range g.freeAt {
		if g.freeAt[i].Before(*next) {
			next = &g.freeAt[i]
		}
	}
	*next = time.Now().Add(max(time.Until(*next), 0) + duration)
	return time.Until(*next)
}

func (g *queuingGateway) setMean(mean time.Duration) {
	g.state.Lock()
	defer g.state.Unlock()
	g.mean = mean
}

// takeTotals returns the number of requests since the previous call, and the workers' time for them.
func (g *queuingGateway) takeTotals() (requests int, busy time.Duration) {
	g.state.Lock()
	defer g.state.Unlock()
	defer func() { g.requests, g.busy = 0, 0 }()
	return g.requests, g.busy
}

// smsSite is a cluster with the provider "sms".
type smsSite struct {
	store *fakeStore
	nodes []*harness
}

func startSMSSite(t *testing.T, nodes int, provider dispatch.ChannelSettings) *smsSite {
	s := &smsSite{store: newFakeStore()}
	for i := range nodes {
		h := startDispatcher(t, s.store.queueForNewProcess(uint16(i+1), sink.QueueID(i+1)), dispatch.Config{
			Settings:  dispatch.Settings{Channels: map[string]dispatch.ChannelSettings{"sms": provider}},
			NodeCount: func() int { return nodes }})
		t.Cleanup(h.stop)
		s.nodes = append(s.nodes, h)
	}
	return s
}

// submit spreads n messages over the nodes. edit may be nil.
func (s *smsSite) submit(n int, edit func(i int, r *message.Record)) {
	byNode := make([][]message.Record, len(s.nodes))
	for i, r := range newMessagesTo("sms", n) {
		if edit != nil {
			edit(i, &r)
		}
		byNode[i%len(byNode)] = append(byNode[i%len(byNode)], r)
	}
	for i, h := range s.nodes {
		h.queue.insert(true, byNode[i]...)
	}
}

// deliver submits n messages, and returns how long they took.
func (s *smsSite) deliver(n int, edit func(i int, r *message.Record)) time.Duration {
	start := time.Now()
	s.submit(n, edit)
	s.store.waitForPending(0)
	return time.Since(start)
}

// idle sends one message at a time, through each node in turn.
func (s *smsSite) idle(messages int) {
	for i := range messages {
		s.nodes[i%len(s.nodes)].queue.insert(true, newMessagesTo("sms", 1)...)
		s.store.waitForPending(0)
	}
}

// smsCampaigns edit the messages of a backlog.
var smsCampaigns = map[string]func(i int, r *message.Record){
	"normal":   func(int, *message.Record) {},
	"critical": func(_ int, r *message.Record) { r.Priority = message.Critical },
	"mixed": func(i int, r *message.Record) {
		r.Account, r.Priority = fmt.Sprint("a", i%5), message.Priority(i%message.NumPriorities)
	},
	"bad numbers": func(i int, r *message.Record) {
		if i < 100 || i%10 < 6 {
			r.Body = "bad"
		}
	},
	"own credentials": func(_ int, r *message.Record) { r.Destination = "sms:a" },
}

func TestSmallProviderGetsEachMessageOnceAtItsPace(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	for _, c := range []struct {
		nodes, workers int
		mean           time.Duration
		sigma          float64
	}{
		{1, 1, 300 * time.Millisecond, 0}, {1, 1, time.Second, 0}, {1, 1, 3 * time.Second, 0},
		{1, 1, 3200 * time.Millisecond, 0.35}, {1, 1, 5 * time.Second, 0},
		{1, 1, time.Second, 0.5}, {1, 1, 2 * time.Second, 0.3},
		{1, 4, 3 * time.Second, 0.3}, {3, 1, time.Second, 0}, {3, 1, time.Second, 0.3},
		{3, 1, 2 * time.Second, 0}, {3, 1, 3 * time.Second, 0},
	} {
		for name, edit := range smsCampaigns {
			for _, quietMessages := range []int{0, 60} {
				isPerAccount := name == "own credentials"
				if isPerAccount && quietMessages > 0 {
					continue
				}
				t.Run(fmt.Sprintf("%+v/%s/after %d", c, name, quietMessages), func(t *testing.T) {
					synctest.Test(t, func(t *testing.T) {
						g := newQueuingGateway(c.workers, c.mean, c.sigma)
						site := startSMSSite(t, c.nodes,
							dispatch.ChannelSettings{Channel: g, MayBeSmall: true, IsPerAccount: isPerAccount})
						site.idle(quietMessages)
						g.takeTotals()

						site.submit(240, edit)
						start := time.Now()
						for site.nodes[0].queue.pendingCount() > 0 && time.Since(start) < time.Hour {
							time.Sleep(c.mean)
						}
						requests, busy := g.takeTotals()
						accepted, _ := g.countAcceptedAndDuplicated()
						surplus := requests - (accepted - quietMessages)
						pace := float64(busy) / float64(c.workers) / float64(time.Since(start))
						t.Logf("%.2f of the pace, %d in flight", pace, g.takeMaxInFlight())

						// Each node starts with room for another account and for a critical message.
						// Twelve such requests are too many here, but the nodes must learn that.
						maxSurplus := 0
						if c.nodes == 3 && c.mean == 3*time.Second && name == "mixed" {
							maxSurplus = 100
						}
						if surplus > maxSurplus || pace < 0.8 {
							t.Errorf("got %d surplus copies at %.2f of the pace, want at most %d at 0.8",
								surplus, pace, maxSurplus)
						}
					})
				})
			}
		}
	}
}

// With this much variation, even three requests in a row can exceed the timeout, though rarely.
func TestErraticSlowProviderRarelyGetsACopy(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	const runs, messages = 200, 100
	runsWithCopies := 0
	for seed := range uint64(runs) {
		synctest.Test(t, func(t *testing.T) {
			g := newQueuingGateway(1, 3400*time.Millisecond, 0.5)
			g.rng = rand.New(rand.NewPCG(seed, 7))
			site := startSMSSite(t, 1, dispatch.ChannelSettings{Channel: g, MayBeSmall: true})
			site.deliver(messages, smsCampaigns["critical"])
			if requests, _ := g.takeTotals(); requests > messages {
				runsWithCopies++
			}
		})
	}
	t.Logf("%d of %d runs had copies", runsWithCopies, runs)
	if runsWithCopies > runs/20 {
		t.Errorf("%d of %d runs had copies, want at most %d", runsWithCopies, runs, runs/20)
	}
}

// Some copies are inevitable here, because the requests are in flight before the slowdown shows.
func TestProviderThatBecomesSlowIsOverrunOnlyOnce(t *testing.T) {
	testenv.SkipIfShort(t)
	for _, name := range []string{"normal", "critical", "mixed"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newQueuingGateway(1, 10*time.Millisecond, 0)
				site := startSMSSite(t, 1, dispatch.ChannelSettings{Channel: g, MayBeSmall: true})
				site.idle(60)
				g.setMean(3 * time.Second)
				site.submit(200, smsCampaigns[name])
				time.Sleep(time.Hour)
				first, _ := g.takeTotals()
				site.submit(200, smsCampaigns[name])
				time.Sleep(time.Hour)
				second, _ := g.takeTotals()
				t.Log(first-260, second-200)
				if first-260 > 100 || second != 200 {
					t.Errorf("got %d surplus copies, and then %d; want at most 100, and then 0", first-260, second-200)
				}
			})
		})
	}
}

// Each case runs with and without the ceiling. It may cost the given number of round trips.
func TestLargeProviderLosesLittleToTheCeiling(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	hang := func(_ int, r *message.Record) { r.Account, r.Body = "hanging", "hang" }
	for _, c := range []struct {
		name       string
		mean       time.Duration
		prepare    func(*smsSite, *queuingGateway)
		burst      int
		roundTrips float64
	}{
		{"cold", 300 * time.Millisecond, func(*smsSite, *queuingGateway) {}, 3000, 2.5},
		{"cold and slow", 3 * time.Second, func(*smsSite, *queuingGateway) {}, 300, 6},
		{"quiet", 200 * time.Millisecond, func(s *smsSite, _ *queuingGateway) { s.idle(20) }, 100, 0},
		{"quiet and slow", time.Second, func(s *smsSite, _ *queuingGateway) { s.idle(20) }, 100, 1},
		{"slower than it was", 12 * time.Second, func(s *smsSite, g *queuingGateway) {
			g.setMean(200 * time.Millisecond)
			s.idle(20)
			g.setMean(12 * time.Second)
		}, 1000, 0},
		{"beside requests that hang", time.Second, func(s *smsSite, _ *queuingGateway) {
			s.idle(20)
			s.submit(20, hang)
		}, 1, 0},
		{"burst beside requests that hang", time.Second, func(s *smsSite, _ *queuingGateway) {
			s.idle(20)
			s.submit(20, hang)
		}, 200, 2},
		{"cold, beside requests that hang", time.Second, func(s *smsSite, _ *queuingGateway) {
			s.submit(20, hang)
		}, 1, 0},
		{"after another account's timeouts", 200 * time.Millisecond, func(s *smsSite, _ *queuingGateway) {
			s.idle(20)
			s.submit(4, hang)
			time.Sleep(35 * time.Second)
		}, 100, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			measure := func(mayBeSmall bool) (elapsed time.Duration) {
				synctest.Test(t, func(t *testing.T) {
					g := newQueuingGateway(unlimitedWorkers, c.mean, 0)
					site := startSMSSite(t, 1, dispatch.ChannelSettings{Channel: g, MayBeSmall: mayBeSmall})
					c.prepare(site, g)
					synctest.Wait()

					before, start := len(g.acceptedMessageBodies()), time.Now()
					site.submit(c.burst, nil)
					for len(g.acceptedMessageBodies()) < before+c.burst {
						time.Sleep(c.mean / 2)
						synctest.Wait()
					}
					elapsed = time.Since(start)
				})
				return elapsed
			}
			with, without := measure(true), measure(false)
			t.Logf("%v with the ceiling, %v without", with, without)
			if lost := float64(with-without) / float64(c.mean); lost > c.roundTrips {
				t.Errorf("the ceiling cost %.1f round trips, want at most %.1f", lost, c.roundTrips)
			}
		})
	}
}

func TestLargeProviderKeepsUpWithSteadyTrafficFromColdStart(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	synctest.Test(t, func(t *testing.T) {
		g := newQueuingGateway(unlimitedWorkers, 325*time.Millisecond, 0.4)
		site := startSMSSite(t, 1, dispatch.ChannelSettings{Channel: g, MayBeSmall: true})
		first := sendAtRate(site.nodes[0], "sms", 400, 5*time.Second)
		later := sendAtRate(site.nodes[0], "sms", 400, 15*time.Second)
		t.Logf("messages waited for %.2f s at first, and for %.2f s later", first, later)
		if first > 2 || later > 0.1 {
			t.Errorf("messages waited for %.2f s at first, and for %.2f s later; want 2 and 0.1", first, later)
		}
	})
}

func TestAccountAtTheCeilingGoesOnWhenOthersRaiseIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newQueuingGateway(unlimitedWorkers, 100*time.Millisecond, 0)
		site := startSMSSite(t, 1, dispatch.ChannelSettings{Channel: g, MayBeSmall: true})
		site.submit(3, func(i int, r *message.Record) { r.Body = []string{"hang", "hang", "third"}[i] })
		synctest.Wait()
		waiting := newMessagesTo("sms", 1)[0]
		waiting.Status = message.Queued
		if cause := site.nodes[0].LiveMessageState(&waiting).HoldCause; !strings.Contains(cause,
			"The provider is at its current concurrency limit, with 2 ") {
			t.Errorf("the third message waits with the cause %q", cause)
		}

		site.submit(1, func(_ int, r *message.Record) { r.Account, r.Body = "b", "other" })
		time.Sleep(200 * time.Millisecond)
		synctest.Wait()
		if got := fmt.Sprint(g.acceptedMessageBodies()); got != "[other third]" {
			t.Errorf("got %s after two round trips, want [other third]", got)
		}
	})
}

func TestAccountWhoseRequestsHangLeavesRoomForOthers(t *testing.T) {
	for name, priorities := range map[string][]message.Priority{
		"critical":       {message.Critical},
		"two priorities": {message.Normal, message.High},
		"all":            {message.Critical, message.Normal, message.High},
	} {
		for _, mean := range []time.Duration{time.Second, 2 * time.Second} {
			for _, quietMessages := range []int{0, 5} {
				t.Run(fmt.Sprintf("%s/%v/after %d", name, mean, quietMessages), func(t *testing.T) {
					synctest.Test(t, func(t *testing.T) {
						g := newQueuingGateway(unlimitedWorkers, mean, 0)
						site := startSMSSite(t, 1, dispatch.ChannelSettings{Channel: g, MayBeSmall: true})
						site.idle(quietMessages)
						site.submit(18, func(i int, r *message.Record) {
							r.Account, r.Body, r.Priority = "hanging", "hang", priorities[i%len(priorities)]
						})
						synctest.Wait()

						for i := range 10 {
							site.submit(1, nil)
							time.Sleep(mean)
							synctest.Wait()
							if got := len(g.acceptedMessageBodies()) - quietMessages; got != i+1 {
								t.Fatalf("the other account's message %d had to wait", i+1)
							}
						}
					})
				})
			}
		}
	}
}

func TestErrorsAtLargeProviderDoNotHoldUpTheNextMessage(t *testing.T) {
	for name, c := range map[string]struct {
		err    *sink.DeliveryError
		policy dispatch.UnknownOutcomePolicy
	}{
		"400":           {err: responseError(sink.OutcomePermanentFailure, "400")},
		"500":           {err: responseError(sink.OutcomeUnknown, "500")},
		"500, no retry": {responseError(sink.OutcomeUnknown, "500"), dispatch.FailOnUnknownOutcome},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := &fakeChannel{handler: func(_ context.Context, d *sink.Delivery) error {
					time.Sleep(time.Second)
					if d.Record.Body == "bad" {
						return new(*c.err)
					}
					return nil
				}}
				site := startSMSSite(t, 1,
					dispatch.ChannelSettings{Channel: p, MayBeSmall: true, UnknownOutcomePolicy: c.policy})
				site.submit(100, func(_ int, r *message.Record) { r.Body = "bad" })
				site.submit(1, nil)

				start := time.Now()
				for len(p.acceptedMessageBodies()) == 0 {
					time.Sleep(time.Second)
					synctest.Wait()
				}
				t.Log(time.Since(start))
				if elapsed := time.Since(start); elapsed > 12*time.Second {
					t.Errorf("the good message took %v, want at most 12 s", elapsed)
				}
			})
		})
	}
}

func TestSmallProviderThatRecoversFromErrorsGetsNoCopies(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	const messages = 400
	for _, errorTime := range []time.Duration{time.Millisecond, 100 * time.Millisecond, time.Second, 3 * time.Second} {
		for _, sendTime := range []time.Duration{time.Second, 3 * time.Second} {
			for _, before := range []int{0, 30} {
				t.Run(fmt.Sprintf("%v/%v/after %d", errorTime, sendTime, before), func(t *testing.T) {
					synctest.Test(t, func(t *testing.T) {
						// The one worker responds 500 to 300 requests in a row.
						g := newQueuingGateway(1, sendTime, 0)
						var mu sync.Mutex
						var requests, timeouts int
						g.handler = func(ctx context.Context, _ *sink.Delivery) (err error) {
							mu.Lock()
							requests++
							g.setMean(sendTime)
							if requests > before && requests <= before+300 {
								g.setMean(errorTime)
								err = responseError(sink.OutcomeUnknown, "500")
							}
							wait := g.enqueue()
							mu.Unlock()

							if retry.Sleep(ctx, wait) != nil {
								mu.Lock()
								defer mu.Unlock()
								timeouts++
								return errorWithoutResponse(sink.OutcomeUnknown)
							}
							return err
						}
						site := startSMSSite(t, 1, dispatch.ChannelSettings{Channel: g, MayBeSmall: true})
						site.deliver(messages, nil)

						t.Logf("%d in flight", g.takeMaxInFlight())
						if accepted, _ := g.countAcceptedAndDuplicated(); accepted != messages || timeouts > 0 {
							t.Errorf("%d messages arrived, and %d requests timed out; want %d and 0",
								accepted, timeouts, messages)
						}
					})
				})
			}
		}
	}
}
