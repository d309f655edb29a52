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

	"forebay/appliance/testenv"
	"forebay/appliance/testenv/sim"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/anomaly/anomalytest"
	"forebay/sink/dispatch"
	"forebay/sink/embedded"
	"forebay/sink/postgres"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// TestModel drives a dispatcher on each store with random operations, and holds them to three rules after
// every step: nothing due stands still, nothing final moves back, nothing healthy is sent twice.
func TestModel(t *testing.T) {
	for name, newOpener := range map[string]func(*testing.T) opener{"embedded": embeddedOpener, "postgres": postgresOpener} {
		t.Run("store="+name, func(t *testing.T) {
			t.Parallel()
			for range testenv.Rounds(1, 10) {
				sim.Run(t, func(t *testing.T) { testModel(t, newOpener(t)) })
			}
		})
	}
}

// opener returns the running store of a process that starts.
type opener func(sink.Hooks) sinktest.QueueStore

// embeddedOpener gives every process the same store.
func embeddedOpener(t *testing.T) opener {
	var store *embedded.Store
	return func(hooks sink.Hooks) sinktest.QueueStore {
		if store == nil {
			var err error
			if store, err = embedded.Open(embedded.Config{Dir: t.TempDir(), Node: 7, Hooks: hooks, Settings: sink.Settings{IdempotencyTTL: time.Hour}}); err != nil {
				t.Fatal(err)
			}
			sinktest.StartStore(t, store)
		}
		return store
	}
}

// postgresOpener gives every process a new store, which takes over the queue of the previous one.
func postgresOpener(t *testing.T) opener {
	url := sinktest.StartPostgres(t).URL()
	return func(hooks sink.Hooks) sinktest.QueueStore {
		store, err := postgres.New(postgres.Config{URL: url, Node: 7, Hooks: hooks, Network: sinktest.Network(t), Settings: sink.Settings{MaxPoolSize: 8,
			ConnectionTimeout: time.Minute, Retention: 90 * 24 * time.Hour, IdempotencyTTL: time.Hour, AttemptTimeout: time.Minute}})
		if err != nil {
			t.Fatal(err)
		}
		sinktest.StartStore(t, store)
		return store
	}
}

func testModel(t *testing.T, open opener) {
	m := &model{T: t, rng: rand.New(rand.NewPCG(testenv.Seed(t), 1)), open: open, all: map[message.ID]*letter{}, calls: map[message.ID]int{}}
	m.start()
	defer func() { m.stop() }()
	steps := map[string]func(){"insert": m.insertSome, "campaign": m.campaign, "cancel": m.cancelSome, "take over": m.takeOver, "report": m.reportSome}
	plan := []string{"insert", "campaign", "report", "insert", "cancel", "take over", "insert", "report", "campaign", "take over", "cancel", "report"}
	for _, name := range plan[:testenv.Rounds(8, len(plan))] {
		if name != "campaign" && m.rng.IntN(3) == 0 {
			name = []string{"insert", "cancel", "take over", "report"}[m.rng.IntN(4)]
		}
		steps[name]()
		m.settle()
		if t.Failed() {
			t.Fatalf("after %s", name)
		}
	}
}

// letter is a message, and what has become of it.
type letter struct {
	message.Record
	canceled bool
	reported message.Status // the furthest; 0 means nothing
	last     message.State
}

type model struct {
	*testing.T
	rng   *rand.Rand
	open  opener
	store sinktest.QueueStore
	stop  func()
	d     atomic.Pointer[dispatch.Dispatcher]
	late  atomic.Bool // the store's answers are
	all   map[message.ID]*letter

	mu    sync.Mutex // guards calls
	calls map[message.ID]int
}

// start begins the life of a process.
func (m *model) start() {
	m.store = m.open(sink.Hooks{OnDue: func(in time.Duration) {
		if d := m.d.Load(); d != nil {
			d.NotifyDue(in)
		}
	}, BeginOffer: func() func([]*sink.Delivery) {
		stored := m.d.Load().BeginOffer()
		return func(all []*sink.Delivery) {
			if m.late.Load() {
				m.d.Load().Reevaluate() // finds them
				time.Sleep(300 * time.Millisecond)
			}
			stored(all)
		}
	}})
	settings := whole(dispatch.Settings{BaseDelay: 10 * time.Millisecond, Channels: map[string]dispatch.ChannelSettings{
		"webhook": {Channel: m}, "whatsapp": {Channel: m, HasDeliveryReports: true}}})
	d := dispatch.New(dispatch.Config{Queue: m.store, Settings: settings, Breakers: newGatesWith(breaker.Settings{FailureThreshold: 5, Timeout: time.Second, RecoveryTime: 20 * time.Millisecond}), NodeCount: func() int { return 1 },
		AccountWeight: func(string) int { return 1 }, AccountHoldReason: func(string) string { return "" },
		Logger: slog.New(anomalytest.Watch(m.T).Handler())})
	m.d.Store(d)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() { defer close(ended); _ = d.Run(ctx) }()
	m.stop = func() { cancel(); <-ended }
}

func (m *model) takeOver() { m.stop(); m.start() }

// Send implements sink.Channel: a message's reference says how it goes.
func (m *model) Send(_ context.Context, d *sink.Delivery) (sink.SendResult, error) {
	m.mu.Lock()
	m.calls[d.Record.ID]++
	first := m.calls[d.Record.ID] == 1 // d.Attempt stays 1 during an outage
	m.mu.Unlock()
	switch how := d.Record.ClientRef; {
	case how == "answer lost":
		return sink.SendResult{}, fault(sink.OutcomeUnknown)
	case how == "dead", how == "busy" && first:
		return sink.SendResult{}, fault(sink.OutcomeTemporaryFailure)
	case how == "refused":
		return sink.SendResult{}, fault(sink.OutcomePermanentFailure)
	}
	return sink.SendResult{ProviderID: d.Record.ID.String(), Delivered: d.Record.Channel == message.ChannelWebhook}, nil
}

func (*model) Validate(*message.Message) *message.Failure { return nil }
func (*model) Close() error                               { return nil }

// insert stores messages that are due after a time.
func (m *model) insert(n int, in time.Duration, how func() string) (ids []message.ID) {
	now, batch := time.Now(), make([]message.Record, n)
	for i := range batch {
		r := hook("a", fmt.Sprint(i%5), i)
		r.ID, r.Seq, r.ClientRef, r.Status = message.RandomID(now, 7, r.Priority), uint64(len(m.all)+1), how(), message.Accepted
		if r.ClientRef == "answer lost" || m.rng.IntN(4) == 0 {
			r.Channel, r.Destination = message.ChannelWhatsApp, "whatsapp"
		}
		if in > 0 {
			r.SendAt = r.AcceptedAt().Add(in)
		}
		if r.ClientRef == "dead" || r.ClientRef == "answer lost" && m.rng.IntN(2) == 0 {
			r.TTL = in + time.Second
		}
		batch[i], ids = r, append(ids, r.ID)
		m.all[r.ID] = &letter{Record: r, last: r.State}
	}
	if _, err := m.store.Insert(m.Context(), batch); err != nil {
		m.Fatal(err)
	}
	return ids
}

func (m *model) insertSome() {
	m.late.Store(m.rng.IntN(4) > 0)
	defer m.late.Store(false)
	kinds := []string{"", "", "busy", "refused", "answer lost", "dead"}
	m.insert(1+m.rng.IntN(40), time.Duration(m.rng.IntN(2))*50*time.Millisecond, func() string { return kinds[m.rng.IntN(len(kinds))] })
}

// campaign schedules more messages for one moment than are woken at once, and cancels some of them then.
func (m *model) campaign() {
	due := time.Now().Add(time.Second)
	ids := m.insert(testenv.Rounds(1200, 2500), time.Second, func() string { return "" })
	time.Sleep(time.Until(due)) // the cancellations race with the dispatcher
	var calls sync.WaitGroup
	for part := range 8 {
		calls.Go(func() {
			for i := part; i < testenv.Rounds(80, 400); i += 8 {
				m.cancel(ids[i])
			}
		})
	}
	calls.Wait()
}

func (m *model) cancel(id message.ID) {
	if _, err := m.d.Load().Cancel(m.Context(), id); err == nil {
		m.all[id].canceled = true
	}
}

func (m *model) cancelSome() {
	for id, l := range m.all {
		if !l.last.IsFinal() && m.rng.IntN(2) == 0 {
			m.cancel(id)
		}
	}
}

// reportSome has the provider say what it has of some messages, in any order, and some of it twice.
func (m *model) reportSome() {
	var reports []message.Report
	for id, l := range m.all {
		if l.Channel != message.ChannelWhatsApp || l.ClientRef == "dead" || l.ClientRef == "refused" || m.count(id) == 0 || m.rng.IntN(2) == 0 {
			continue
		}
		for range 1 + m.rng.IntN(3) {
			s := []message.Status{message.Delivered, message.Read}[m.rng.IntN(2)]
			l.reported = max(l.reported, s)
			reports = append(reports, message.Report{Channel: message.ChannelWhatsApp, ID: id, Status: s, At: time.Now().UTC().Truncate(time.Millisecond)})
		}
	}
	if err := m.store.ApplyReports(m.Context(), reports); err != nil {
		m.Fatal(err)
	}
}

func (m *model) count(id message.ID) int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.calls[id]
}

// settled reports whether a message has come to where it should.
func (l *letter) settled() bool {
	switch s := l.last.Status; {
	case l.reported != 0:
		return s == l.reported
	case l.canceled:
		return s == message.Canceled
	case l.TTL > 0: // even before its first attempt, if its destination is paused
		return s == message.Expired
	case l.ClientRef == "answer lost": // its provider has time to report
		return len(l.last.Attempts) > 0
	case l.ClientRef == "refused":
		return s == message.Failed
	case l.Channel == message.ChannelWhatsApp:
		return s == message.Sent
	default:
		return s == message.Delivered
	}
}

// look reads what has become of a message.
func (m *model) look(l *letter) {
	r, err := m.store.Get(m.Context(), "", l.ID)
	if err != nil {
		m.Fatal(err)
	}
	if l.last.IsFinal() && r.Status != l.last.Status && r.Status != l.reported {
		m.Errorf("%s (%q) moved back from %v to %v", l.ID, l.ClientRef, l.last.Status, r.Status)
	}
	l.last = r.State
}

// settle waits for as long as anything moves, and checks the rules.
func (m *model) settle() {
	m.Helper()
	for before, moved := -1, time.Now(); before != 0; {
		time.Sleep(max(250*time.Millisecond, time.Since(moved)/4))
		synctest.Wait()
		open := 0
		for _, l := range m.all {
			if !l.settled() {
				m.look(l)
				open++
			}
		}
		for _, s := range m.d.Load().Stats() {
			open += s.InFlight + s.Queued
		}
		if open != before {
			before, moved = open, time.Now()
		}
		if time.Since(moved) > 25*time.Second { // less than until the dispatcher looks again without a reason
			for _, l := range m.all {
				if l.settled() || l.TTL > 0 && time.Since(moved) < 45*time.Second {
					continue // if its endpoint pauses, it ends when the expired ones are looked for, every 30 s
				}
				s := m.d.Load().LiveState(&message.Record{ID: l.ID, Message: l.Message, State: l.last, Destination: l.Destination})
				m.Fatalf("%d messages stand still, such as %s (%q) as %v: %s until %v", open, l.ID, l.ClientRef, s.Status, s.HoldReason, s.NextAttemptAt)
			}
		}
	}
	some := 200 // of those that were settled before
	for id, l := range m.all {
		if some--; some > 0 {
			m.look(l)
		}
		again := int(time.Since(l.AcceptedAt()) / (30 * time.Second)) // when the provider has had its time to report
		most := map[string]int{"busy": 2, "dead": 1000, "answer lost": 1 + again}[l.ClientRef]
		if n := m.count(id); n > max(most, 1) || l.canceled && l.ClientRef == "" && n > 0 {
			m.Errorf("%s (%q) was sent %d times; it was canceled: %v; attempts: %+v",
				id, l.ClientRef, n, l.canceled, l.last.Attempts)
		}
	}
}
