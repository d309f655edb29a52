package monitor

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/testenv"
	"forebay/sink"
	"forebay/wal/message"
)

// simulatedProvider feeds the counters of a cluster. Any node sends, and the first gets the reports.
type simulatedProvider struct {
	rng         *rand.Rand
	nodes       []*ArrivalCounter
	reportDelay time.Duration // 0 means that messages fail in the response
	reports     []sink.OutcomeChange
}

func (p *simulatedProvider) send(account string, fails bool) {
	record := func(status message.Status) *message.Record {
		return &message.Record{Message: message.Message{Account: account}, State: message.State{Status: status}}
	}
	outcome := sink.DeliveryOutcome{Status: message.Sent, At: time.Now()}
	if fails && p.reportDelay == 0 {
		outcome.Status = message.Failed
	} else if fails {
		p.reports = append(p.reports, sink.OutcomeChange{Record: record(message.Undelivered), Before: outcome})
	}
	p.nodes[p.rng.IntN(len(p.nodes))].Record("p", sink.OutcomeChange{Record: record(outcome.Status), After: outcome})
}

// run calls traffic every 15 seconds for the duration d. It returns whether the provider was found
// failing at any time, and at the end.
func (p *simulatedProvider) run(d time.Duration, traffic func()) (ever, atEnd bool) {
	for end := time.Now().Add(d); time.Now().Before(end); {
		traffic()
		time.Sleep(15 * time.Second)
		for len(p.reports) > 0 && time.Since(p.reports[0].Before.At) >= p.reportDelay {
			p.nodes[0].Record("p", p.reports[0])
			p.reports = p.reports[1:]
		}
		var arrivals clusterArrivals
		for _, node := range p.nodes {
			arrivals = append(arrivals, node.Totals()["p"])
		}
		atEnd = arrivals.failingPeriod() > 0
		ever = ever || atEnd
	}
	return ever, atEnd
}

// The search varies the traffic, the number of nodes and the delay of reports. Harmless failures
// must never make the provider look broken, and its own failure must, until it recovers.
func TestOnlyAProvidersOwnFailureIsBlamedOnIt(t *testing.T) {
	rng := rand.New(rand.NewPCG(testenv.Seed(t), 0))
	pick := func(values ...int) int { return values[rng.IntN(len(values))] }
	for range testenv.IterationCount(8, 500) {
		synctest.Test(t, func(t *testing.T) {
			p := &simulatedProvider{rng: rng, reportDelay: time.Duration(pick(0, 1, 120, 900)) * time.Second}
			for range pick(1, 3) {
				p.nodes = append(p.nodes, NewArrivalCounter())
			}
			accounts, batchSize, ticksPerBatch := pick(1, 2, 100), pick(1, 60), pick(1, 12)
			scenario := fmt.Sprintf("%d nodes, reports after %v, %d accounts, %d messages every %d s",
				len(p.nodes), p.reportDelay, accounts, batchSize, 15*ticksPerBatch)
			tick, count := 0, 0
			traffic := func(failuresPerTen, invalidPerTick int) func() {
				return func() {
					if tick++; tick%ticksPerBatch == 0 {
						for range batchSize {
							count++
							p.send(fmt.Sprint("account", count%accounts), count%10 < failuresPerTen)
						}
					}
					for range invalidPerTick {
						p.send("careless", true)
					}
				}
			}
			p.run(3*time.Minute, traffic(0, 0))
			if ever, _ := p.run(20*time.Minute, traffic(1, pick(0, 100))); ever {
				t.Errorf("%s: one account's invalid recipients were blamed on the provider", scenario)
			}
			if _, atEnd := p.run(10*time.Minute, traffic(1, 0)); atEnd {
				t.Errorf("%s: a tenth of the messages was blamed on the provider", scenario)
			}
			if _, atEnd := p.run(25*time.Minute+2*p.reportDelay, traffic(10, 0)); !atEnd {
				t.Errorf("%s: the provider's failure was not noticed", scenario)
			}
			if _, atEnd := p.run(15*time.Minute+p.reportDelay, traffic(0, 0)); atEnd {
				t.Errorf("%s: the provider's recovery was not noticed", scenario)
			}
		})
	}
}

func TestBouncesAfterANewsletterAreNotAFailure(t *testing.T) {
	for _, delay := range []time.Duration{time.Second, 10 * time.Minute, 70 * time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			p := &simulatedProvider{rng: rand.New(rand.NewPCG(1, 1)), reportDelay: delay,
				nodes: []*ArrivalCounter{NewArrivalCounter(), NewArrivalCounter()}}
			for i := range 1000 {
				p.send("shop", i%5 == 0)
			}
			if ever, _ := p.run(90*time.Minute, func() {}); ever {
				t.Errorf("bounces after %v were blamed on the provider", delay)
			}
		})
	}
}

// The provider accepts each attempt at once, and asks for another in a report two minutes later.
func TestMessagesThatKeepFailingInReportsAreNotArrivals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := NewArrivalCounter(), &message.Record{Message: message.Message{Account: "shop"}}
		for range 3 {
			sent := sink.DeliveryOutcome{Status: message.Sent, At: time.Now()}
			r.Status, r.Attempts = message.Sent, append(r.Attempts, message.Attempt{Outcome: "sent"})
			for range 12 {
				c.Record("p", sink.OutcomeChange{Record: r, After: sent})
			}
			isFailing := clusterArrivals{c.Totals()["p"]}.failingPeriod() > 0
			if want := len(r.Attempts) == 3; isFailing != want {
				t.Errorf("after attempt %d: failing = %v, want %v", len(r.Attempts), isFailing, want)
			}
			time.Sleep(2 * time.Minute)
			r.Status = message.Queued
			for range 12 {
				c.Record("p", sink.OutcomeChange{Record: r, Before: sent})
			}
		}
	})
}
