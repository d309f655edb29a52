package dispatch

import (
	"container/heap"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/wal/message"
)

// sender is a destination in a simulation, and what is sent there.
type sender struct {
	account  string
	weight   int
	to       string
	takes    time.Duration
	dead     bool // calls fail
	lane     message.Priority
	arrivals []time.Duration
	endless  bool // whenever a call begins, the next message arrives
}

func (s *sender) healthy() bool { return !s.dead && s.takes < slowRequestThreshold }

// event is the arrival of a message or the end of its call.
type event struct {
	at   time.Duration
	from *sender
	call *cacheEntry // nil means it arrives
}

type events []event

func (e events) Len() int           { return len(e) }
func (e events) Less(i, j int) bool { return e[i].at < e[j].at }
func (e events) Swap(i, j int)      { e[i], e[j] = e[j], e[i] }
func (e *events) Push(x any)        { *e = append(*e, x.(event)) }
func (e *events) Pop() any {
	last := (*e)[len(*e)-1]
	*e = (*e)[:len(*e)-1]
	return last
}

// simulation runs a picker without a store or a network.
type simulation struct {
	*deliveryCache
	epoch time.Time
	events
	now     time.Duration
	arrived map[*cacheEntry]time.Duration
	of      map[*cacheEntry]*sender
	waits   map[*sender][]time.Duration // until a call began
	used    map[string]time.Duration    // call time by account
}

func newSimulation(places, slowPlaces int, senders []*sender) *simulation {
	weights := map[string]int{}
	s := &simulation{arrived: map[*cacheEntry]time.Duration{}, of: map[*cacheEntry]*sender{}, waits: map[*sender][]time.Duration{}, used: map[string]time.Duration{}}
	s.deliveryCache = newDeliveryCache(nil, func(account string) int { return weights[account] })
	s.epoch = time.Unix(0, 0)
	s.scheduler.fastPool.size, s.scheduler.slowPool.size = places, slowPlaces
	for _, from := range senders {
		weights[from.account] = from.weight
		for _, at := range from.arrivals {
			heap.Push(s, event{at: at, from: from})
		}
	}
	return s
}

func everybody(*flow) bool { return true }

// run simulates until the given time, or until nothing is left to be done.
func (s *simulation) run(until time.Duration) {
	at := func(d time.Duration) time.Time { return s.epoch.Add(d) }
	for s.now < until {
		for i := s.pickNext(at(s.now), math.MaxInt, everybody); i != nil; i = s.pickNext(at(s.now), math.MaxInt, everybody) {
			from := s.of[i]
			s.waits[from] = append(s.waits[from], s.now-s.arrived[i])
			heap.Push(s, event{s.now + from.takes, from, i})
			if from.endless {
				heap.Push(s, event{at: s.now, from: from})
			}
		}
		if s.Len() == 0 {
			return
		}
		e := heap.Pop(s).(event)
		s.now = e.at
		if e.call != nil {
			v := breaker.Success
			if e.from.dead {
				v = breaker.Failure
			}
			s.used[e.from.account] += e.from.takes
			s.finishRequest(e.call, v, at(s.now))
			continue
		}
		d := &sink.Delivery{Record: message.Record{Message: message.Message{Account: e.from.account, Priority: e.from.lane}, Destination: "webhook:x/" + e.from.to}}
		i := &cacheEntry{Delivery: d, flow: s.getOrCreateFlow(d.Flow())}
		s.arrived[i], s.of[i] = s.now, e.from
		i.flow.entries = append(i.flow.entries, i)
		s.updateFlow(i.flow)
	}
}

// waitsOf returns, sorted, how long messages of the senders waited. Those that never had
// their turn count as long as the simulation went on.
func (s *simulation) waitsOf(senders []*sender, match func(*sender) bool) (all []time.Duration) {
	for _, from := range senders {
		if match(from) {
			all = append(all, s.waits[from]...)
			for _, at := range from.arrivals[len(s.waits[from]):] {
				all = append(all, s.now-at)
			}
		}
	}
	slices.Sort(all)
	return all
}

func percentile(all []time.Duration, p float64) time.Duration {
	if len(all) == 0 {
		return 0
	}
	return all[int(p*float64(len(all)-1))]
}

// randomSenders draws accounts of which some have slow and dead destinations, too.
func randomSenders(r *rand.Rand) (healthy, all []*sender) {
	for a := range 2 + r.IntN(40) {
		account, weight := fmt.Sprint(a), []int{1, 1, 1, 4}[r.IntN(4)]
		add := func(s sender, n int, burst bool) *sender {
			s.account, s.weight, s.to, s.lane = account, weight, fmt.Sprint(a, len(all)), message.Priority(r.IntN(message.NumPriorities))
			at := time.Duration(r.IntN(int(20 * time.Second)))
			for range n {
				s.arrivals = append(s.arrivals, at)
				if !burst || r.IntN(20) == 0 {
					at += time.Duration(r.ExpFloat64() * float64(200*time.Millisecond))
				}
			}
			all = append(all, &s)
			return &s
		}
		for range 1 + r.IntN(3) {
			healthy = append(healthy, add(sender{takes: time.Millisecond * time.Duration(2+r.IntN(100))}, 1+r.IntN(100), r.IntN(2) == 0))
		}
		if r.IntN(2) == 0 {
			for range []int{1, 3, 30, 100}[r.IntN(4)] {
				add(sender{takes: time.Duration(1+14*r.Float64()) * time.Second, dead: r.IntN(2) == 0}, 1+r.IntN(30), true)
			}
		}
	}
	return healthy, all
}

// TestSlowDestinationsHoldUpNobodyElse: whatever accounts send to slow and dead
// destinations, messages of others wait hardly longer than without them. The accounts'
// own messages to healthy destinations do so, too, but for those that come while the account
// finds out which of its many new destinations answer.
func TestSlowDestinationsHoldUpNobodyElse(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		healthy, all := randomSenders(rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 0)))
		without, with := newSimulation(32, 1000, healthy), newSimulation(32, 1000, all)
		without.run(2 * time.Minute)
		with.run(2 * time.Minute)
		slowOnes := map[string]bool{}
		for _, s := range all {
			slowOnes[s.account] = slowOnes[s.account] || !s.healthy()
		}
		for _, c := range []struct {
			has      bool // slow destinations itself
			part     float64
			tolerate time.Duration
		}{{false, 1, 100 * time.Millisecond}, {true, 0.5, 100 * time.Millisecond}, {true, 0.9, time.Second}, {true, 1, 10 * time.Second}} {
			match := func(s *sender) bool { return slowOnes[s.account] == c.has }
			was, is := percentile(without.waitsOf(healthy, match), c.part), percentile(with.waitsOf(healthy, match), c.part)
			if is > 2*was+c.tolerate {
				t.Fatalf("accounts with slow destinations: %v; %v of the messages to healthy ones wait for up to %v, without the slow ones for %v", c.has, c.part, is, was)
			}
		}
	})
}

// TestSharesAtSaturation: accounts that always have something to send get call time by
// their weights, however long their calls take and to however many destinations. One that
// comes later has saved nothing up.
func TestSharesAtSaturation(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		r := rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 0))
		var all []*sender
		total := 0
		for a := range 2 + r.IntN(12) {
			weight, begins := 1+r.IntN(4), time.Duration(r.IntN(int(5*time.Second)))
			total += weight
			for n := range 1 + r.IntN(20) {
				s := &sender{account: fmt.Sprint(a), weight: weight, to: fmt.Sprint(a, n), takes: time.Millisecond * time.Duration(2+r.IntN(200)), lane: message.Normal}
				s.arrivals, s.endless = slices.Repeat([]time.Duration{begins}, 32), true
				all = append(all, s)
			}
		}
		s := newSimulation(32, 1000, all)
		s.run(5 * time.Second)
		before := map[string]time.Duration{}
		for a, used := range s.used {
			before[a] = used
		}
		s.run(20 * time.Second)
		var sum time.Duration
		for a := range s.used {
			sum += s.used[a] - before[a]
		}
		for _, from := range all {
			got := float64(s.used[from.account]-before[from.account]) / float64(sum)
			if want := float64(from.weight) / float64(total); math.Abs(got-want) > 0.1*want+0.002 { // a single call is that much
				t.Fatalf("account %s got %.3f of the call time, want %.3f", from.account, got, want)
			}
		}
	})
}

// TestNobodyStarves: with more important messages of others than there are places for, all
// lanes go on.
func TestNobodyStarves(t *testing.T) {
	var all []*sender
	for lane := range message.Priority(message.NumPriorities) {
		all = append(all, &sender{account: lane.String(), to: lane.String(), takes: 10 * time.Millisecond, lane: lane, arrivals: make([]time.Duration, 8), endless: true})
	}
	s := newSimulation(8, 8, all)
	s.run(20 * time.Second)
	counts := make([]int, len(all))
	for i, from := range all {
		counts[i] = len(s.waits[from])
	}
	sent := counts[0] + counts[1] + counts[2] + counts[3]
	if counts[0] < sent*85/100 || slices.Min(counts) < sent*2/100 {
		t.Errorf("sent by lane: %v; want about nine tenths of the first, and some of each", counts)
	}
}
