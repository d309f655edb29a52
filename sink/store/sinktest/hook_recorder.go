package sinktest

import (
	"sync"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// HookRecorder records the calls that a store makes to its sink.StoreHooks.
type HookRecorder struct {
	mu                  sync.Mutex // guards the fields below
	handedOff           []*sink.Delivery
	changedRecords      []message.Record
	onDueCallDelays     []time.Duration
	finalHookCountsByID map[message.ID]int // number of OnMessageFinal calls per message
	// Runs in the next store transaction that creates a callback.
	nextTxHook func()
}

func (h *HookRecorder) recordHandoff(deliveries []*sink.Delivery) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.handedOff = append(h.handedOff, deliveries...)
}

// recordOnMessageFinalCall implements StoreListener.OnMessageFinal by counting the calls for each
// message. If the message does not actually have a final status, its call count is set to -1, so
// that checkOnMessageFinalCalls fails.
func (h *HookRecorder) recordOnMessageFinalCall(r *message.Record) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.finalHookCountsByID == nil {
		h.finalHookCountsByID = make(map[message.ID]int)
	}
	h.finalHookCountsByID[r.ID]++
	if !r.IsFinal() {
		h.finalHookCountsByID[r.ID] = -1
	}
}

// Hooks returns the sink.StoreHooks to pass to the store under test. If a message has a callback
// URL, the hooks create a callback for each change of the message's status. The callback's
// destination is that URL.
func (h *HookRecorder) Hooks() sink.StoreHooks {
	return sink.StoreHooks{Router: Router{
		CallbackOf: func(r *message.Record) *message.Record {
			if r.CallbackURL == "" {
				return nil
			}
			h.mu.Lock()
			txHook := h.nextTxHook
			h.nextTxHook = nil
			h.mu.Unlock()
			if txHook != nil {
				txHook()
			}
			return &message.Record{Message: message.Message{Account: r.Account, Channel: message.ChannelWebhook,
				Priority: r.Priority, To: r.CallbackURL,
				Body: r.ID.String() + " " + r.Status.String(), TTL: 72 * time.Hour}, Destination: r.CallbackURL}
		},
	}, Listener: Listener{
		Handoff: func() func([]*sink.Delivery) { return h.recordHandoff },
		StatusChange: func(records []*message.Record) {
			h.mu.Lock()
			defer h.mu.Unlock()
			for _, r := range records {
				h.changedRecords = append(h.changedRecords, *r)
			}
		},
		Final: h.recordOnMessageFinalCall,
		Due: func(delay time.Duration) {
			h.mu.Lock()
			defer h.mu.Unlock()
			h.onDueCallDelays = append(h.onDueCallDelays, delay)
		},
	}}
}

// takeRecordedCalls returns and clears the hook calls recorded since the previous call.
func (h *HookRecorder) takeRecordedCalls() (handedOff []*sink.Delivery, changedRecords []message.Record, dueDelays []time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	handedOff, changedRecords, dueDelays = h.handedOff, h.changedRecords, h.onDueCallDelays
	h.handedOff, h.changedRecords, h.onDueCallDelays = nil, nil, nil
	return handedOff, changedRecords, dueDelays
}

// runInNextTx arranges for fn to run inside the next store transaction that creates a callback.
func (h *HookRecorder) runInNextTx(fn func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.nextTxHook = fn
}
