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

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/wal/message"
)

// simDestination is a simulated destination and the arrival times of its messages.
type simDestination struct {
	account           string
	weight            int
	name              string
	latency           time.Duration
	alwaysFails       bool // every request fails
	priority          message.Priority
	arrivalTimes      []time.Duration
	hasEndlessBacklog bool // a new message arrives whenever a request starts
}

func (s *simDestination) isHealthy() bool { return !s.alwaysFails && s.latency < slowRequestThreshold }

// simEvent is either the arrival of a message or the end of the request that sends a message.
type simEvent struct {
	at            time.Duration
	destination   *simDestination
	finishedEntry *cacheEntry // the message whose request has finished; nil if the event is an arrival
}

type eventHeap []simEvent

func (e eventHeap) Len() int           { return len(e) }
func (e eventHeap) Less(i, j int) bool { return e[i].at < e[j].at }
func (e eventHeap) Swap(i, j int)      { e[i], e[j] = e[j], e[i] }
func (e *eventHeap) Push(x any)        { *e = append(*e, x.(simEvent)) }
func (e *eventHeap) Pop() any {
	last := (*e)[len(*e)-1]
	*e = (*e)[:len(*e)-1]
	return last
}

// simulation is a discrete-event simulation of a scheduler, without a store or a network.
type simulation struct {
	*deliveryCache
	startTime time.Time
	eventHeap
	now                  time.Duration
	arrivedAt            map[*cacheEntry]time.Duration
	destinationOf        map[*cacheEntry]*simDestination
	waitTimes            map[*simDestination][]time.Duration // time from each message's arrival to its request
	requestTimeByAccount map[string]time.Duration
}

// weightPolicy is a Policy that knows only the weights of accounts.
type weightPolicy struct {
	Policy
	weights map[string]int
}

func (p weightPolicy) AccountWeight(account string) int   { return p.weights[account] }
func (weightPolicy) IsDestinationOrdered(sink.Route) bool { return false }

// newSimulation returns a simulation with 1,900 slots. See ChannelSettings.MaxConcurrency.
func newSimulation(maxConcurrency int, destinations []*simDestination) *simulation {
	weights := map[string]int{}
	s := &simulation{arrivedAt: map[*cacheEntry]time.Duration{}, destinationOf: map[*cacheEntry]*simDestination{},
		waitTimes: map[*simDestination][]time.Duration{}, requestTimeByAccount: map[string]time.Duration{}}
	r := newResources()
	r.configure(&Settings{Slots: 1900, CacheBytes: 64 << 20})
	s.deliveryCache = newDeliveryCache("webhook", r, weightPolicy{weights: weights}, func() {})
	s.startTime = time.Unix(0, 0)
	s.scheduler.maxConcurrency, s.scheduler.timeout = maxConcurrency, 15*time.Second
	for _, dest := range destinations {
		weights[dest.account] = dest.weight
		for _, at := range dest.arrivalTimes {
			heap.Push(s, simEvent{at: at, destination: dest})
		}
	}
	return s
}

func admitAll(*deliverySubqueue) bool { return true }

// run advances the simulation to the time until, or stops earlier if no work is left.
func (s *simulation) run(until time.Duration) {
	at := func(d time.Duration) time.Time { return s.startTime.Add(d) }
	for s.now < until {
		for {
			isUnblocked := s.resources.slots.unblockNext()
			entry := s.pickNextDelivery(at(s.now), admitAll)
			if entry == nil && isUnblocked {
				continue
			} else if entry == nil {
				break
			}
			dest := s.destinationOf[entry]
			s.waitTimes[dest] = append(s.waitTimes[dest], s.now-s.arrivedAt[entry])
			heap.Push(s, simEvent{s.now + dest.latency, dest, entry})
			if dest.hasEndlessBacklog {
				heap.Push(s, simEvent{at: s.now, destination: dest})
			}
		}
		if s.Len() == 0 {
			return
		}
		e := heap.Pop(s).(simEvent)
		s.now = e.at
		if e.finishedEntry != nil {
			signal := loadHandled
			if e.destination.alwaysFails {
				signal = loadExcessive
			}
			s.requestTimeByAccount[e.destination.account] += e.destination.latency
			s.finishRequest(e.finishedEntry, signal, at(s.now))
			continue
		}
		d := &sink.Delivery{
			Record: message.Record{
				Message:     message.Message{Account: e.destination.account, Priority: e.destination.priority},
				Destination: "webhook:x/" + e.destination.name,
			},
		}
		entry := &cacheEntry{Delivery: d, subqueue: s.getOrCreateSubqueue(d.Subqueue())}
		s.arrivedAt[entry], s.destinationOf[entry] = s.now, e.destination
		entry.subqueue.entries = append(entry.subqueue.entries, entry)
		s.refreshSubqueueState(entry.subqueue)
	}
}

// waitTimesOf returns the sorted wait times of the messages to the matching destinations. A message
// that was never picked counts as waiting until the end of the simulation.
func (s *simulation) waitTimesOf(
	destinations []*simDestination, match func(*simDestination) bool,
) (all []time.Duration) {
	for _, dest := range destinations {
		if match(dest) {
			all = append(all, s.waitTimes[dest]...)
			for _, at := range dest.arrivalTimes[len(s.waitTimes[dest]):] {
				all = append(all, s.now-at)
			}
		}
	}
	slices.Sort(all)
	return all
}

func percentile(durations []time.Duration, p float64) time.Duration {
	if len(durations) == 0 {
		return 0
	}
	return durations[int(p*float64(len(durations)-1))]
}

// randomDestinations generates accounts with healthy destinations. Some of the accounts also have
// slow or dead destinations.
func randomDestinations(rng *rand.Rand) (healthyDestinations, allDestinations []*simDestination) {
	for a := range 2 + rng.IntN(40) {
		account, weight := fmt.Sprint(a), []int{1, 1, 1, 4}[rng.IntN(4)]
		add := func(s simDestination, n int, arrivesInBurst bool) *simDestination {
			s.account, s.weight, s.name, s.priority = account, weight, fmt.Sprint(a, len(allDestinations)),
				message.Priority(rng.IntN(message.NumPriorities))
			at := time.Duration(rng.IntN(int(20 * time.Second)))
			for range n {
				s.arrivalTimes = append(s.arrivalTimes, at)
				if !arrivesInBurst || rng.IntN(20) == 0 {
					at += time.Duration(rng.ExpFloat64() * float64(200*time.Millisecond))
				}
			}
			allDestinations = append(allDestinations, &s)
			return &s
		}
		for range 1 + rng.IntN(3) {
			healthyDestinations = append(healthyDestinations,
				add(simDestination{latency: time.Millisecond * time.Duration(2+rng.IntN(100))}, 1+rng.IntN(100),
					rng.IntN(2) == 0))
		}
		if rng.IntN(2) == 0 {
			for range []int{1, 3, 30, 100}[rng.IntN(4)] {
				add(simDestination{
					latency: time.Duration(1+14*rng.Float64()) * time.Second, alwaysFails: rng.IntN(2) == 0,
				}, 1+rng.IntN(30), true)
			}
		}
	}
	return healthyDestinations, allDestinations
}

// TestSlowDestinationsDoNotDelayHealthyOnes lets one account send to slow and dead destinations.
// That traffic must cause almost no delay for other accounts, or for the same account's messages to
// healthy destinations.
//
// There is one exception. If the account has many new destinations, its messages may be delayed
// until the scheduler has found out which of the destinations respond.
func TestSlowDestinationsDoNotDelayHealthyOnes(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.CheckProperty(t, func(t *rapid.T) {
		healthyDestinations, allDestinations := randomDestinations(
			rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 0)))
		baseline, simWithSlow := newSimulation(0, healthyDestinations), newSimulation(0, allDestinations)
		baseline.run(2 * time.Minute)
		simWithSlow.run(2 * time.Minute)
		hasSlowDestinationByAccount := map[string]bool{}
		for _, s := range allDestinations {
			hasSlowDestinationByAccount[s.account] = hasSlowDestinationByAccount[s.account] || !s.isHealthy()
		}
		for _, c := range []struct {
			hasSlowDestinations bool // whether to measure the accounts with slow destinations or those without
			quantile            float64
			tolerance           time.Duration
		}{{false, 1, 100 * time.Millisecond}, {true, 0.5, 100 * time.Millisecond}, {true, 0.9, time.Second},
			{true, 1, 10 * time.Second}} {
			matchesCase := func(s *simDestination) bool {
				return hasSlowDestinationByAccount[s.account] == c.hasSlowDestinations
			}
			baselineWait, gotWait := percentile(baseline.waitTimesOf(healthyDestinations, matchesCase), c.quantile),
				percentile(simWithSlow.waitTimesOf(healthyDestinations, matchesCase), c.quantile)
			if gotWait > 2*baselineWait+c.tolerance {
				t.Fatalf("accounts with slow destinations: %v; quantile %v of the wait for healthy destinations is "+
					"%v, but %v without slow destinations", c.hasSlowDestinations, c.quantile, gotWait, baselineWait)
			}
		}
	})
}

// TestSaturatedAccountsShareTimeByWeight uses accounts that always have a backlog. The total time
// spent on each account's requests must be proportional to the account's weight. It must not depend
// on how long the account's requests take or how many destinations the account has. An account that
// starts late gets no credit for its idle time.
func TestSaturatedAccountsShareTimeByWeight(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		rng := rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 0))
		var destinations []*simDestination
		totalWeight := 0
		for a := range 2 + rng.IntN(12) {
			weight, startAt := 1+rng.IntN(4), time.Duration(rng.IntN(int(5*time.Second)))
			totalWeight += weight
			for n := range 1 + rng.IntN(20) {
				s := &simDestination{
					account: fmt.Sprint(a), weight: weight, name: fmt.Sprint(a, n),
					latency: time.Millisecond * time.Duration(2+rng.IntN(200)), priority: message.Normal,
				}
				s.arrivalTimes, s.hasEndlessBacklog = slices.Repeat([]time.Duration{startAt}, 32), true
				destinations = append(destinations, s)
			}
		}
		s := newSimulation(32, destinations)
		s.run(5 * time.Second)
		requestTimeBefore := map[string]time.Duration{}
		for a, requestTime := range s.requestTimeByAccount {
			requestTimeBefore[a] = requestTime
		}
		s.run(20 * time.Second)
		var sum time.Duration
		for a := range s.requestTimeByAccount {
			sum += s.requestTimeByAccount[a] - requestTimeBefore[a]
		}
		for _, dest := range destinations {
			got := float64(s.requestTimeByAccount[dest.account]-requestTimeBefore[dest.account]) / float64(sum)
			// The extra tolerance of 0.002 is roughly one request's share of the total request
			// time.
			if want := float64(dest.weight) / float64(totalWeight); math.Abs(got-want) > 0.1*want+0.002 {
				t.Fatalf("account %s got %.3f of the request time, want %.3f", dest.account, got, want)
			}
		}
	})
}

// TestLowPrioritiesDoNotStarve checks that every priority makes progress, even if higher-priority
// messages of other accounts could fill all slots.
func TestLowPrioritiesDoNotStarve(t *testing.T) {
	var destinations []*simDestination
	for priority := range message.Priority(message.NumPriorities) {
		destinations = append(destinations, &simDestination{
			account: priority.String(), name: priority.String(), latency: 10 * time.Millisecond, priority: priority,
			arrivalTimes: make([]time.Duration, 8), hasEndlessBacklog: true,
		})
	}
	s := newSimulation(8, destinations)
	s.run(20 * time.Second)
	counts := make([]int, len(destinations))
	for i, dest := range destinations {
		counts[i] = len(s.waitTimes[dest])
	}
	sentCount := counts[0] + counts[1] + counts[2] + counts[3]
	if counts[0] < sentCount*85/100 || slices.Min(counts) < sentCount*2/100 {
		t.Errorf("sent by priority: %v; want about 90%% critical, and some of every other priority", counts)
	}
}

// A paused URL gives its turn to one with a higher priority, whose queue the scheduler has passed.
func TestPausedURLPassesItsTurnOn(t *testing.T) {
	s := newSimulation(0, nil)
	add := func(priority message.Priority) *cacheEntry {
		d := &sink.Delivery{Record: message.Record{Destination: "webhook:x:443/" + priority.String()}}
		d.Record.Priority = priority
		q := s.getOrCreateSubqueue(d.Subqueue())
		q.destination.latencyClass, q.entries = latencyFast, []*cacheEntry{{Delivery: d, subqueue: q}}
		s.refreshSubqueueState(q)
		return q.entries[0]
	}
	low, normal := add(message.Low), add(message.Normal)
	low.subqueue.destination.group.requestCount = 9 // see priorityOrder
	got := s.pickNextDelivery(s.startTime, func(q *deliverySubqueue) bool {
		if q == low.subqueue {
			s.pauseSubqueue(q, s.startTime.Add(time.Minute))
		}
		return q != low.subqueue
	})
	if got != normal || !low.subqueue.isPaused() {
		t.Errorf("picked %v, want the message to the URL that is not paused", got)
	}
}

// Accounts that always have a backlog compete for one start at a time, as on a saturated node.
func TestEveryAccountGetsHalfOfItsEqualShare(t *testing.T) {
	s := newSimulation(0,
		[]*simDestination{{account: "critical", weight: 1}, {account: "low", weight: 1}, {account: "late", weight: 1}})
	add := func(account string, priority message.Priority, class latencyClass) {
		s.addBacklog(sink.Subqueue{Account: account, Priority: priority}, class)
	}
	add("critical", message.Critical, latencyFast)
	add("low", message.Low, latencyFast)
	add("slow", message.Normal, latencySlow)
	add("untried", message.Normal, latencyUnknown)
	s.sendOneByOne(1000)
	add("late", message.Low, latencyFast) // must not have to wait until "low" has had as much as "critical"
	counts := s.sendOneByOne(1000)
	for account, want := range map[string]int{"critical": 550, "low": 99, "late": 99, "slow": 99, "untried": 99} {
		if counts[account] < want {
			t.Errorf("%s got fewer than %d of the requests: %v", account, want, counts)
		}
	}
}

// An account that gets only every second turn must still reach its retries and lower priorities,
// whether those turns have even or odd numbers.
func TestRetriesDoNotStarveBesideCriticalBacklog(t *testing.T) {
	for slowRequests := range 2 {
		s := newSimulation(0, []*simDestination{{account: "a", weight: 1}, {account: "b", weight: 1}})
		s.scheduler.slowRequests = slowRequests
		s.addBacklog(sink.Subqueue{Account: "a", Priority: message.Critical}, latencyFast)
		s.addBacklog(sink.Subqueue{Account: "b", Priority: message.Normal}, latencyFast)
		retries := s.addBacklog(sink.Subqueue{Account: "b", Priority: message.Normal, IsRetry: true}, latencyFast)
		low := s.addBacklog(sink.Subqueue{Account: "b", Priority: message.Low}, latencyFast)
		s.sendOneByOne(1000)
		if r, l := backlogSize-len(retries.entries), backlogSize-len(low.entries); r < 50 || l < 10 {
			t.Errorf("%d retries and %d messages of low priority were sent", r, l)
		}
	}
}

// The second account is due half of the turns that go by account, which are 45 % of all.
// Each account's turns have the same parity for long stretches, and must still reach its retries.
func TestPriorityBuysAtMostHalfOfLimitedChannel(t *testing.T) {
	for slowRequests := range 4 {
		s := newSimulation(8, []*simDestination{{account: "a", weight: 1}, {account: "b", weight: 1}})
		s.scheduler.slowRequests = slowRequests
		s.addBacklog(sink.Subqueue{Account: "a", Priority: message.High},
			latencyFast).destination.lastRequestDurationSeconds = 0.1
		s.addBacklog(sink.Subqueue{Account: "a", Priority: message.Normal}, latencyFast)
		s.addBacklog(sink.Subqueue{Account: "a", Priority: message.Low}, latencyFast)
		lowRetries := s.addBacklog(sink.Subqueue{Account: "a", Priority: message.Low, IsRetry: true}, latencyFast)
		s.addBacklog(sink.Subqueue{Account: "b", Priority: message.Normal}, latencyFast)
		retries := s.addBacklog(sink.Subqueue{Account: "b", Priority: message.Normal, IsRetry: true}, latencyFast)
		n := s.sendOneByOne(1000)["b"]
		if r := backlogSize - len(retries.entries); n < 220 || n > 300 || r != n/4 {
			t.Errorf("the second account got %d of 1,000 requests, and %d were retries", n, r)
		}
		if r := backlogSize - len(lowRetries.entries); r != 1000/30/4 {
			t.Errorf("the first account sent %d retries of low priority", r)
		}
		for i := range 10 {
			s.addBacklog(sink.Subqueue{Account: fmt.Sprint(i), Priority: message.Normal}, latencyFast)
		}
		for s.pickNextDelivery(s.startTime, admitAll) != nil {
			s.scheduler.ordinaryTurns = 1
		}
		if n := s.scheduler.inFlight; n != 8 {
			t.Errorf("%d requests are in flight, want the limit of 8", n)
		}
	}
}

func TestCriticalMessagesPassBlockedBacklogOfTheirDestination(t *testing.T) {
	s := newSimulation(0, []*simDestination{{account: "a", weight: 1}})
	s.resources.slots.inUse = s.resources.slots.size
	s.addBacklog(sink.Subqueue{Account: "a", Priority: message.Low}, latencyFast)
	s.addBacklog(sink.Subqueue{Account: "a", Priority: message.Critical}, latencyFast)
	if n := s.sendOneByOne(100)["a"]; n != 100 {
		t.Errorf("sending stopped after %d critical messages", n)
	}
}

const backlogSize = 2000

// addBacklog fills a subqueue of the account's only endpoint.
func (s *simulation) addBacklog(key sink.Subqueue, class latencyClass) *deliverySubqueue {
	key.Destination = "webhook:" + key.Account
	q := s.getOrCreateSubqueue(key)
	q.destination.latencyClass = class
	for range backlogSize {
		q.entries = append(q.entries, &cacheEntry{Delivery: &sink.Delivery{}, subqueue: q})
	}
	s.refreshSubqueueState(q)
	return q
}

// sendOneByOne makes up to n requests that leave the latency classes alone, and counts them by account.
func (s *simulation) sendOneByOne(n int) map[string]int {
	counts := map[string]int{}
	for range n {
		if entry := s.pickNextDelivery(s.startTime, admitAll); entry != nil {
			counts[entry.subqueue.Account]++
			s.scheduler.releaseSlot(entry, 0.1)
			s.scheduler.enqueueDestination(entry.subqueue.destination)
		}
	}
	return counts
}
