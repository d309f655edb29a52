package drain_test

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"forebay/sink"
	"forebay/sink/drain"
	"forebay/wal/message"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// world is a log and a store, which outlast the processes that work with them.
type world struct {
	t     *testing.T
	store *memory

	mu      sync.Mutex // guards what follows
	seq     uint64
	newest  message.ID
	waiting []message.Entry // in order
	taken   map[message.ID]message.Entry
	states  map[message.ID][]byte
	wake    chan struct{} // closed and replaced when an entry comes
	inserts []insert      // all calls
	full    bool          // refuses amendments
}

type insert struct {
	at time.Time
	n  int
}

func newWorld(t *testing.T) *world {
	return &world{t: t, store: &memory{records: map[message.ID]message.Record{}}, taken: map[message.ID]message.Entry{}, states: map[message.ID][]byte{},
		wake: make(chan struct{})}
}

// accept puts n messages into the log and returns their IDs.
func (w *world) accept(m message.Message, n int) (ids []message.ID) {
	if m.Account == "" {
		m.Account = "a"
	}
	for range n {
		ids = append(ids, w.put(m.Priority, m.AppendEncoded(nil)))
	}
	return ids
}

func (w *world) put(lane message.Priority, payload []byte) message.ID {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.seq++
	now := time.Now().UnixMilli()
	e := message.Entry{ID: message.NewID(uint64(now)+w.seq/4096, uint16(w.seq%4096), 1, lane, w.seq), Seq: w.seq, Payload: payload,
		Accepted: message.ClockReading{Wall: now, Node: message.Instant(now)}}
	w.waiting, w.newest = append(w.waiting, e), e.ID
	close(w.wake)
	w.wake = make(chan struct{})
	return e.ID
}

var toStore = message.Message{Channel: message.ChannelArchive, Priority: message.Normal, Body: "hello"}

func toHook(path string) message.Message {
	return message.Message{Channel: message.ChannelWebhook, Priority: message.Normal, To: path, Body: "hello"}
}

// process is one life of the program: it sees the log and the store until it is killed.
type process struct {
	*world
	*drain.Drain
	dead bool // the world's lock guards it
	stop func() error
}

var errDead = errors.New("the process is dead")

// start starts a drain.
func (w *world) start(cfg drain.Config) *process {
	w.t.Helper()
	w.mu.Lock()
	for _, e := range w.taken { // what the last process had taken waits again
		w.waiting = append(w.waiting, e)
	}
	clear(w.taken)
	cfg.LastIDAtStartup = w.newest
	slices.SortFunc(w.waiting, func(a, b message.Entry) int { return a.ID.Compare(b.ID) })
	w.mu.Unlock()
	p := &process{world: w}
	cfg.Log, cfg.Store, cfg.Logger = p, storeOf{p}, slog.New(slog.DiscardHandler)
	if cfg.Validate == nil {
		cfg.Validate = func(*message.Record) *message.Failure { return nil }
	}
	cfg.Destination = func(m *message.Message) string { return "webhook:x:443/" + m.To }
	t := &cfg.Settings
	t.BatchSize, t.BatchTimeout = cmp.Or(t.BatchSize, 1000), cmp.Or(t.BatchTimeout, 100*time.Millisecond)
	t.MaxBatchBytes, t.ShutdownGrace = cmp.Or(t.MaxBatchBytes, 8<<20), cmp.Or(t.ShutdownGrace, 10*time.Second)
	p.Drain = drain.New(cfg)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- p.Run(ctx) }()
	p.stop = func() error {
		cancel()
		return <-ended
	}
	return p
}

// kill ends a process: nothing that it does from now on has an effect.
func (p *process) kill() {
	p.mu.Lock()
	p.dead = true
	p.mu.Unlock()
	p.stop()
}

func (p *process) enter() error {
	p.mu.Lock()
	if p.dead {
		p.mu.Unlock()
		return errDead
	}
	return nil
}

// NextBatch implements drain.Log.
func (p *process) NextBatch(ctx context.Context, most int, linger time.Duration) ([]message.Entry, error) {
	over := time.After(linger)
	for lingered := linger <= 0; ; {
		if err := p.enter(); err != nil {
			return nil, err
		}
		n, wake := len(p.waiting), p.wake
		if n >= most || n > 0 && lingered {
			n = min(n, most)
			out := slices.Clone(p.waiting[:n])
			p.waiting = slices.Delete(p.waiting, 0, n)
			for i := range out {
				out[i].Progress = p.states[out[i].ID]
				p.taken[out[i].ID] = out[i]
			}
			p.mu.Unlock()
			return out, nil
		}
		p.mu.Unlock()
		select {
		case <-wake:
		case <-over:
			lingered = true
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// Complete implements drain.Log: the store must have what leaves the log.
func (p *process) Complete(_ context.Context, done []message.Entry) error {
	for _, e := range done {
		if p.store.status(e.ID) == 0 {
			p.t.Errorf("message %d leaves the log, and the store does not have it", e.Seq)
		}
	}
	if err := p.enter(); err != nil {
		return err
	}
	defer p.mu.Unlock()
	for _, e := range done {
		if _, ok := p.taken[e.ID]; !ok {
			p.t.Errorf("message %d is completed, and was not taken, or again", e.Seq)
		}
		delete(p.taken, e.ID)
	}
	return nil
}

// Lookup implements drain.Log.
func (p *process) Lookup(id message.ID) (message.Entry, error) {
	if err := p.enter(); err != nil {
		return message.Entry{}, err
	}
	defer p.mu.Unlock()
	e, ok := p.taken[id]
	if i := slices.IndexFunc(p.waiting, func(e message.Entry) bool { return e.ID == id }); i >= 0 {
		e, ok = p.waiting[i], true
	}
	if !ok {
		return e, sink.ErrNotFound
	}
	e.Progress = p.states[id]
	return e, nil
}

// UpdateState implements drain.Log.
func (p *process) UpdateState(_ context.Context, id message.ID, state []byte) error {
	time.Sleep(time.Millisecond)
	if _, err := p.Lookup(id); err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.full {
		return errors.New("the log is full")
	}
	p.states[id] = bytes.Clone(state)
	return nil
}

// QueuedCount implements drain.Log.
func (p *process) QueuedCount() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.waiting)
}

// Now implements drain.Log.
func (p *process) Now() message.ClockReading {
	now := time.Now().UnixMilli()
	return message.ClockReading{Wall: now, Node: message.Instant(now)}
}

// storeOf is the store as a process sees it.
type storeOf struct{ *process }

func (s storeOf) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	if err := s.enter(); err != nil {
		return nil, err
	}
	s.inserts = append(s.inserts, insert{time.Now(), len(batch)})
	s.mu.Unlock()
	return s.store.Insert(ctx, batch)
}

func (s storeOf) Get(ctx context.Context, account string, id message.ID) (message.Record, error) {
	return s.store.Get(ctx, account, id)
}

func (s storeOf) Health() sink.Health { return s.store.Health() }

// left returns how many messages the log still has.
func (w *world) left() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.waiting) + len(w.taken)
}

// calls returns the inserts since the last time.
func (w *world) calls() []insert {
	w.mu.Lock()
	defer w.mu.Unlock()
	defer func() { w.inserts = nil }()
	return w.inserts
}
