package sinktest

import (
	"sync"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// Heard is what a store has told its hooks.
type Heard struct {
	mu      sync.Mutex // guards what follows
	offered []*sink.Delivery
	changed []message.Record
	due     []time.Duration
	ended   map[message.ID]int // how often
	within  func()             // called in the next transaction that has a callback
}

func (h *Heard) offer(all []*sink.Delivery) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.offered = append(h.offered, all...)
}

// end is Hooks.Ended. A message that is not final does not count as ended.
func (h *Heard) end(r *message.Record) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.ended == nil {
		h.ended = make(map[message.ID]int)
	}
	h.ended[r.ID]++
	if !r.IsFinal() {
		h.ended[r.ID] = -1
	}
}

// Hooks returns the hooks that the store under test is opened with. A message with a
// callback URL has callbacks, to that URL as a destination.
func (h *Heard) Hooks() sink.Hooks {
	return sink.Hooks{
		Destination: func(m *message.Message) string { return m.Channel.String() },
		NewCallback: func(r *message.Record) *message.Record {
			if r.CallbackURL == "" {
				return nil
			}
			h.mu.Lock()
			within := h.within
			h.within = nil
			h.mu.Unlock()
			if within != nil {
				within()
			}
			return &message.Record{Message: message.Message{Account: r.Account, Channel: message.ChannelWebhook, Priority: r.Priority, To: r.CallbackURL,
				Body: r.ID.String() + " " + r.Status.String(), TTL: 72 * time.Hour}, Destination: r.CallbackURL}
		},
		BeginOffer:     func() func([]*sink.Delivery) { return h.offer },
		OnStatusChange: func(all []message.Record) { h.mu.Lock(); defer h.mu.Unlock(); h.changed = append(h.changed, all...) },
		OnFinal:        h.end,
		OnDue:          func(in time.Duration) { h.mu.Lock(); defer h.mu.Unlock(); h.due = append(h.due, in) },
	}
}

// take returns what was heard since the last call.
func (h *Heard) take() (offered []*sink.Delivery, changed []message.Record, due []time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	offered, changed, due = h.offered, h.changed, h.due
	h.offered, h.changed, h.due = nil, nil, nil
	return offered, changed, due
}

// hold has something done within the next transaction that has a callback.
func (h *Heard) hold(within func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.within = within
}
