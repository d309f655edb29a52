package delivery

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/wal/message"
)

// simulatedProvider counts messages for a cluster. Any node sends, and the first gets the reports.
// The account "careless" is the worst one.
type simulatedProvider struct {
	now       time.Time
	nodes     []providerArrivals
	sendCount int
	later     map[time.Time][]func()
	// isFailing is also set if only one account's messages fail.
	isFailing, isGeneral bool
}

const simulatedTick = 5 * time.Second

func newSimulatedProvider(nodes int) *simulatedProvider {
	return &simulatedProvider{now: time.Unix(1_800_000_123, 0), nodes: make([]providerArrivals, nodes),
		later: map[time.Time][]func(){}}
}

// step is a state that a message reaches some time after its first attempt.
type step struct {
	after  time.Duration
	status message.Status // Queued means deferred
}

var (
	arrives  = []step{{0, message.Sent}}
	rejected = []step{{0, message.Failed}}
)

func reportedAfter(delay time.Duration) []step {
	return []step{{0, message.Sent}, {delay, message.Undelivered}}
}

func (p *simulatedProvider) send(account string, steps []step) {
	p.sendCount++
	sender, state := &p.nodes[p.sendCount%len(p.nodes)], &message.State{Status: message.Queued}
	for _, s := range steps {
		at := p.now.Add(s.after)
		p.later[at] = append(p.later[at], func() {
			node, before := sender, sink.ArrivalOf(&message.Message{}, state)
			if before.HasArrived {
				node = &p.nodes[0]
			}
			state.Status, state.Error = s.status, &message.Failure{Code: "code"}
			if s.status == message.Sent {
				state.SentAt, state.Error = at, nil
				state.Attempts = append(state.Attempts, message.Attempt{Outcome: sink.OutcomeSent.String()})
			}
			node.all.record(before, sink.ArrivalOf(&message.Message{}, state), at)
			if account == "careless" {
				node.worst.record(before, sink.ArrivalOf(&message.Message{}, state), at)
			}
		})
	}
}

// run calls traffic once per tick for the duration d. It returns when the provider was first found
// failing, and for how long at a stretch.
func (p *simulatedProvider) run(d time.Duration, traffic func(tick int)) (first, longest time.Duration) {
	var stretch time.Duration
	for tick := range int(d / simulatedTick) {
		traffic(tick)
		for _, change := range p.later[p.now] {
			change()
		}
		delete(p.later, p.now)
		p.now = p.now.Add(simulatedTick)
		var sum providerArrivals
		now, wasFailing := p.now.Unix(), p.isFailing
		for _, node := range p.nodes {
			sum.all, sum.worst = sum.all.plus(1, node.all, now), sum.worst.plus(1, node.worst, now)
		}
		if p.isFailing, p.isGeneral = sum.judge(p.nodes[0], true, wasFailing, p.isGeneral, now); !p.isGeneral {
			stretch = 0
			continue
		}
		if stretch += simulatedTick; longest == 0 {
			first = time.Duration(tick+1) * simulatedTick
		}
		longest = max(longest, stretch)
	}
	return first, longest
}

// The search varies the traffic, the number of nodes and the delay of reports. Harmless failures
// must never make the provider look broken, and its own failure must, until it recovers.
func TestOnlyAProvidersOwnFailureIsBlamedOnIt(t *testing.T) {
	testenv.SkipIfShort(t)
	rng := rand.New(rand.NewPCG(testenv.Seed(t), 0))
	pick := func(values ...int) int { return values[rng.IntN(len(values))] }
	for range testenv.IterationCount(20, 500) {
		p, delay := newSimulatedProvider(pick(1, 3)), time.Duration(pick(0, 5, 120, 900))*time.Second
		batchSize, ticksPerBatch, failure := pick(1, 60), pick(3, 36), rejected
		if delay > 0 {
			failure = reportedAfter(delay)
		}
		scenario := fmt.Sprintf("%d nodes, reports after %v, %d messages every %v",
			len(p.nodes), delay, batchSize, time.Duration(ticksPerBatch)*simulatedTick)
		count := 0
		traffic := func(failuresPerTen, invalidPerTick int) func(int) {
			return func(tick int) {
				for i := 0; i < batchSize && tick%ticksPerBatch == 0; i++ {
					count++
					p.send("shop", map[bool][]step{true: failure, false: arrives}[count%10 < failuresPerTen])
				}
				for range invalidPerTick {
					p.send("careless", failure)
				}
			}
		}
		p.run(3*time.Minute, traffic(0, 0))
		if first, _ := p.run(21*time.Minute, traffic(1, pick(0, 30))); first > 0 {
			t.Errorf("%s: one account's invalid recipients were blamed on the provider", scenario)
		}
		if first, _ := p.run(9*time.Minute, traffic(1, 0)); first > 0 {
			t.Errorf("%s: a tenth of the messages was blamed on the provider", scenario)
		}
		if _, longest := p.run(33*time.Minute+2*delay, traffic(10, 0)); longest < time.Minute {
			t.Errorf("%s: the provider's failure was noticed for %v", scenario, longest)
		}
		if p.run(18*time.Minute+delay, traffic(0, 0)); p.isGeneral {
			t.Errorf("%s: the provider's recovery was not noticed", scenario)
		}
	}
}

// Each situation follows ten minutes in which all messages arrived, and lasts as long.
func TestRuleUnderOrdinaryTraffic(t *testing.T) {
	always := func(steps ...step) func(int) []step { return func(int) []step { return steps } }
	until := func(end int, steps ...step) func(int) []step {
		return func(tick int) []step { return map[bool][]step{true: steps, false: arrives}[tick < end] }
	}
	deferred, retried := step{0, message.Queued}, step{5 * time.Minute, message.Sent}
	for name, c := range map[string]struct {
		stepsAt   func(tick int) []step
		isLasting bool
	}{
		"expired":          {always(step{0, message.Expired}), true},
		"deferred forever": {always(deferred), true},
		"accepted and reported for a retry, again and again": {always(arrives[0], step{5 * time.Second, message.Queued},
			step{10 * time.Second, message.Sent}, step{2 * time.Minute, message.Queued},
			step{125 * time.Second, message.Sent}), true},
		"rejected for 20 seconds": {until(4, rejected...), false},
		"deferred for 40 seconds": {until(8, deferred, step{15 * time.Second, message.Sent}), false},
		"a third is greylisted": {func(tick int) []step {
			return map[bool][]step{true: {deferred, retried}, false: arrives}[tick%3 == 0]
		}, false},
	} {
		for _, perTick := range []int{2, 100} {
			p := newSimulatedProvider(3)
			traffic := func(stepsAt func(int) []step) func(int) {
				return func(tick int) {
					for range perTick {
						p.send("shop", stepsAt(tick))
					}
				}
			}
			p.run(10*time.Minute, traffic(always(arrives...)))
			first, longest := p.run(10*time.Minute, traffic(c.stepsAt))
			// An alert is sent once it has lasted for a minute.
			if c.isLasting && (first > 45*time.Second || first+longest <= 10*time.Minute) ||
				!c.isLasting && longest >= time.Minute {
				t.Errorf("%s, %d per tick: failing after %v, for %v", name, perTick, first, longest)
			}
		}
	}
}

// Until the first retries succeed, this cannot be told from a relay that defers forever.
func TestGreylistingOfAllMessagesIsNoFailureOnceRetriesSucceed(t *testing.T) {
	p := newSimulatedProvider(1)
	traffic := func(int) { p.send("shop", []step{{0, message.Queued}, {5 * time.Minute, message.Sent}}) }
	p.run(6*time.Minute, traffic)
	if first, _ := p.run(20*time.Minute, traffic); first > 0 {
		t.Errorf("failing after %v", first)
	}
}

func TestBouncesAfterANewsletterAreNotAFailure(t *testing.T) {
	for _, delay := range []time.Duration{5 * time.Second, 10 * time.Minute, 70 * time.Minute} {
		for _, senderRestarts := range []bool{false, true} {
			p := newSimulatedProvider(2)
			for i := range 1000 {
				p.send("shop", map[bool][]step{true: reportedAfter(delay), false: arrives}[i%5 < 2])
			}
			first, _ := p.run(90*time.Minute, func(tick int) {
				if tick == 1 && senderRestarts {
					clear(p.nodes)
				}
			})
			if first > 0 {
				t.Errorf("bounces after %v were blamed on the provider", delay)
			}
		}
	}
}

// Every two minutes, a batch is accepted, and is reported as failed 15 seconds later.
func TestAcceptedBatchIsNoRecoveryUntilItsReportsAreDue(t *testing.T) {
	p := newSimulatedProvider(1)
	first, longest := p.run(10*time.Minute, func(tick int) {
		for i := 0; i < 20 && tick%24 == 0; i++ {
			p.send("shop", reportedAfter(15*time.Second))
		}
		if tick > 0 && p.nodes[0].all.hasRecovered(p.now.Unix()) {
			t.Errorf("recovered at tick %d", tick)
		}
	})
	if first == 0 || longest < 7*time.Minute {
		t.Errorf("failing after %v, for %v", first, longest)
	}
}

// The provider's list of allowed addresses lacks one of three nodes.
func TestProviderIsFailingIfItRejectsOneNode(t *testing.T) {
	p := newSimulatedProvider(3)
	p.run(time.Minute, func(int) {
		for _, steps := range [][]step{arrives, arrives, rejected} {
			p.send("shop", steps)
		}
	})
	if !p.isFailing {
		t.Error("the first node's failures were not noticed")
	}
	if p.run(35*time.Second, func(int) {}); p.isFailing {
		t.Error("a node that no longer sends keeps the provider failing")
	}
}

func TestFailureIsNoticedWithOneMessageAnHour(t *testing.T) {
	p := newSimulatedProvider(1)
	first, _ := p.run(10*time.Hour, func(tick int) {
		if tick%720 == 0 {
			p.send("shop", reportedAfter(5*time.Second))
		}
	})
	if want := 9*time.Hour + 10*time.Second; first != want {
		t.Errorf("failing after %v, want %v", first, want)
	}
}

func TestFailureEndsWithAnArrivalOrAfterADay(t *testing.T) {
	for name, end := range map[string]func(*simulatedProvider){
		"an arrival": func(p *simulatedProvider) {
			p.send("shop", arrives)
			p.run(simulatedTick, func(int) {}) // its failure would have been reported by then
		},
		"a day": func(p *simulatedProvider) {
			p.now, p.nodes[0].all.hasBacklog = p.now.Add(time.Hour), true
			if p.run(simulatedTick, func(int) {}); !p.isGeneral {
				t.Error("the failure has ended although messages are waiting")
			}
			p.nodes[0].all.hasBacklog = false
		},
	} {
		p := newSimulatedProvider(3)
		p.run(time.Hour, func(int) { p.send("shop", arrives) })
		p.run(2*time.Minute, func(int) { p.send("shop", reportedAfter(simulatedTick)) })
		p.run(simulatedTick, func(int) {})
		p.now = p.now.Add(23 * time.Hour)
		if p.run(time.Minute, func(int) {}); !p.isGeneral {
			t.Error("silence has ended the failure")
		}
		end(p)
		if p.run(simulatedTick, func(int) {}); p.isFailing {
			t.Errorf("%s has not ended the failure", name)
		}
	}
}

func TestCountsHaveABoundedSize(t *testing.T) {
	var a arrivals
	for now := int64(1_800_000_000); now < 1_800_000_000+2*arrivalHistory; now += 3 {
		if a.add(1, arrivalSlot{Start: now, Accepted: 1}, now); len(a.Slots) > maxSlots {
			t.Fatalf("got %d slots, want at most %d", len(a.Slots), maxSlots)
		}
	}
}
