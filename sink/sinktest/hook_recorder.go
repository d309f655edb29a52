package sinktest

import (
	"sync"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// HookRecorder is what a store has told its hooks.
type HookRecorder struct {
	mu          sync.Mutex // guards what follows
	offered     []*sink.Delivery
	changed     []message.Record
	dueDelays   []time.Duration
	finalCounts map[message.ID]int // how often
	inNextTx    func()             // called in the next transaction that has a callback
}

func (h *HookRecorder) recordOffered(deliveries []*sink.Delivery) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.offered = append(h.offered, deliveries...)
}

// recordFinal is Hooks.Ended. A message that is not final does not count as ended.
func (h *HookRecorder) recordFinal(r *message.Record) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.finalCounts == nil {
		h.finalCounts = make(map[message.ID]int)
	}
	h.finalCounts[r.ID]++
	if !r.IsFinal() {
		h.finalCounts[r.ID] = -1
	}
}

// Hooks returns the hooks that the store under test is opened with. A message with a
// callback URL has callbacks, to that URL as a destination.
func (h *HookRecorder) Hooks() sink.Hooks {
	return sink.Hooks{
		Destination: func(m *message.Message) string { return m.Channel.String() },
		NewCallback: func(r *message.Record) *message.Record {
			if r.CallbackURL == "" {
				return nil
			}
			h.mu.Lock()
			inTx := h.inNextTx
			h.inNextTx = nil
			h.mu.Unlock()
			if inTx != nil {
				inTx()
			}
			return &message.Record{Message: message.Message{Account: r.Account, Channel: message.ChannelWebhook, Priority: r.Priority, To: r.CallbackURL,
				Body: r.ID.String() + " " + r.Status.String(), TTL: 72 * time.Hour}, Destination: r.CallbackURL}
		},
		BeginOffer: func() func([]*sink.Delivery) { return h.recordOffered },
		OnStatusChange: func(records []message.Record) {
			h.mu.Lock()
			defer h.mu.Unlock()
			h.changed = append(h.changed, records...)
		},
		OnFinal: h.recordFinal,
		OnDue:   func(delay time.Duration) { h.mu.Lock(); defer h.mu.Unlock(); h.dueDelays = append(h.dueDelays, delay) },
	}
}

// takeRecorded returns what was heard since the last call.
func (h *HookRecorder) takeRecorded() (offered []*sink.Delivery, changed []message.Record, due []time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	offered, changed, due = h.offered, h.changed, h.dueDelays
	h.offered, h.changed, h.dueDelays = nil, nil, nil
	return offered, changed, due
}

// runInNextTx has something done within the next transaction that has a callback.
func (h *HookRecorder) runInNextTx(fn func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.inNextTx = fn
}
