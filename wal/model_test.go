package wal

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/testenv/sim"
	"forebay/wal/message"
)

// model is what a log must be, and the log itself. Its methods are the actions
// of a rapid state machine; after each, Check holds the one against the other.
type model struct {
	t          testing.TB
	cfg        Config
	log        *Log
	made       int // messages so far
	seq        uint64
	last       message.ID
	waiting    [message.NumPriorities][]message.ID // to be handed out, in order
	taken      map[message.ID]message.Entry
	done       []message.ID
	payload    held
	state      map[message.ID]string // as amended
	acceptedAt map[message.ID]time.Time
	keys       map[string]message.ID
	crashes    int
}

func newModel(t testing.TB, cfg Config) *model {
	m := &model{t: t, cfg: cfg, payload: held{}, taken: map[message.ID]message.Entry{}, state: map[message.ID]string{}, keys: map[string]message.ID{}, acceptedAt: map[message.ID]time.Time{}}
	m.open(nil)
	return m
}

type fataler interface {
	Fatal(...any)
	Fatalf(string, ...any)
	Helper()
}

func (m *model) fail(t fataler, format string, args ...any) {
	if t == nil {
		m.t.Fatalf(format, args...)
	}
	t.Fatalf(format, args...)
}

func (m *model) open(t fataler) {
	l, err := Open(m.cfg)
	if err != nil {
		m.fail(t, "open: %v", err)
	}
	m.log = l
}

func (m *model) message(t *rapid.T) *message.Message {
	m.made++
	msg := bigMessage(m.made, rapid.SampledFrom([]int{0, 10, 300, 20_000}).Draw(t, "size"))
	msg.Priority = message.Priority(rapid.IntRange(0, message.NumPriorities-1).Draw(t, "lane"))
	if rapid.IntRange(0, 9).Draw(t, "webhook") == 0 {
		msg.Channel = message.ChannelWebhook
	}
	if rapid.IntRange(0, 3).Draw(t, "keyed") == 0 {
		msg.IdempotencyKey = fmt.Sprint("k", m.made)
		msg.Fingerprint = msg.PayloadFingerprint()
	}
	return msg
}

func (m *model) accepted(t fataler, msg *message.Message, r message.Receipt) {
	if r.Seq != m.seq+1 || r.ID.Compare(m.last) <= 0 || !r.ID.Valid() || r.ID.Priority() != msg.Priority || r.ID.Node() != m.cfg.Node {
		m.fail(t, "receipt %+v after number %d, %s", r, m.seq, m.last)
	}
	m.seq, m.last = r.Seq, r.ID
	m.waiting[msg.Priority] = append(m.waiting[msg.Priority], r.ID)
	m.payload[r.ID], m.acceptedAt[r.ID] = msg.AppendEncoded(nil), r.AcceptedAt
	if msg.IdempotencyKey != "" {
		m.keys[msg.IdempotencyKey] = r.ID
	}
}

func (m *model) Append(t *rapid.T) {
	msg := m.message(t)
	r, err := m.log.Append(background(), msg)
	if err != nil {
		t.Fatal(err)
	}
	m.accepted(t, msg, r)
}

func (m *model) AppendBatch(t *rapid.T) {
	ms := make([]*message.Message, rapid.IntRange(1, 60).Draw(t, "messages"))
	for i := range ms {
		ms[i] = m.message(t)
	}
	out := make([]message.Receipt, len(ms))
	if err := m.log.AppendBatch(background(), ms, out); err != nil {
		t.Fatal(err)
	}
	for i, r := range out {
		if r.Err != nil {
			t.Fatal(r.Err)
		}
		m.accepted(t, ms[i], r)
	}
}

// Replay sends a key again.
func (m *model) Replay(t *rapid.T) {
	if len(m.keys) == 0 {
		t.Skip("no keys")
	}
	names := make([]string, 0, len(m.keys))
	for name := range m.keys {
		names = append(names, name)
	}
	slices.Sort(names)
	key := rapid.SampledFrom(names).Draw(t, "key")
	again := testMessage(0)
	again.IdempotencyKey = key
	again.Fingerprint[0] = 1 // another payload
	if _, err := m.log.Append(background(), again); !errors.Is(err, message.ErrIdempotencyMismatch) {
		t.Fatalf("another payload under %s: %v", key, err)
	}
	if id := m.keys[key]; m.payload[id] != nil {
		first, err := message.Decode(m.payload[id])
		if err != nil {
			t.Fatal(err)
		}
		r, err := m.log.Append(background(), &first)
		if err != nil || !r.Replayed || r.ID != id {
			t.Fatalf("%s again: %+v, %v, want %s", key, r, err, id)
		}
	}
}

func (m *model) Next(t *rapid.T) {
	n := rapid.SampledFrom([]int{1, 7, 50, 1000}).Draw(t, "max")
	if m.log.QueuedCount() == 0 {
		t.Skip("nothing waits")
	}
	want := m.nextBatch(n)
	got, err := m.log.NextBatch(background(), n, 0)
	if err != nil || len(got) != len(want) {
		t.Fatalf("%d messages, want %d: %v", len(got), len(want), err)
	}
	for i, e := range got {
		if e.ID != want[i] {
			t.Fatalf("message %d is %s of lane %s, want %s of lane %s", i, e.ID, e.ID.Priority(), want[i], want[i].Priority())
		}
		m.take(t, e)
	}
}

// nextBatch returns what a batch of at most n messages must contain. A lane whose oldest message
// has waited more than 30 s gets a tenth of the batch, and the rest goes by priority.
func (m *model) nextBatch(n int) (batch []message.ID) {
	var reserved [message.NumPriorities]int
	free := n
	for lane := 1; lane < message.NumPriorities; lane++ {
		if w := m.waiting[lane]; len(w) > 0 && time.Since(m.acceptedAt[w[0]]) > 30*time.Second {
			reserved[lane] = min(len(w), (n+9)/10, free)
			free -= reserved[lane]
		}
	}
	for lane, w := range m.waiting {
		count := min(len(w), reserved[lane]+free)
		free -= count - reserved[lane]
		batch = append(batch, w[:count]...)
	}
	return batch
}

// Sleep lets time pass, so that lanes starve and the log's periodic work runs.
func (m *model) Sleep(t *rapid.T) {
	time.Sleep(rapid.SampledFrom([]time.Duration{31 * time.Second, 30 * time.Second, time.Second}).Draw(t, "duration"))
}

// take checks the content of e, which is the first message of its lane, and marks it as taken.
func (m *model) take(t *rapid.T, e message.Entry) {
	lane := e.ID.Priority()
	m.waiting[lane] = m.waiting[lane][1:]
	if !bytes.Equal(e.Payload, m.payload[e.ID]) || string(e.Progress) != m.state[e.ID] {
		t.Fatalf("%s has another payload or state %q, want %q", e.ID, e.Progress, m.state[e.ID])
	}
	m.taken[e.ID] = e
}

// some draws taken messages, in a fixed order.
func (m *model) some(t *rapid.T) []message.Entry {
	if len(m.taken) == 0 {
		t.Skip("nothing is taken")
	}
	all := make([]message.Entry, 0, len(m.taken))
	for _, e := range m.taken {
		all = append(all, e)
	}
	slices.SortFunc(all, func(a, b message.Entry) int { return a.ID.Compare(b.ID) })
	from := rapid.IntRange(0, len(all)-1).Draw(t, "from")
	return all[from : from+rapid.IntRange(1, len(all)-from).Draw(t, "count")]
}

func (m *model) Complete(t *rapid.T) {
	some := m.some(t)
	if err := m.log.Complete(background(), some); err != nil {
		t.Fatal(err)
	}
	for _, e := range some {
		m.done = append(m.done, e.ID)
		delete(m.taken, e.ID)
		delete(m.payload, e.ID)
		delete(m.state, e.ID)
	}
}

// Amend gives another state to any message: one that waits in memory, on disk only, or is
// taken, or is complete.
func (m *model) Amend(t *rapid.T) {
	if len(m.done) > 0 && rapid.IntRange(0, 9).Draw(t, "complete") == 0 {
		if err := m.log.UpdateState(background(), rapid.SampledFrom(m.done).Draw(t, "done"), nil); !errors.Is(err, message.ErrNotFound) {
			t.Fatalf("amend a complete message: %v", err)
		}
	}
	if len(m.payload) == 0 {
		t.Skip("nothing is there")
	}
	id := rapid.SampledFrom(slices.SortedFunc(maps.Keys(m.payload), message.ID.Compare)).Draw(t, "id")
	m.state[id] = rapid.StringN(0, 50, -1).Draw(t, "state")
	if err := m.log.UpdateState(background(), id, []byte(m.state[id])); err != nil {
		t.Fatalf("amend %s: %v", id, err)
	}
}

// Reopen closes the log and opens it again.
func (m *model) Reopen(t *rapid.T) {
	if err := m.log.Close(); err != nil {
		t.Fatal(err)
	}
	m.untake()
	m.open(t)
}

// Crash goes on with a copy of the directory as a kill would leave it now.
func (m *model) Crash(t *rapid.T) {
	m.crashes++
	to := filepath.Join(filepath.Dir(m.cfg.Dir), fmt.Sprint("crash", m.crashes))
	copyTree(m.t, m.cfg.Dir, to)
	if err := m.log.Close(); err != nil {
		t.Fatal(err)
	}
	m.cfg.Dir = to
	m.untake()
	m.open(t)
}

// untake: what was handed out and not completed is handed out again, in order.
func (m *model) untake() {
	for id := range m.taken {
		m.waiting[id.Priority()] = append(m.waiting[id.Priority()], id)
	}
	clear(m.taken)
	for lane := range m.waiting {
		slices.SortFunc(m.waiting[lane], message.ID.Compare)
	}
}

func (m *model) Check(t *rapid.T) {
	for id := range m.payload {
		e, err := m.log.Lookup(id)
		if err != nil || string(e.Payload) != string(m.payload[id]) || string(e.Progress) != m.state[id] {
			t.Fatalf("look up %s: %v, progress %q, want %q", id, err, e.Progress, m.state[id])
		}
	}
	for _, id := range m.done {
		if _, err := m.log.Lookup(id); !errors.Is(err, message.ErrNotFound) {
			t.Fatalf("look up %s, which is complete: %v", id, err)
		}
	}
	last, taken, waiting := m.log.Stats().LastSeq, len(m.log.prefetch.inFlight), m.log.QueuedCount()
	if last != m.seq || taken != len(m.taken) || waiting+taken != len(m.payload) {
		t.Fatalf("last number %d, %d taken, %d waiting; want %d, %d, and %d in all", last, taken, waiting, m.seq, len(m.taken), len(m.payload))
	}
	if n := m.log.prefetch.queuedCount; n > m.cfg.Capacity+minLoadCount {
		t.Fatalf("%d records in memory", n)
	}
	if live := m.log.contents.totalBlockBytes(); (live == 0) != (len(m.payload) == 0) {
		t.Fatalf("%d bytes of %d messages", live, len(m.payload))
	}
}

// finish takes what waits, and closes.
func (m *model) finish(t *rapid.T) {
	for m.log.QueuedCount() > 0 {
		m.Next(t)
	}
	for lane, w := range m.waiting {
		if len(w) > 0 {
			t.Fatalf("%d messages of lane %d were not handed out", len(w), lane)
		}
	}
	m.Check(t)
	if err := m.log.Close(); err != nil {
		t.Fatal(err)
	}
}

// TestProperty08_NothingIsLostWhateverHappens runs random sequences of every
// operation, closing and crashing at any moment, against the model.
func TestProperty08_NothingIsLostWhateverHappens(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		rapid.Check(sim.TB(t), func(r *rapid.T) {
			cfg := tinyConfig(t)
			cfg.Capacity = rapid.IntRange(1, 100).Draw(r, "capacity")
			cfg.PrefetchBytes = 1 << 30 // no batch ends early because of its size
			m := newModel(t, cfg)
			defer func() { _ = m.log.Close() }()
			r.Repeat(map[string]func(*rapid.T){
				"append": m.Append, "batch": m.AppendBatch, "replay": m.Replay, "next": m.Next, "complete": m.Complete, "amend": m.Amend, "reopen": m.Reopen, "crash": m.Crash,
				"sleep": m.Sleep, "": m.Check,
			})
			m.finish(r)
		})
	})
}
