package sink

import (
	"time"

	"forebay/wal/message"
)

// Following is what follows from a transaction on messages. The store writes Deliveries, Listed and
// Usage in the same transaction, and announces the rest when that is durable.
type Following struct {
	Hooks      *Hooks
	Deliveries []*Delivery           // new ones
	Repeated   bool                  // some were inserted earlier, by a transaction whose answer was lost: these were not offered
	Listed     []message.Suppression // changes of suppression lists
	Usage      map[Usage]int64       // how many more of each kind; negative for a status left
	changed    []message.Record
	ended      []message.Record
}

// Usage is a kind of messages that are counted together. Only what clients have submitted counts,
// without test messages.
type Usage struct {
	Account string
	Day     time.Time // of acceptance, in UTC
	Channel message.Channel
	Status  message.Status
}

func UsageOf(r *message.Record, s message.Status) Usage {
	return Usage{r.Account, r.ID.Time().Truncate(24 * time.Hour), r.Channel, s}
}

// Change notes that r has a new state, and returns the messages that follow (Hooks.Derived). before
// is the state that it had.
func (f *Following) Change(r *message.Record, before *message.State, node uint16) []message.Record {
	if Changed(before, &r.State) {
		f.changed = append(f.changed, *r)
		if l := r.Suppression(); l.Reason != "" {
			f.Listed = append(f.Listed, l)
		}
	}
	if r.Status != before.Status && !r.Test && !r.IsDerived() {
		if f.Usage == nil {
			f.Usage = map[Usage]int64{}
		}
		f.Usage[UsageOf(r, r.Status)]++
		if before.Status != message.Accepted { // which is not counted
			f.Usage[UsageOf(r, before.Status)]--
		}
	}
	old := message.Record{Message: message.Message{Channel: r.Channel, Test: r.Test}, State: *before}
	if !old.IsFinal() && r.IsFinal() {
		f.ended = append(f.ended, *r)
	}
	return f.Hooks.Derived(r, before, node)
}

// Deliver adds a delivery of r to a queue.
func (f *Following) Deliver(r *message.Record, queue QueueID) {
	d := &Delivery{Record: *r, Queue: queue}
	if left, ends := r.RemainingTTL(); ends {
		d.Expires = time.Now().Add(left)
	}
	f.Deliveries = append(f.Deliveries, d)
}

// Announce calls the hooks when everything is durable. offer is what Hooks.Offer has returned, or
// nil.
func (f *Following) Announce(offer func([]*Delivery)) {
	h := f.Hooks
	if h.Changed != nil && len(f.changed) > 0 {
		h.Changed(f.changed)
	}
	for i := range f.ended {
		if h.Ended != nil {
			h.Ended(&f.ended[i])
		}
	}
	var ready []*Delivery
	next := time.Duration(-1)
	for _, d := range f.Deliveries {
		if delay := d.Record.RemainingDelay(); delay == 0 {
			ready = append(ready, d)
		} else if next < 0 || delay < next {
			next = delay
		}
	}
	if offer != nil {
		offer(ready)
	}
	if f.Repeated {
		next = 0
	}
	if h.Due != nil && next >= 0 {
		h.Due(next)
	}
}
