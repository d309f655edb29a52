package dispatch_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// hostileLoad is what each account of a group sends at once. Its fields are exported so that rapid
// prints them.
type hostileLoad struct {
	Accounts     int
	Start        time.Duration
	Stagger      time.Duration // time between the accounts
	UseProviders bool          // each destination is a provider of the account's own
	Ordered      bool
	Critical     bool
	High         bool // unless Critical is set
	// SharedProvider, if set, is the destination of all messages.
	SharedProvider string
	HandedOff      bool // false means that only a scan finds the messages
	Destinations   int
	Messages       int
	PayloadBytes   int
	ResponseTime   time.Duration
	// HangAfter is the number of requests after which the account's receivers stop responding, and
	// HangEvery makes every nth request hang. 0 means never.
	HangAfter, HangEvery int
	// Schedule makes all messages due in the same second, this long after they are inserted.
	Schedule time.Duration
	// RetryAfter makes every first attempt fail, and the retries due in the same second, this long
	// after the account has started.
	RetryAfter time.Duration
	TTL        time.Duration
	Invalid    bool // every message is rejected at once, and for good
}

func (l *hostileLoad) destination(account string, n int) string {
	switch {
	case l.SharedProvider != "":
		return l.SharedProvider
	case l.UseProviders:
		return fmt.Sprint(account, "-", n%min(l.Destinations, 40))
	case l.Ordered:
		return fmt.Sprintf("webhook:%d.%s.test:443/ordered", n%l.Destinations, account)
	}
	// On one host, the URLs would share a concurrency limit and use few slots.
	return fmt.Sprintf("webhook:%d.%s.test:443/x", n%l.Destinations, account)
}

// bystanderLoad is the traffic of an account whose receiver responds after 150 ms.
type bystanderLoad struct {
	Destination  string
	Interval     time.Duration
	PayloadBytes int
}

// slowQueue gives a queue's calls the time that they would take. A read takes 1 ms, and another
// 10 ms for each MiB. A full batch of due or expired deliveries takes 200 ms. Those batches are
// batchScale times smaller than the dispatcher asks for, so that hundreds of messages act like tens
// of thousands.
type slowQueue struct {
	sink.Queue
	onExpired      func(*message.Record)
	timePerOutcome time.Duration
}

const batchScale = 50

func sleepForBatch(count, limit int) {
	time.Sleep(200 * time.Millisecond * time.Duration(count*batchScale) / time.Duration(limit))
}

func (q slowQueue) MarkDueDeliveriesReady(ctx context.Context, limit int) ([]*sink.Delivery, time.Duration, error) {
	ready, nextDue, err := q.Queue.MarkDueDeliveriesReady(ctx, limit/batchScale)
	start := time.Now()
	sleepForBatch(len(ready), limit)
	if nextDue > 0 {
		nextDue = max(nextDue-time.Since(start), 0)
	}
	return ready, nextDue, err
}

func (q slowQueue) ListExpired(ctx context.Context, limit int, except ...message.ID) ([]*sink.Delivery, error) {
	expired, err := q.Queue.ListExpired(ctx, limit/batchScale, except...)
	sleepForBatch(len(expired), limit)
	return expired, err
}

func (q slowQueue) RecordChanges(ctx context.Context, changes []sink.DeliveryChange) error {
	for _, c := range changes {
		if c.State.Status == message.Expired {
			q.onExpired(&c.Record)
		}
	}
	time.Sleep(time.Duration(len(changes)) * q.timePerOutcome)
	return q.Queue.RecordChanges(ctx, changes)
}

func (q slowQueue) ReadSubqueues(
	ctx context.Context, cursors []sink.SubqueueCursor, maxBytes int,
) ([]*sink.Delivery, bool, error) {
	found, isCut, err := q.Queue.ReadSubqueues(ctx, cursors, maxBytes)
	bytes := 0
	for _, d := range found {
		bytes += len(d.Record.Body)
	}
	time.Sleep(time.Millisecond + time.Duration(bytes)*10*time.Millisecond>>20)
	return found, isCut, err
}

// testStore starts a dispatcher on an empty store, which the dispatcher accesses through queue. If
// handOff is false, insert may leave the messages for a scan to find.
type testStore func(t *testing.T, queue slowQueue, cfg dispatch.Config) (h *harness, insert func(
	handOff bool, records ...message.Record,
))

func inMemory(t *testing.T, queue slowQueue, cfg dispatch.Config) (*harness, func(bool, ...message.Record)) {
	fake := newFakeStore().queueForNewProcess(1, 1)
	queue.Queue = fake
	return startDispatcherWithWrappedQueue(t, fake, queue, cfg), fake.insert
}

var realStores = map[string]testStore{
	"embedded": onRealStore(embeddedStoreOpener), "postgres": onRealStore(postgresOpener),
}

func onRealStore(newOpener func(*testing.T) storeOpener) testStore {
	return func(t *testing.T, queue slowQueue, cfg dispatch.Config) (*harness, func(bool, ...message.Record)) {
		var running atomic.Pointer[harness]
		store := newOpener(t)(sink.StoreHooks{Listener: sinktest.Listener{
			Handoff: func() func([]*sink.Delivery) { return running.Load().BeginDeliveryHandoff() },
			Due:     func(delay time.Duration) { running.Load().OnDeliveriesDue(delay) },
			Rescan: func() {
				if h := running.Load(); h != nil {
					h.RequestRescan()
				}
			},
		}})
		queue.Queue = store
		var lastSeq atomic.Uint64
		return startDispatcherOn(t, queue, cfg, running.Store), func(_ bool, records ...message.Record) {
			for i := range records {
				r := &records[i]
				r.Seq, r.Status = lastSeq.Add(1), message.Accepted
				r.ID = message.NewID(uint64(time.Now().UnixMilli()), uint16(r.Seq&4095), 7, r.Priority, r.Seq)
			}
			if _, err := store.Insert(t.Context(), records); err != nil {
				t.Error(err)
			}
		}
	}
}

// The things that a bystander waits for.
const (
	firstAttempt     = "first attempt"
	scheduledAttempt = "scheduled attempt"
	secondAttempt    = "retry"
	expiry           = "expiry"
)

var maxWaits = map[string]time.Duration{
	firstAttempt: time.Second, scheduledAttempt: 2 * time.Second, secondAttempt: 2 * time.Second,
	expiry: 3 * time.Second,
}

// isolationResult is what runBesideHostileAccounts has observed.
type isolationResult struct {
	longestWaits     map[string]time.Duration // by the keys of maxWaits
	sentCount        int
	maxInFlight      int
	maxBytesInFlight int
}

// These are the limits of a node whose memory.limit is 716 MiB.
const smallNodeSlots, smallNodeCacheBytes = 1900, 30 << 20

// runBesideHostileAccounts sends the bystander's load. Every second, the bystander also schedules a
// message, sends one that needs a retry, and sends one that expires.
func runBesideHostileAccounts(
	t *testing.T, store testStore, bystander bystanderLoad, loads []hostileLoad,
) isolationResult {
	return runOnNode(t, store, 0, message.Normal, bystander, loads)
}

// runOnNode is runBesideHostileAccounts on a node that takes timePerOutcome to record an outcome.
// priority is that of the bystander's load.
func runOnNode(
	t *testing.T, store testStore, timePerOutcome time.Duration, priority message.Priority, bystander bystanderLoad,
	loads []hostileLoad,
) (result isolationResult) {
	const warmUp, duration = 3 * time.Second, 25 * time.Second
	payload := strings.Repeat("x", 900<<10)
	result.longestWaits = map[string]time.Duration{}
	sim.Run(t, func(t *testing.T) {
		type event struct{ kind, clientRef string }
		var mu sync.Mutex // guards the following variables and result
		dueAt, retryAt, requestCounts, bytesInFlight := map[event]time.Time{}, map[string]time.Time{},
			map[string]int{}, 0
		observeLocked := func(e event) {
			if at, ok := dueAt[e]; ok {
				result.longestWaits[e.kind] = max(result.longestWaits[e.kind], time.Since(at))
				delete(dueAt, e)
			}
		}
		loadByAccount, channel := map[string]*hostileLoad{}, &fakeChannel{}
		channel.handler = func(ctx context.Context, d *sink.Delivery) error {
			r, responseTime := &d.Record, 150*time.Millisecond
			mu.Lock()
			requestCounts[r.Account]++
			if l, n := loadByAccount[r.Account], requestCounts[r.Account]; l != nil {
				if l.Invalid {
					mu.Unlock()
					return responseError(sink.OutcomePermanentFailure, "400")
				}
				responseTime = l.ResponseTime
				if l.HangAfter > 0 && n > l.HangAfter || l.HangEvery > 0 && n%l.HangEvery == 0 {
					responseTime = time.Hour
				}
			}
			if at := retryAt[r.Account]; !r.HasAttempts() && at.After(time.Now()) {
				mu.Unlock()
				err := responseError(sink.OutcomeTemporaryFailure, "500")
				err.RetryAfter = time.Until(at)
				return err
			}
			if _, ok := dueAt[event{secondAttempt, r.ClientRef}]; ok && !r.HasAttempts() {
				dueAt[event{secondAttempt, r.ClientRef}] = time.Now().Add(time.Second) // the longest first backoff
				mu.Unlock()
				return responseError(sink.OutcomeTemporaryFailure, "500")
			}
			for _, kind := range []string{firstAttempt, scheduledAttempt, secondAttempt} {
				observeLocked(event{kind, r.ClientRef})
			}
			bytesInFlight += len(r.Body)
			result.maxBytesInFlight = max(result.maxBytesInFlight, bytesInFlight)
			mu.Unlock()
			err := respondAfter(responseTime)(ctx, d)
			mu.Lock()
			defer mu.Unlock()
			bytesInFlight -= len(r.Body)
			return err
		}
		settings := settingsForTargets(channel)
		settings.Slots, settings.CacheBytes, settings.ShutdownGrace = smallNodeSlots, smallNodeCacheBytes,
			time.Millisecond
		settings.Channels["paced"] = dispatch.ChannelSettings{Channel: channel, MaxPerSecond: 80}
		settings.Channels["relay"] = dispatch.ChannelSettings{Channel: channel, MaxConcurrency: 12}
		settings.Channels["own"] = dispatch.ChannelSettings{Channel: channel, MaxPerSecond: 80, IsPerAccount: true}
		var insert func(handOff bool, records ...message.Record)
		var attacks []func(*harness)
		for group := range loads {
			l := &loads[group]
			for n := range l.Accounts {
				account := fmt.Sprint("a", group, "-", n) // sorts before the bystander
				loadByAccount[account] = l
				records := newWebhooks(account, "", l.Messages)
				for i := range records {
					records[i].Destination, records[i].Body = l.destination(account, i), payload[:l.PayloadBytes]
					if l.Critical {
						records[i].Priority = message.Critical
					} else if l.High {
						records[i].Priority = message.High
					}
					if l.UseProviders && l.SharedProvider == "" {
						settings.Channels[records[i].Destination] = dispatch.ChannelSettings{Channel: channel}
					}
				}
				attacks = append(attacks, func(h *harness) {
					time.Sleep(l.Start + time.Duration(n)*l.Stagger)
					mu.Lock()
					retryAt[account] = time.Now().Add(l.RetryAfter)
					mu.Unlock()
					for i := range records {
						if records[i].TTL = l.TTL; l.Schedule > 0 {
							records[i].SendAt = time.Now().Add(l.Schedule)
						}
					}
					insert(l.HandedOff, records...)
					if !l.HandedOff {
						h.ReevaluateDeliveries()
					}
				})
			}
		}
		onExpired := func(r *message.Record) {
			mu.Lock()
			defer mu.Unlock()
			observeLocked(event{expiry, r.ClientRef})
		}
		h, insert := store(t, slowQueue{onExpired: onExpired, timePerOutcome: timePerOutcome},
			dispatch.Config{Settings: settings, Policy: fakePolicy{
				isOrdered: func(destination string) bool { return strings.HasSuffix(destination, "/ordered") },
				// its messages can only expire
				isSuspended: func(account string) bool { return account == "suspended" },
			}})
		start := time.Now()
		send := func(kind string, delay time.Duration, r message.Record) {
			r.ClientRef = fmt.Sprint(kind, time.Since(start))
			if time.Since(start) >= warmUp { // until then, the bystander's own limit is still growing
				mu.Lock()
				dueAt[event{kind, r.ClientRef}] = time.Now().Add(delay)
				mu.Unlock()
			}
			insert(true, r)
		}
		var attackers sync.WaitGroup
		for _, attack := range attacks {
			attackers.Go(func() { time.Sleep(warmUp); attack(h) })
		}
		attackers.Go(func() {
			for ; time.Since(start) < duration-4*time.Second; time.Sleep(time.Second) {
				scheduled, expiring := newWebhook("bystander", "scheduled", 0), newWebhook("suspended", "x", 0)
				scheduled.SendAt, expiring.TTL = time.Now().Add(time.Second), time.Second
				send(scheduledAttempt, time.Second, scheduled)
				send(secondAttempt, 0, newWebhook("bystander", "flaky", 0))
				send(expiry, time.Second, expiring)
			}
		})
		for ; time.Since(start) < duration; time.Sleep(bystander.Interval) {
			r := newWebhook("bystander", "", 0)
			r.Destination, r.Priority, r.Body = bystander.Destination, priority, payload[:bystander.PayloadBytes]
			send(firstAttempt, 0, r)
		}
		attackers.Wait()
		time.Sleep(time.Second)
		mu.Lock()
		for e := range dueAt {
			observeLocked(e)
		}
		mu.Unlock()
		h.stop()
		result.sentCount, _ = channel.countAcceptedAndDuplicated()
		result.maxInFlight = channel.takeMaxInFlight()
	})
	return result
}

func (r isolationResult) check(t interface{ Fatalf(string, ...any) }) {
	for kind, wait := range r.longestWaits {
		if wait > maxWaits[kind] {
			t.Fatalf("the bystander's %s was late: %v", kind, r.longestWaits)
		}
	}
	if r.maxInFlight > smallNodeSlots || r.maxBytesInFlight > smallNodeSlots*dispatch.BytesPerSlot {
		t.Fatalf("%d requests and %d bytes were in flight, more than the slots allow",
			r.maxInFlight, r.maxBytesInFlight)
	}
}

// hostileLoads generates loads whose sizes are among the given values.
func hostileLoads(accounts, messages, payloadBytes []int) *rapid.Generator[hostileLoad] {
	const ms, s = time.Millisecond, time.Second
	return rapid.Custom(func(t *rapid.T) hostileLoad {
		return hostileLoad{
			Accounts:     rapid.SampledFrom(accounts).Draw(t, "accounts"),
			Start:        rapid.SampledFrom([]time.Duration{0, 4 * s, 8 * s}).Draw(t, "start"),
			Stagger:      rapid.SampledFrom([]time.Duration{s, 0}).Draw(t, "stagger"),
			UseProviders: rapid.Bool().Draw(t, "providers"),
			Ordered:      rapid.Bool().Draw(t, "ordered"),
			Critical:     rapid.Bool().Draw(t, "critical"),
			High:         rapid.Bool().Draw(t, "high"),
			HandedOff:    rapid.Bool().Draw(t, "handed off"),
			Destinations: rapid.SampledFrom([]int{100, 1, 4000}).Draw(t, "destinations"),
			Messages:     rapid.SampledFrom(messages).Draw(t, "messages"),
			PayloadBytes: rapid.SampledFrom(payloadBytes).Draw(t, "payload"),
			ResponseTime: rapid.SampledFrom([]time.Duration{14 * s, 10 * ms, 900 * ms}).Draw(t, "response time"),
			HangAfter:    rapid.SampledFrom([]int{0, 40, 1500}).Draw(t, "hang after"),
			HangEvery:    rapid.SampledFrom([]int{0, 2, 20}).Draw(t, "hang every"),
			Schedule:     rapid.SampledFrom([]time.Duration{0, 2 * s}).Draw(t, "schedule"),
			RetryAfter:   rapid.SampledFrom([]time.Duration{0, 5 * s}).Draw(t, "retry after"),
			TTL:          rapid.SampledFrom([]time.Duration{0, 3 * s, 8 * s}).Draw(t, "TTL"),
		}
	})
}

// TestHostileAccountsDoNotDelayBystander searches for traffic with which up to twelve accounts make
// another account wait longer than maxWaits allows. The system tests run a smaller search on each of
// the real stores.
func TestHostileAccountsDoNotDelayBystander(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	const ms, s = time.Millisecond, time.Second
	hostile := hostileLoads([]int{4, 1}, []int{4000, 300}, []int{200 << 10, 100, 900 << 10, 20 << 10})
	bystander := rapid.SampledFrom([]bystanderLoad{
		{targets["endpoint"], 50 * ms, 1000}, {targets["provider"], 50 * ms, 1000},
		{"webhook:x.test:443/ordered", s / 2, 1000},
		{targets["endpoint"], 7 * s, 1000}, {targets["provider"], 7 * s, 1000}, {targets["endpoint"], 7 * s, 500 << 10},
	})
	priority := rapid.SampledFrom([]message.Priority{message.Normal, message.Low, message.High, message.Critical})
	t.Run("idle node", func(t *testing.T) {
		testenv.CheckProperty(t, func(rt *rapid.T) {
			loads := rapid.SliceOfN(hostile, 1, 3).Draw(rt, "hostile")
			runOnNode(t, inMemory, 0, priority.Draw(rt, "priority"), bystander.Draw(rt, "bystander"), loads).check(rt)
		})
	})
	// Either provider takes 80 messages a second. The bystander sends 4, which is less than half of an
	// equal share. A flood of critical messages may take more, because plans restrict those.
	t.Run("shared provider", func(t *testing.T) {
		campaign := hostileLoads([]int{1, 4}, []int{2000, 300}, []int{100, 20 << 10})
		testenv.CheckProperty(t, func(rt *rapid.T) {
			provider := rapid.SampledFrom([]string{"paced", "relay"}).Draw(rt, "provider")
			loads := rapid.SliceOfN(campaign, 1, 2).Draw(rt, "hostile")
			for i := range loads {
				l := &loads[i]
				l.SharedProvider, l.High, l.Critical = provider, l.High || l.Critical, false
				// An account controls whether a shared provider accepts a message, but not how fast.
				l.Invalid = rapid.Bool().Draw(rt, "invalid")
				l.ResponseTime, l.HangAfter, l.HangEvery, l.RetryAfter = 150*ms, 0, 0, 0
			}
			load := bystanderLoad{provider, s / 4, 1000}
			runOnNode(t, inMemory, 0, priority.Draw(rt, "priority"), load, loads).check(rt)
		})
	})
	t.Run("saturated node", testBystanderOnSaturatedNode)
}

// These messages take no time, but use up the provider's rate. The campaign is so large that its
// expired messages get their turn before the sweep has reached them.
func TestUndeliverableCampaignKeepsToItsShareOfProvidersRate(t *testing.T) {
	for name, campaign := range map[string]hostileLoad{"expired": {TTL: time.Second}, "rejected": {Invalid: true}} {
		t.Run(name, func(t *testing.T) {
			campaign.Accounts, campaign.Messages, campaign.HandedOff = 1, 2000, true
			campaign.SharedProvider, campaign.ResponseTime = "paced", 150*time.Millisecond
			bystander := bystanderLoad{"paced", time.Second / 10, 1000}
			runBesideHostileAccounts(t, inMemory, bystander, []hostileLoad{campaign}).check(t)
		})
	}
}

// On 21 channels, 200 accounts have more to send than the node can record. The bystander's messages
// include those of normal priority to an untried and to a failing endpoint.
func testBystanderOnSaturatedNode(t *testing.T) {
	const ms, s = time.Millisecond, time.Second
	const backlog = 200 * 150
	crowd := []hostileLoad{
		{Accounts: 180, HandedOff: true, Destinations: 1, Messages: backlog / 200, ResponseTime: 150 * ms},
		{Accounts: 20, HandedOff: true, Destinations: 1, Messages: backlog / 200, ResponseTime: 150 * ms,
			UseProviders: true},
	}
	flood := hostileLoad{Accounts: 2, Critical: true, HandedOff: true, Destinations: 4, Messages: 10_000,
		ResponseTime: 150 * ms}
	providerFlood, hanging := flood, flood
	providerFlood.UseProviders = true
	hanging.Accounts, hanging.Stagger, hanging.Messages, hanging.UseProviders, hanging.HangEvery = 4, s, 500, true, 1
	for name, c := range map[string]struct {
		destination string
		interval    time.Duration
		hostile     hostileLoad
	}{
		"codes to a provider":         {"paced", 50 * ms, hostileLoad{}},
		"codes with own credentials":  {"own:bystander", 50 * ms, hostileLoad{}},
		"rare codes":                  {"own:bystander", 7 * s, hostileLoad{}},
		"critical flood of webhooks":  {"paced", s / 2, flood},
		"critical flood of providers": {"paced", s / 2, providerFlood},
		"critical messages that hang": {"paced", 50 * ms, hanging},
	} {
		t.Run(name, func(t *testing.T) {
			result := runOnNode(t, inMemory, ms, message.Critical, bystanderLoad{c.destination, c.interval, 100},
				append(crowd, c.hostile))
			t.Logf("%+v", result)
			if result.sentCount >= backlog || result.sentCount < backlog*3/5 {
				t.Errorf("%d of %d messages were sent, so the node was not saturated throughout",
					result.sentCount, backlog)
			}
			for kind, wait := range result.longestWaits {
				// The node takes 2 s to record what its slots hold. A message may wait for that twice,
				// and so may a code if other accounts abuse its priority.
				limit := 4 * s
				switch {
				case kind == secondAttempt:
					limit += 2 * s // the first attempt must be recorded too
				case kind == firstAttempt && c.hostile.Accounts == 0:
					limit = 2 * s
				}
				if wait > limit {
					t.Errorf("the bystander's %s waited %v", kind, wait)
				}
			}
		})
	}
}

// Each of these attacks aims at one resource. The search above finds them only by chance.
func TestKnownAttacksDoNotDelayBystander(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	const ms, s = time.Millisecond, time.Second
	for name, load := range map[string]hostileLoad{
		"slots, by a sudden hang": {Accounts: 12, Stagger: s, Destinations: 20, Messages: 2500,
			ResponseTime: 10 * ms, HangAfter: 1500},
		"slots, by new endpoints": {Accounts: 12, Stagger: s, Destinations: 1000, Messages: 1000,
			ResponseTime: 14 * s},
		"slots, by providers": {Accounts: 12, Stagger: s, Destinations: 40, Messages: 1300, ResponseTime: 14 * s,
			UseProviders: true},
		"cache bytes": {Accounts: 12, Destinations: 100, Messages: 2000, ResponseTime: 14 * s,
			PayloadBytes: 200 << 10},
		"subqueues": {Accounts: 2, Destinations: 12_000, Messages: 12_000, ResponseTime: 14 * s},
		"reads, by large messages": {Accounts: 2, Destinations: 300, Messages: 2000, ResponseTime: 10 * ms,
			PayloadBytes: 900 << 10},
		"reads, by ordered messages": {Accounts: 2, Destinations: 2000, Messages: 8000, ResponseTime: 10 * ms,
			PayloadBytes: 20 << 10, Ordered: true},
	} {
		t.Run(name, func(t *testing.T) {
			load.HandedOff, load.Critical = true, true
			for _, bystander := range []bystanderLoad{
				{targets["endpoint"], 50 * ms, 1000}, {"webhook:x.test:443/ordered", s / 2, 1000},
			} {
				result := runBesideHostileAccounts(t, inMemory, bystander, []hostileLoad{load})
				t.Logf("%+v", result)
				result.check(t)
			}
		})
	}
}

func TestCampaignsDoNotDelayBystander(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	const s = time.Second
	for name, store := range realStores {
		t.Run("store="+name, func(t *testing.T) {
			t.Parallel()
			result := runBesideHostileAccounts(t, store, bystanderLoad{"webhook:x.test:443/ordered", s, 1000},
				[]hostileLoad{
					{Accounts: 1, Destinations: 1, Messages: 400, ResponseTime: 14 * s, Schedule: 2 * s, TTL: 8 * s},
				})
			t.Logf("%+v", result)
			result.check(t)
		})
	}
}

// Critical messages are read first. A few large ones must not fill the whole read.
func TestLargeCriticalMessagesDoNotTakeWholeRead(t *testing.T) {
	testenv.SkipIfShort(t)
	const ms, s = time.Millisecond, time.Second
	runBesideHostileAccounts(t, inMemory, bystanderLoad{"webhook:x.test:443/ordered", s / 2, 1000}, []hostileLoad{
		{Accounts: 4, Stagger: s, UseProviders: true, Destinations: 4000, Messages: 4000, PayloadBytes: 100,
			ResponseTime: 14 * s},
		{Accounts: 4, Start: 4 * s, Critical: true, Destinations: 100, Messages: 300, PayloadBytes: 900 << 10,
			ResponseTime: 900 * ms, HangEvery: 2},
		{Accounts: 1, Start: 4 * s, UseProviders: true, Critical: true, HandedOff: true, Destinations: 1,
			Messages: 4000, PayloadBytes: 100, ResponseTime: 10 * ms, HangEvery: 20},
	}).check(t)
}

// An account's backlog fills its share of every resource, but leaves room for its other messages.
func TestBacklogDoesNotBlockOtherMessagesOfItsAccount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		channel := &fakeChannel{handler: func(ctx context.Context, d *sink.Delivery) error {
			if d.Record.ClientRef == "backlog" {
				return respondAfter(10*time.Second)(ctx, d)
			}
			return nil
		}}
		settings := settingsForTargets(channel)
		settings.Channels["email"] = dispatch.ChannelSettings{Channel: channel}
		settings.Slots, settings.CacheBytes = 300, 2<<20
		h := startDispatcher(t, newFakeStore().queueForNewProcess(1, 1), dispatch.Config{Settings: settings})
		defer h.stop()
		body := strings.Repeat("x", 10_000)
		for i := range 1000 {
			r := newEmail("a", fmt.Sprint(i, ".example"), i)
			r.Priority, r.Body, r.ClientRef = message.Low, body, "backlog"
			h.queue.insert(true, r)
		}
		time.Sleep(time.Second)
		code, webhook := newEmail("a", "new.example", 0), newWebhook("a", "x", 0)
		code.Priority, code.Body, webhook.Body = message.Critical, body, body
		h.queue.insert(true, code, webhook)
		time.Sleep(time.Millisecond)
		if arrived, _ := channel.countAcceptedAndDuplicated(); arrived != 2 {
			t.Errorf("%d of 2 messages arrived beside the backlog", arrived)
		}
		waiting := newEmail("a", "0.example", 0)
		waiting.Status = message.Queued
		if cause := h.LiveMessageState(&waiting).HoldCause; !strings.Contains(cause, "whole share") {
			t.Errorf("got the cause %q, want the account's share", cause)
		}
		h.queue.waitForPending(0)
	})
}

// The messages of many accounts wait for one provider. No account holds much of the cache.
func TestStalledProviderDoesNotDelayOtherChannels(t *testing.T) {
	testenv.SkipIfShort(t)
	for name, c := range map[string]struct{ accounts, domains, bytes int }{
		"bytes": {100, 1, 20_000}, "subqueues": {1000, 8, 10},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				channel, breakers := &fakeChannel{}, newBreakers()
				settings := settingsForTargets(channel)
				settings.Channels["email"], settings.CacheBytes = dispatch.ChannelSettings{Channel: channel}, 8<<20
				h := startDispatcher(t, newFakeStore().queueForNewProcess(1, 1),
					dispatch.Config{Settings: settings, Breakers: breakers})
				defer h.stop()
				synctest.Wait()
				forceBreakerOpen(breakers, "email", true)
				for i := range 8 * c.accounts {
					r := newEmail(fmt.Sprint(i%c.accounts), fmt.Sprint(i/c.accounts%c.domains, ".example"), i)
					r.Body = strings.Repeat("x", c.bytes)
					h.queue.insert(true, r)
				}
				time.Sleep(time.Minute)
				others := append(newMessagesTo("sms", 1), newWebhook("b", "x", 0))
				others[1].Body = strings.Repeat("x", 700_000)
				h.queue.insert(true, others...)
				time.Sleep(time.Millisecond)
				if arrived, _ := channel.countAcceptedAndDuplicated(); arrived != 2 {
					t.Errorf("%d of 2 messages arrived during the outage", arrived)
				}
				forceBreakerOpen(breakers, "email", false)
				time.Sleep(time.Second)
				if n := h.queue.pendingCount(); n > 0 {
					t.Errorf("%d messages are left a second after the outage", n)
				}
			})
		})
	}
}

// Other accounts' requests hold all of the ordinary slots.
func TestCriticalMessagesHaveSlotsOfTheirOwn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		webhooks, provider := &fakeChannel{handler: respondAfter(10 * time.Second)},
			&fakeChannel{handler: respondAfter(time.Second)}
		settings := webhookSettings(webhooks)
		settings.Channels["sms"], settings.Slots = dispatch.ChannelSettings{Channel: provider}, 640
		h := startDispatcher(t, newFakeStore().queueForNewProcess(1, 1), dispatch.Config{Settings: settings})
		defer h.stop()
		for i := range settings.Slots {
			r := newWebhook(fmt.Sprint(i), "x", 0)
			r.Priority = message.Critical // to untried endpoints, which must not take those slots
			h.queue.insert(true, r)
		}
		synctest.Wait()
		codes := newMessagesTo("sms", 10)
		for i := range codes {
			codes[i].Priority = message.Critical
		}
		h.queue.insert(true, codes...)
		synctest.Wait()
		if others, n := webhooks.takeMaxInFlight(), provider.takeMaxInFlight(); others != 600 || n != len(codes) {
			t.Errorf("%d webhooks and %d codes are in flight, want 600 and %d", others, n, len(codes))
		}
	})
}
