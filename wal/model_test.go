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

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

// model pairs a Log with a reference model of the Log's expected contents. The exported methods of
// model are the actions of a rapid state machine. After each action, Check compares the Log with
// the reference model.
type model struct {
	t                   testing.TB
	cfg                 Config
	log                 *Log
	messageCount        int // number of messages generated so far
	lastSeq             uint64
	lastID              message.ID
	queuedIDsByPriority [message.NumPriorities][]message.ID // in the order that NextBatch must return them
	inFlight            map[message.ID]message.Entry
	completedIDs        []message.ID
	expectedMessages    expectedMessages
	stateByID           map[message.ID]string // as set by PutState
	acceptedAt          map[message.ID]time.Time
	idByIdempotencyKey  map[string]message.ID
	crashCount          int
	hasUsedLane         bool
}

func newModel(t testing.TB, cfg Config) *model {
	m := &model{
		t: t, cfg: cfg, expectedMessages: expectedMessages{}, inFlight: map[message.ID]message.Entry{},
		stateByID: map[message.ID]string{}, idByIdempotencyKey: map[string]message.ID{},
		acceptedAt: map[message.ID]time.Time{},
	}
	m.open(nil)
	return m
}

type testingT interface {
	Fatal(...any)
	Fatalf(string, ...any)
	Helper()
}

func (m *model) fail(t testingT, format string, args ...any) {
	if t == nil {
		m.t.Fatalf(format, args...)
	}
	t.Fatalf(format, args...)
}

func (m *model) open(t testingT) {
	l, err := Open(m.cfg)
	if err != nil {
		m.fail(t, "open: %v", err)
	}
	m.log = l
}

func (m *model) drawMessage(t *rapid.T) *message.Message {
	m.messageCount++
	msg := bigMessage(m.messageCount, rapid.SampledFrom([]int{0, 10, 300, 20_000}).Draw(t, "size"))
	msg.Priority = message.Priority(rapid.IntRange(0, message.NumPriorities-1).Draw(t, "priority"))
	msg.Account = rapid.SampledFrom([]string{"acme", "b", "c", "d"}).Draw(t, "account")
	if rapid.IntRange(0, 9).Draw(t, "webhook") == 0 {
		msg.Channel = message.ChannelWebhook
	}
	if rapid.IntRange(0, 3).Draw(t, "keyed") == 0 && msg.Account == "acme" {
		msg.IdempotencyKey = fmt.Sprint("k", m.messageCount)
		msg.Fingerprint = msg.PayloadFingerprint()
	}
	return msg
}

func (m *model) recordAccepted(t testingT, msg *message.Message, r message.Receipt) {
	if r.Seq != m.lastSeq+1 || r.ID.Compare(m.lastID) <= 0 || !r.ID.Valid() || r.ID.Priority() != msg.Priority ||
		r.ID.Node() != m.cfg.Node {
		m.fail(t, "got receipt %+v after sequence number %d, ID %s", r, m.lastSeq, m.lastID)
	}
	m.lastSeq, m.lastID = r.Seq, r.ID
	m.queuedIDsByPriority[msg.Priority] = append(m.queuedIDsByPriority[msg.Priority], r.ID)
	m.expectedMessages[r.ID], m.acceptedAt[r.ID] = msg.AppendEncoded(nil), r.AcceptedAt
	if msg.IdempotencyKey != "" {
		m.idByIdempotencyKey[msg.IdempotencyKey] = r.ID
	}
}

func (m *model) Append(t *rapid.T) {
	msg := m.drawMessage(t)
	r, err := m.log.Append(backgroundCtx(), msg)
	if err != nil {
		t.Fatal(err)
	}
	m.recordAccepted(t, msg, r)
}

func (m *model) AppendBatch(t *rapid.T) {
	msgs := make([]*message.Message, rapid.IntRange(1, 60).Draw(t, "messages"))
	for i := range msgs {
		msgs[i] = m.drawMessage(t)
	}
	out := make([]message.Receipt, len(msgs))
	if err := m.log.AppendBatch(backgroundCtx(), msgs, out); err != nil {
		t.Fatal(err)
	}
	for i, r := range out {
		if r.Err != nil {
			t.Fatal(r.Err)
		}
		m.recordAccepted(t, msgs[i], r)
	}
}

// ReuseIdempotencyKey reuses an idempotency key twice: once with a different payload and once with
// the original payload.
func (m *model) ReuseIdempotencyKey(t *rapid.T) {
	if len(m.idByIdempotencyKey) == 0 {
		t.Skip("no keys")
	}
	keyNames := make([]string, 0, len(m.idByIdempotencyKey))
	for name := range m.idByIdempotencyKey {
		keyNames = append(keyNames, name)
	}
	slices.Sort(keyNames)
	key := rapid.SampledFrom(keyNames).Draw(t, "key")
	conflicting := testMessage(0)
	conflicting.IdempotencyKey = key
	conflicting.Fingerprint[0] = 1 // simulate a different payload
	if _, err := m.log.Append(backgroundCtx(), conflicting); !errors.Is(err, message.ErrIdempotencyMismatch) {
		t.Fatalf("key %s with a different payload: got %v, want ErrIdempotencyMismatch", key, err)
	}
	if id := m.idByIdempotencyKey[key]; m.expectedMessages[id] != nil {
		originalMessage, err := message.Decode(m.expectedMessages[id])
		if err != nil {
			t.Fatal(err)
		}
		r, err := m.log.Append(backgroundCtx(), &originalMessage)
		if err != nil || !r.IsIdempotentReplay || r.ID != id {
			t.Fatalf("replay of key %s: got %+v, %v, want ID %s", key, r, err, id)
		}
	}
}

func (m *model) NextBatch(t *rapid.T) {
	n := rapid.SampledFrom([]int{1, 7, 50, 1000}).Draw(t, "max")
	if m.log.QueuedCount() == 0 {
		t.Skip("no queued messages")
	}
	want := m.expectedBatch(n)
	got, err := m.log.NextBatch(backgroundCtx(), n, 0)
	if err != nil || len(got) != len(want) {
		t.Fatalf("%d messages, want %d: %v", len(got), len(want), err)
	}
	for i, e := range got {
		if e.ID != want[i] {
			t.Fatalf("message %d is %s with priority %s, want %s with priority %s",
				i, e.ID, e.ID.Priority(), want[i], want[i].Priority())
		}
		m.markInFlight(t, e)
	}
}

func (m *model) NextExpressBatch(t *rapid.T) {
	n, onlyCritical := rapid.SampledFrom([]int{1000, 20, 3}).Draw(t, "max"), rapid.Bool().Draw(t, "only critical")
	criticalCount := min(n, len(m.queuedIDsByPriority[message.Critical]))
	got, err := m.log.NextExpressBatch(backgroundCtx(), n, onlyCritical)
	if err != nil || len(got) > n || len(got) < criticalCount || onlyCritical && len(got) > criticalCount {
		t.Fatalf("got %d messages, while %d are critical: %v", len(got), criticalCount, err)
	}
	m.hasUsedLane = m.hasUsedLane || len(got) > criticalCount
	for i, e := range got {
		if (e.ID.Priority() == message.Critical) != (i < criticalCount) {
			t.Fatalf("message %d has the priority %s", i, e.ID.Priority())
		}
		m.markInFlight(t, e)
	}
}

// expectedBatch returns the IDs that a batch of at most n messages must contain. A tenth of the
// batch is reserved for each priority whose oldest message has waited more than 30 s. The
// unreserved part is filled with the highest-priority messages first.
func (m *model) expectedBatch(n int) (batch []message.ID) {
	var reservedByPriority [message.NumPriorities]int
	unreservedCount := n
	for priority := 1; priority < message.NumPriorities; priority++ {
		if w := m.queuedIDsByPriority[priority]; len(w) > 0 && m.oldestAge(priority) > 30*time.Second {
			reservedByPriority[priority] = min(len(w), (n+9)/10, unreservedCount)
			unreservedCount -= reservedByPriority[priority]
		}
	}
	for priority, w := range m.queuedIDsByPriority {
		count := min(len(w), reservedByPriority[priority]+unreservedCount)
		unreservedCount -= count - reservedByPriority[priority]
		batch = append(batch, w[:count]...)
	}
	return batch
}

// oldestAge returns the age of a priority's oldest queued message. The WAL may overestimate it if
// that message is only on disk, and older ones have left through the lane.
func (m *model) oldestAge(priority int) time.Duration {
	age := time.Since(m.acceptedAt[m.queuedIDsByPriority[priority][0]])
	if q := &m.log.prefetch.queues[priority]; m.hasUsedLane && len(q.loadedEntries) == 0 {
		return max(age, m.log.Now().Node.Sub(q.oldestAcceptedAt()))
	}
	return age
}

// Sleep advances time, so that queued messages reach starvationThreshold and the WAL's periodic
// tasks run.
func (m *model) Sleep(t *rapid.T) {
	time.Sleep(rapid.SampledFrom([]time.Duration{31 * time.Second, 30 * time.Second, time.Second}).Draw(t, "duration"))
}

// markInFlight checks the payload and state of e against the model, and moves e from the model's
// queue to the in-flight set. e must be its account's first entry in the queue for its priority.
func (m *model) markInFlight(t *rapid.T, e message.Entry) {
	priority := e.ID.Priority()
	queue := m.queuedIDsByPriority[priority]
	i := slices.IndexFunc(queue, func(id message.ID) bool {
		return message.PeekLeadingFields(m.expectedMessages[id]).Account == message.PeekLeadingFields(e.Payload).Account
	})
	if i < 0 || queue[i] != e.ID {
		t.Fatalf("%s is not its account's next message", e.ID)
	}
	m.queuedIDsByPriority[priority] = slices.Delete(queue, i, i+1)
	if !bytes.Equal(e.Payload, m.expectedMessages[e.ID]) || string(e.EncodedState) != m.stateByID[e.ID] {
		t.Fatalf("%s has the wrong payload or state: got state %q, want %q", e.ID, e.EncodedState, m.stateByID[e.ID])
	}
	m.inFlight[e.ID] = e
}

// drawInFlight draws a non-empty subset of the in-flight messages, sorted for reproducibility.
func (m *model) drawInFlight(t *rapid.T) []message.Entry {
	if len(m.inFlight) == 0 {
		t.Skip("no messages in flight")
	}
	inFlightEntries := make([]message.Entry, 0, len(m.inFlight))
	for _, e := range m.inFlight {
		inFlightEntries = append(inFlightEntries, e)
	}
	slices.SortFunc(inFlightEntries, func(a, b message.Entry) int { return a.ID.Compare(b.ID) })
	from := rapid.IntRange(0, len(inFlightEntries)-1).Draw(t, "from")
	return inFlightEntries[from : from+rapid.IntRange(1, len(inFlightEntries)-from).Draw(t, "count")]
}

func (m *model) Complete(t *rapid.T) {
	entries := m.drawInFlight(t)
	if err := m.log.Complete(backgroundCtx(), entries); err != nil {
		t.Fatal(err)
	}
	for _, e := range entries {
		m.completedIDs = append(m.completedIDs, e.ID)
		delete(m.inFlight, e.ID)
		delete(m.expectedMessages, e.ID)
		delete(m.stateByID, e.ID)
	}
}

// PutState sets the state of a random message. The message may be queued in memory, queued only on
// disk, or in flight.
func (m *model) PutState(t *rapid.T) {
	if len(m.expectedMessages) == 0 {
		t.Skip("the WAL is empty")
	}
	id := rapid.SampledFrom(slices.SortedFunc(maps.Keys(m.expectedMessages), message.ID.Compare)).Draw(t, "id")
	m.stateByID[id] = rapid.StringN(0, 50, -1).Draw(t, "state")
	if err := m.log.putState(backgroundCtx(), id, []byte(m.stateByID[id])); err != nil {
		t.Fatalf("update state of %s: %v", id, err)
	}
}

// Reopen closes the WAL and opens it again.
func (m *model) Reopen(t *rapid.T) {
	if err := m.log.Close(); err != nil {
		t.Fatal(err)
	}
	m.requeueInFlight()
	m.open(t)
}

// Crash simulates killing the process. It copies the WAL directory in its current state and
// continues with the copy.
func (m *model) Crash(t *rapid.T) {
	m.crashCount++
	to := filepath.Join(filepath.Dir(m.cfg.Dir), fmt.Sprint("crash", m.crashCount))
	copyTree(m.t, m.cfg.Dir, to)
	if err := m.log.Close(); err != nil {
		t.Fatal(err)
	}
	m.cfg.Dir = to
	m.requeueInFlight()
	m.open(t)
}

// requeueInFlight models a restart, after which all in-flight messages are queued again in order.
func (m *model) requeueInFlight() {
	for id := range m.inFlight {
		m.queuedIDsByPriority[id.Priority()] = append(m.queuedIDsByPriority[id.Priority()], id)
	}
	clear(m.inFlight)
	for priority := range m.queuedIDsByPriority {
		slices.SortFunc(m.queuedIDsByPriority[priority], message.ID.Compare)
	}
}

func (m *model) Check(t *rapid.T) {
	for id := range m.expectedMessages {
		e, err := m.log.LookupMessage(id)
		if err != nil || string(e.Payload) != string(m.expectedMessages[id]) ||
			string(e.EncodedState) != m.stateByID[id] {
			t.Fatalf("look up %s: %v, got state %q, want %q", id, err, e.EncodedState, m.stateByID[id])
		}
	}
	for _, id := range m.completedIDs {
		if _, err := m.log.LookupMessage(id); !errors.Is(err, message.ErrNotFound) {
			t.Fatalf("look up %s, which is complete: %v", id, err)
		}
	}
	lastSeq, inFlightCount, queuedCount := m.log.Stats().LastSeq, len(m.log.prefetch.inFlight), m.log.QueuedCount()
	if lastSeq != m.lastSeq || inFlightCount != len(m.inFlight) ||
		queuedCount+inFlightCount != len(m.expectedMessages) {
		t.Fatalf("got last sequence number %d, %d in flight, %d queued; want %d, %d, and %d in total",
			lastSeq, inFlightCount, queuedCount, m.lastSeq, len(m.inFlight), len(m.expectedMessages))
	}
	if n := m.log.prefetch.queuedMessageCount; n > m.cfg.PrefetchCapacity+minPrefetchMessages {
		t.Fatalf("%d records in memory", n)
	}
	if blockBytes := m.log.contentSummary.totalBlockBytes(); (blockBytes == 0) != (len(m.expectedMessages) == 0) {
		t.Fatalf("got %d block bytes for %d messages", blockBytes, len(m.expectedMessages))
	}
}

// drainThenCheckAndClose dequeues the remaining messages, checks the model once more and closes the
// WAL.
func (m *model) drainThenCheckAndClose(t *rapid.T) {
	for m.log.QueuedCount() > 0 {
		m.NextBatch(t)
	}
	for priority, w := range m.queuedIDsByPriority {
		if len(w) > 0 {
			t.Fatalf("%d messages of priority %d were never returned", len(w), priority)
		}
	}
	m.Check(t)
	if err := m.log.Complete(backgroundCtx(), slices.Collect(maps.Values(m.inFlight))); err != nil {
		t.Fatal(err)
	}
	b := m.log.prefetch
	left := [...]int64{m.log.contentSummary.totalBlockBytes(), b.payloadBytes, int64(b.queuedMessageCount),
		b.lane.sizeBytes, int64(len(b.lane.flows))}
	if left != [len(left)]int64{} {
		t.Fatalf("the counters of an empty WAL are %v", left)
	}
	if err := m.log.Close(); err != nil {
		t.Fatal(err)
	}
}

// TestProperty08_RandomOperationsAndCrashesLoseNoMessage runs random sequences of all operations,
// including restarts and crashes, and compares the WAL with the model.
func TestProperty08_RandomOperationsAndCrashesLoseNoMessage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		testenv.CheckProperty(sim.TB(t), func(r *rapid.T) {
			cfg := tinyMemTableConfig(t)
			cfg.PrefetchCapacity = rapid.IntRange(1, 100).Draw(r, "capacity")
			cfg.PrefetchBytes = 1 << 30 // large enough that the byte limit never shortens a batch
			m := newModel(t, cfg)
			defer func() { _ = m.log.Close() }()
			r.Repeat(map[string]func(*rapid.T){
				"append": m.Append, "batch": m.AppendBatch, "replay": m.ReuseIdempotencyKey, "next": m.NextBatch,
				"complete": m.Complete, "put state": m.PutState, "reopen": m.Reopen, "crash": m.Crash,
				"express": m.NextExpressBatch, "sleep": m.Sleep, "": m.Check,
			})
			m.drainThenCheckAndClose(r)
		})
	})
}
