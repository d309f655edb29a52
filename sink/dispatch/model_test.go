package dispatch_test

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/anomaly/anomalytest"
	"forebay/sink/dispatch"
	"forebay/sink/store/embedded"
	"forebay/sink/store/postgres"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// TestRandomOperationsPreserveInvariants runs random operations against a dispatcher, once with
// each kind of store. After every step it checks three invariants:
//
//   - Every due message makes progress.
//   - No final status is reverted.
//   - No message is sent twice without a reason.
func TestRandomOperationsPreserveInvariants(t *testing.T) {
	testenv.SkipIfShort(t)
	for name, newOpener := range map[string]func(*testing.T) storeOpener{
		"embedded": embeddedStoreOpener, "postgres": postgresOpener,
	} {
		t.Run("store="+name, func(t *testing.T) {
			t.Parallel()
			for range testenv.IterationCount(1, 10) {
				sim.Run(t, func(t *testing.T) { runModel(t, newOpener(t)) })
			}
		})
	}
}

// storeOpener returns a running store for a newly started process.
type storeOpener func(sink.StoreHooks) sinktest.QueueStore

// embeddedStoreOpener returns a storeOpener that gives every simulated process the same embedded
// store.
func embeddedStoreOpener(t *testing.T) storeOpener {
	var store *embedded.Store
	return func(hooks sink.StoreHooks) sinktest.QueueStore {
		if store == nil {
			var err error
			if store, err = embedded.Open(embedded.Config{
				Dir: t.TempDir(), Node: 7, Hooks: hooks, Format: sinktest.NewestFormat(),
				Settings: sink.Settings{IdempotencyTTL: time.Hour},
			}); err != nil {
				t.Fatal(err)
			}
			sinktest.StartStore(t, store)
		}
		return store
	}
}

// postgresOpener gives every simulated process its own postgres.Store on one shared database. Each
// new process takes over the queue of the previous one.
func postgresOpener(t *testing.T) storeOpener {
	url := pgtest.StartPostgres(t).URL()
	return func(hooks sink.StoreHooks) sinktest.QueueStore {
		store, err := postgres.New(postgres.Config{URL: url, Node: 7, Hooks: hooks, Format: sinktest.NewestFormat(),
			Network: fakes.Network(t), Settings: sink.Settings{MaxPoolSize: 8,
				ConnectionTimeout: time.Minute, Retention: 90 * 24 * time.Hour, IdempotencyTTL: time.Hour,
				AttemptTimeout: time.Minute}})
		if err != nil {
			t.Fatal(err)
		}
		sinktest.StartStore(t, store)
		return store
	}
}

func runModel(t *testing.T, openStore storeOpener) {
	m := &dispatcherModel{T: t, rng: rand.New(rand.NewPCG(testenv.Seed(t), 1)), openStore: openStore,
		messages: map[message.ID]*modelMessage{}, requestCounts: map[message.ID]int{}}
	m.start()
	defer func() { m.stop() }()
	steps := map[string]func(){
		"insert": m.insertRandomMessages, "campaign": m.scheduleBurstAndCancelSome, "cancel": m.cancelRandomMessages,
		"take over": m.restartDispatcher, "report": m.applyRandomReports,
	}
	stepNames := []string{"insert", "campaign", "report", "insert", "cancel", "take over", "insert", "report",
		"campaign", "take over", "cancel", "report"}
	for _, name := range stepNames[:testenv.IterationCount(8, len(stepNames))] {
		if name != "campaign" && m.rng.IntN(3) == 0 {
			name = []string{"insert", "cancel", "take over", "report"}[m.rng.IntN(4)]
		}
		steps[name]()
		m.waitAndCheckInvariants()
		if t.Failed() {
			t.Fatalf("after %s", name)
		}
	}
}

// modelMessage is a submitted message and what the model knows about its progress.
type modelMessage struct {
	message.Record
	canceled       bool
	reportedStatus message.Status // the most advanced status reported; 0 if none
	lastState      message.State
}

type dispatcherModel struct {
	*testing.T
	rng        *rand.Rand
	openStore  storeOpener
	store      sinktest.QueueStore
	stop       func()
	dispatcher atomic.Pointer[dispatch.Dispatcher]
	// delayInsertNotifications makes the dispatcher learn of each insert late, as if the database
	// were slow to confirm the commit.
	delayInsertNotifications atomic.Bool
	messages                 map[message.ID]*modelMessage

	mu            sync.Mutex // guards requests
	requestCounts map[message.ID]int
}

// start simulates the start of a process: it opens the store and runs a dispatcher.
func (m *dispatcherModel) start() {
	m.store = m.openStore(sink.StoreHooks{Listener: sinktest.Listener{Due: func(delay time.Duration) {
		if d := m.dispatcher.Load(); d != nil {
			d.OnDeliveriesDue(delay)
		}
	}, Rescan: func() {
		if d := m.dispatcher.Load(); d != nil {
			d.RequestRescan()
		}
	}, Handoff: func() func([]*sink.Delivery) {
		finishHandoff := m.dispatcher.Load().BeginDeliveryHandoff()
		return func(deliveries []*sink.Delivery) {
			if m.delayInsertNotifications.Load() {
				// Trigger a scan of the store and delay the insert notification (finishHandoff), so
				// that the dispatcher finds the new deliveries by scanning first.
				m.dispatcher.Load().ReevaluateDeliveries()
				time.Sleep(300 * time.Millisecond)
			}
			finishHandoff(deliveries)
		}
	}}})
	settings := withDefaults(dispatch.Settings{BaseDelay: 10 * time.Millisecond,
		Channels: map[string]dispatch.ChannelSettings{
			"webhook": {Channel: m}, "whatsapp": {Channel: m, HasDeliveryReports: true}}})
	d := dispatch.New(dispatch.Config{Queue: m.store, Settings: settings,
		Breakers: newBreakersWithSettings(breaker.Settings{
			FailureThreshold: 5, Timeout: time.Second, RecoveryTime: 20 * time.Millisecond,
		}), NodeCount: func() int { return 1 },
		Policy: fakePolicy{}, Stops: dispatch.NoStops{},
		Logger: slog.New(anomalytest.NewLogWatcher(m.T).Handler())})
	m.dispatcher.Store(d)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() { defer close(done); _ = d.Run(ctx) }()
	m.stop = func() { cancel(); <-done }
}

func (m *dispatcherModel) restartDispatcher() { m.stop(); m.start() }

// Send implements sink.Channel. A message's ClientRef selects the outcome.
func (m *dispatcherModel) Send(_ context.Context, d *sink.Delivery) (sink.SendResult, error) {
	m.mu.Lock()
	m.requestCounts[d.Record.ID]++
	// Count the requests instead of using d.Attempt, which stays 1 during an outage.
	isFirstRequest := m.requestCounts[d.Record.ID] == 1
	m.mu.Unlock()
	switch behavior := d.Record.ClientRef; {
	case behavior == "response lost":
		return sink.SendResult{}, errorWithOutcome(sink.OutcomeUnknown)
	case behavior == "dead", behavior == "busy" && isFirstRequest:
		return sink.SendResult{}, errorWithOutcome(sink.OutcomeTemporaryFailure)
	case behavior == "rejected":
		return sink.SendResult{}, errorWithOutcome(sink.OutcomePermanentFailure)
	}
	return sink.SendResult{ProviderID: d.Record.ID.String(), Delivered: d.Record.Channel == message.ChannelWebhook}, nil
}

func (*dispatcherModel) Validate(*message.Message) *message.Failure { return nil }
func (*dispatcherModel) Close() error                               { return nil }

// insert stores n messages that become due after delay. It calls nextBehavior to get each message's
// ClientRef. The ClientRef selects how Send responds to that message.
func (m *dispatcherModel) insert(n int, delay time.Duration, nextBehavior func() string) (ids []message.ID) {
	now, batch := time.Now(), make([]message.Record, n)
	for i := range batch {
		r := newWebhook("a", fmt.Sprint(i%5), i)
		r.ID, r.Seq, r.ClientRef, r.Status = message.RandomID(now, 7, r.Priority), uint64(len(m.messages)+1),
			nextBehavior(), message.Accepted
		if r.ClientRef == "response lost" || m.rng.IntN(4) == 0 {
			r.Channel, r.Destination = message.ChannelWhatsApp, "whatsapp"
		}
		if delay > 0 {
			r.SendAt = r.AcceptedAt().Add(delay)
		}
		if r.ClientRef == "dead" || r.ClientRef == "response lost" && m.rng.IntN(2) == 0 {
			r.TTL = delay + time.Second
		}
		batch[i], ids = r, append(ids, r.ID)
		m.messages[r.ID] = &modelMessage{Record: r, lastState: r.State}
	}
	if _, err := m.store.Insert(m.Context(), batch); err != nil {
		m.Fatal(err)
	}
	return ids
}

func (m *dispatcherModel) insertRandomMessages() {
	m.delayInsertNotifications.Store(m.rng.IntN(4) > 0)
	defer m.delayInsertNotifications.Store(false)
	behaviors := []string{"", "", "busy", "rejected", "response lost", "dead"}
	m.insert(1+m.rng.IntN(40), time.Duration(m.rng.IntN(2))*50*time.Millisecond, func() string {
		return behaviors[m.rng.IntN(len(behaviors))]
	})
}

// scheduleBurstAndCancelSome schedules more messages for one instant than a single
// MarkDueDeliveriesReady call can return. When that instant arrives, it cancels some of the
// messages.
func (m *dispatcherModel) scheduleBurstAndCancelSome() {
	dueAt := time.Now().Add(time.Second)
	ids := m.insert(testenv.IterationCount(1200, 2500), time.Second, func() string { return "" })
	time.Sleep(time.Until(dueAt)) // wake up when the messages are due, so that canceling races with sending
	var wg sync.WaitGroup
	for worker := range 8 {
		wg.Go(func() {
			for i := worker; i < testenv.IterationCount(80, 400); i += 8 {
				m.cancel(ids[i])
			}
		})
	}
	wg.Wait()
}

func (m *dispatcherModel) cancel(id message.ID) {
	if _, err := cancelOne(m.Context(), m.dispatcher.Load(), id); err == nil {
		m.messages[id].canceled = true
	}
}

func (m *dispatcherModel) cancelRandomMessages() {
	for id, msg := range m.messages {
		if !msg.lastState.IsFinal() && m.rng.IntN(2) == 0 {
			m.cancel(id)
		}
	}
}

// applyRandomReports applies delivery reports for some messages, in random order and with
// duplicates.
func (m *dispatcherModel) applyRandomReports() {
	var reports []message.Report
	for id, msg := range m.messages {
		if msg.Channel != message.ChannelWhatsApp || msg.ClientRef == "dead" || msg.ClientRef == "rejected" ||
			m.requestCount(id) == 0 || m.rng.IntN(2) == 0 {
			continue
		}
		for range 1 + m.rng.IntN(3) {
			s := []message.Status{message.Delivered, message.Read}[m.rng.IntN(2)]
			msg.reportedStatus = max(msg.reportedStatus, s)
			reports = append(reports, message.Report{
				Channel: message.ChannelWhatsApp, ID: id, Status: s, At: time.Now().UTC().Truncate(time.Millisecond),
			})
		}
	}
	if err := m.store.ApplyReports(m.Context(), reports); err != nil {
		m.Fatal(err)
	}
}

func (m *dispatcherModel) requestCount(id message.ID) int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.requestCounts[id]
}

// hasExpectedStatus reports whether the message has reached its expected status.
func (msg *modelMessage) hasExpectedStatus() bool {
	switch s := msg.lastState.Status; {
	case msg.reportedStatus != 0:
		return s == msg.reportedStatus
	case msg.canceled:
		return s == message.Canceled
	// A message with a TTL must end up expired. No attempt is required, because the message's
	// destination may be paused until the message expires.
	case msg.TTL > 0:
		return s == message.Expired
	case msg.ClientRef == "response lost": // the message is waiting for a delivery report
		return len(msg.lastState.Attempts) > 0
	case msg.ClientRef == "rejected":
		return s == message.Failed
	case msg.Channel == message.ChannelWhatsApp:
		return s == message.Sent
	default:
		return s == message.Delivered
	}
}

// refreshState reads a message's state from the store, and checks that no final status was
// reverted.
func (m *dispatcherModel) refreshState(msg *modelMessage) {
	r, err := m.store.Get(m.Context(), "", msg.ID)
	if err != nil {
		m.Fatal(err)
	}
	if msg.lastState.IsFinal() && r.Status != msg.lastState.Status && r.Status != msg.reportedStatus {
		m.Errorf("%s (%q) reverted from %v to %v", msg.ID, msg.ClientRef, msg.lastState.Status, r.Status)
	}
	msg.lastState = r.State
}

// waitAndCheckInvariants waits until every message has reached its expected status or progress has
// stopped, and then checks the invariants.
func (m *dispatcherModel) waitAndCheckInvariants() {
	m.Helper()
	for previousCount, lastProgress := -1, time.Now(); previousCount != 0; {
		time.Sleep(max(250*time.Millisecond, time.Since(lastProgress)/4))
		synctest.Wait()
		unsettledCount := 0
		for _, msg := range m.messages {
			if !msg.hasExpectedStatus() {
				m.refreshState(msg)
				unsettledCount++
			}
		}
		for _, s := range m.dispatcher.Load().Stats() {
			unsettledCount += s.InFlightCount + s.QueuedCount
		}
		if unsettledCount != previousCount {
			previousCount, lastProgress = unsettledCount, time.Now()
		}
		// Fail after 25 s without progress. The limit must stay below 30 s, the interval at which
		// the dispatcher scans the store. Otherwise that scan would find a message that the
		// dispatcher had forgotten, and so hide the bug.
		if time.Since(lastProgress) > 25*time.Second {
			for _, msg := range m.messages {
				if msg.hasExpectedStatus() || msg.TTL > 0 && time.Since(lastProgress) < 45*time.Second {
					// This message is not stuck. Either it already has its expected status, or it
					// has a TTL and may still expire. A message with a TTL is allowed 45 s without
					// progress instead of 25 s, because the dispatcher checks for expired messages
					// only every 30 s.
					continue
				}
				s := m.dispatcher.Load().LiveMessageState(&message.Record{
					ID: msg.ID, Message: msg.Message, State: msg.lastState, Destination: msg.Destination,
				})
				m.Fatalf("%d messages are stuck, such as %s (%q) in status %v: %s until %v",
					unsettledCount, msg.ID, msg.ClientRef, s.Status, s.HoldReason, s.NextAttemptAt)
			}
		}
	}
	recheckBudget := 200 // limits how many messages the loop reads from the store again
	for id, msg := range m.messages {
		if recheckBudget--; recheckBudget > 0 {
			m.refreshState(msg)
		}
		// If the provider's response was lost, the dispatcher waits 30 s for a delivery report and
		// then retries the message. Allow one retry for every 30 s.
		allowedRetries := int(time.Since(msg.AcceptedAt()) / (30 * time.Second))
		maxRequests := map[string]int{"busy": 2, "dead": 1000, "response lost": 1 + allowedRetries}[msg.ClientRef]
		if n := m.requestCount(id); n > max(maxRequests, 1) || msg.canceled && msg.ClientRef == "" && n > 0 {
			m.Errorf("%s (%q) was sent %d times; canceled: %v; attempts: %+v",
				id, msg.ClientRef, n, msg.canceled, msg.lastState.Attempts)
		}
	}
}
