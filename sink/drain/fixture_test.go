package drain_test

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/sink/drain"
	"forebay/wal/message"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fixture is a fake WAL and a fake store, which both outlive the simulated processes that use them.
type fixture struct {
	t             *testing.T
	store         *fakeStore
	timePerRecord time.Duration // how long an insert takes for each row
	insertTimeout time.Duration // if positive, an insert fails after this time, with an unknown outcome

	mu               sync.Mutex // guards the fields below
	seq              uint64
	newestID         message.ID
	queuedEntries    []message.Entry // in order of acceptance
	queuedRows       int
	inFlight         map[message.ID]message.Entry
	encodedStateByID map[message.ID][]byte
	entryAdded       chan struct{} // closed and replaced when an entry is added
	inserts          []insertCall  // every Insert call since the last takeInsertCalls
}

type insertCall struct {
	at time.Time
	n  int
}

func newFixture(t *testing.T) *fixture {
	return &fixture{t: t, store: &fakeStore{records: map[message.ID]message.Record{}},
		inFlight: map[message.ID]message.Entry{}, encodedStateByID: map[message.ID][]byte{},
		entryAdded: make(chan struct{})}
}

// appendMessageCopies appends n copies of m to the WAL and returns their IDs.
func (f *fixture) appendMessageCopies(m message.Message, n int) (ids []message.ID) {
	if m.Account == "" {
		m.Account = "a"
	}
	for range n {
		ids = append(ids, f.appendPayload(m.Priority, m.AppendEncoded(nil)))
	}
	return ids
}

func (f *fixture) appendPayload(priority message.Priority, payload []byte) message.ID {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.seq++
	now := time.Now().UnixMilli()
	e := message.Entry{ID: message.NewID(uint64(now)+f.seq/4096, uint16(f.seq%4096), 1, priority, f.seq), Seq: f.seq,
		Payload:    payload,
		AcceptedAt: message.ClockReading{Wall: now, Node: message.NodeInstant(now)}}
	f.queuedEntries, f.newestID = append(f.queuedEntries, e), e.ID
	f.queuedRows += message.PeekRowCount(payload)
	close(f.entryAdded)
	f.entryAdded = make(chan struct{})
	return e.ID
}

var archiveMessage = message.Message{Channel: message.ChannelArchive, Priority: message.Normal, Body: "hello"}

func webhookMessage(path string) message.Message {
	return message.Message{Channel: message.ChannelWebhook, Priority: message.Normal, To: path, Body: "hello"}
}

// simulatedProcess simulates one run of Forebay. It can access the WAL and the store until it is
// killed.
type simulatedProcess struct {
	*fixture
	*drain.Drain
	dead bool // whether the process has been killed; guarded by fixture.mu
	stop func() error
	// emptyExpressSearchSeq is seq as of the last search that found nothing, by onlyCritical.
	emptyExpressSearchSeq map[bool]uint64
}

var errProcessDead = errors.New("the process is dead")

// start runs a drain in a new simulated process.
func (f *fixture) start(cfg drain.Config) *simulatedProcess {
	f.t.Helper()
	f.mu.Lock()
	for _, e := range f.inFlight { // requeue the entries that the previous process had in flight
		f.queuedEntries = append(f.queuedEntries, e)
	}
	clear(f.inFlight)
	f.queuedRows = message.CountRows(f.queuedEntries)
	cfg.LastIDAtStartup = f.newestID
	slices.SortFunc(f.queuedEntries, func(a, b message.Entry) int { return a.ID.Compare(b.ID) })
	f.mu.Unlock()
	p := &simulatedProcess{fixture: f, emptyExpressSearchSeq: map[bool]uint64{}}
	cfg.Log, cfg.Store, cfg.Logger = p, simulatedProcessStore{p}, slog.New(slog.DiscardHandler)
	cfg.Router, cfg.Seed = fakeRouter{}, testenv.Seed(f.t)
	if cfg.Replicator == nil {
		cfg.Replicator = fakePeers{}
	}
	settings := &cfg.Settings
	settings.BatchSize, settings.BatchTimeout = cmp.Or(settings.BatchSize, 1000),
		cmp.Or(settings.BatchTimeout, 100*time.Millisecond)
	settings.MaxBatchBytes, settings.ShutdownGrace = cmp.Or(settings.MaxBatchBytes, 8<<20),
		cmp.Or(settings.ShutdownGrace, 10*time.Second)
	p.Drain = drain.New(cfg)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- p.Run(ctx) }()
	p.stop = func() error {
		cancel()
		return <-done
	}
	return p
}

// kill simulates a crash: from now on, the process's writes to the WAL and the store fail.
func (p *simulatedProcess) kill() {
	p.mu.Lock()
	p.dead = true
	p.mu.Unlock()
	p.stop()
}

// lockIfAlive locks the fixture, or returns errProcessDead without holding the lock if the process
// was killed.
func (p *simulatedProcess) lockIfAlive() error {
	p.mu.Lock()
	if p.dead {
		p.mu.Unlock()
		return errProcessDead
	}
	return nil
}

// NextBatch implements drain.Log.
func (p *simulatedProcess) NextBatch(ctx context.Context, maxCount int, linger time.Duration) ([]message.Entry, error) {
	lingerTimeout := time.After(linger)
	for hasLingered := linger <= 0; ; {
		if err := p.lockIfAlive(); err != nil {
			return nil, err
		}
		n, wake := p.queuedRows, p.entryAdded
		if n >= maxCount || n > 0 && hasLingered {
			out := p.takeLocked(maxCount, func(message.Entry) bool { return true })
			for i, e := range out {
				out[i].IsQuiet = n >= maxCount && message.PeekLeadingFields(e.Payload).Account == quietAccount
			}
			p.mu.Unlock()
			return out, nil
		}
		p.mu.Unlock()
		select {
		case <-wake:
		case <-lingerTimeout:
			hasLingered = true
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// quietAccount is the only account whose messages pass a backlog in the fake WAL.
const quietAccount = "quiet"

// NextExpressBatch implements drain.Log.
func (p *simulatedProcess) NextExpressBatch(
	_ context.Context, maxCount int, onlyCritical bool,
) ([]message.Entry, error) {
	if err := p.lockIfAlive(); err != nil {
		return nil, err
	}
	defer p.mu.Unlock()
	// The workers poll, and searching a backlog each time would take minutes with the race detector.
	if p.emptyExpressSearchSeq[onlyCritical] == p.seq {
		return nil, nil
	}
	entries := p.takeLocked(maxCount, func(e message.Entry) bool {
		return e.ID.Priority() == message.Critical ||
			!onlyCritical && message.PeekLeadingFields(e.Payload).Account == quietAccount
	})
	if len(entries) == 0 {
		p.emptyExpressSearchSeq[onlyCritical] = p.seq
	}
	return entries, nil
}

// takeLocked dequeues matching entries until they reach maxCount rows, by priority.
func (f *fixture) takeLocked(maxCount int, matches func(message.Entry) bool) (out []message.Entry) {
	for priority := range message.Low + 1 {
		f.queuedEntries = slices.DeleteFunc(f.queuedEntries, func(e message.Entry) bool {
			isTaken := maxCount > 0 && e.ID.Priority() == priority && matches(e)
			if isTaken {
				maxCount -= message.PeekRowCount(e.Payload)
				f.queuedRows -= message.PeekRowCount(e.Payload)
				e.EncodedState = f.encodedStateByID[e.ID]
				out, f.inFlight[e.ID] = append(out, e), e
			}
			return isTaken
		})
	}
	return out
}

// Complete implements drain.Log. It fails the test if any of the entries is missing from the store.
func (p *simulatedProcess) Complete(_ context.Context, done []message.Entry) error {
	for _, e := range done {
		if p.store.status(e.ID) == 0 {
			p.t.Errorf("message %d was completed, but the store does not have it", e.Seq)
		}
	}
	if err := p.lockIfAlive(); err != nil {
		return err
	}
	defer p.mu.Unlock()
	for _, e := range done {
		if _, ok := p.inFlight[e.ID]; !ok {
			p.t.Errorf("message %d was completed, but is not in flight", e.Seq)
		}
		delete(p.inFlight, e.ID)
	}
	return nil
}

// LookupMessage returns an entry that the drain has read but not completed.
func (f *fixture) LookupMessage(id message.ID) (message.Entry, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	e, ok := f.inFlight[id]
	if !ok {
		return e, sink.ErrNotFound
	}
	return e, nil
}

// QueuedRows implements drain.Log.
func (p *simulatedProcess) QueuedRows() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.queuedRows
}

// Now implements drain.Log.
func (p *simulatedProcess) Now() message.ClockReading {
	now := time.Now().UnixMilli()
	return message.ClockReading{Wall: now, Node: message.NodeInstant(now)}
}

// simulatedProcessStore is the store as one simulated process sees it. The view records inserts,
// and makes them fail once the process has been killed.
type simulatedProcessStore struct{ *simulatedProcess }

func (s simulatedProcessStore) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	if err := s.lockIfAlive(); err != nil {
		return nil, err
	}
	s.inserts = append(s.inserts, insertCall{time.Now(), len(batch)})
	s.mu.Unlock()
	var duration time.Duration
	for i := range batch {
		duration += time.Duration(batch[i].RowCount()) * s.timePerRecord
	}
	if s.insertTimeout > 0 && duration > s.insertTimeout {
		time.Sleep(s.insertTimeout)
		return nil, &sink.UnavailableError{Err: context.DeadlineExceeded, OutcomeUnknown: true}
	}
	time.Sleep(duration)
	return s.store.Insert(ctx, batch)
}

func (s simulatedProcessStore) Health() sink.Health { return s.store.Health() }

// remainingInWAL returns the number of messages that have not been completed.
func (f *fixture) remainingInWAL() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return len(f.queuedEntries) + len(f.inFlight)
}

// takeInsertCalls returns the inserts made since the previous call.
func (f *fixture) takeInsertCalls() []insertCall {
	f.mu.Lock()
	defer f.mu.Unlock()
	defer func() { f.inserts = nil }()
	return f.inserts
}

// fakeRouter rejects the recipient "nowhere", and treats every other one as an ordered endpoint.
type fakeRouter struct{}

func (fakeRouter) Destination(m *message.Message) string    { return "webhook:x:443/" + m.To }
func (fakeRouter) HasOrderedEndpoint([]message.Record) bool { return true }

func (fakeRouter) ValidateMessage(r *message.Record) *message.Failure {
	if r.To == "nowhere" {
		return &message.Failure{Code: "no_address"}
	}
	return nil
}

// fakePeers stands for the other nodes. With the zero value, they play no part.
type fakePeers struct{ mayForward bool }

func (p fakePeers) MayBeStoredByPeer(message.ID) bool { return false }
func (p fakePeers) MayForward() bool                  { return p.mayForward }
