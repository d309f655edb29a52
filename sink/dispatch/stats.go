package dispatch

import (
	"time"

	"forebay/wal/message"
)

// Stats are the figures of a channel, as the status shows them. The dispatcher leaves Rate,
// Breaker, DueLater and Mailbox to the appliance, which also counts in Queued what is only on disk.
type Stats struct {
	Name string  `json:"name"` // of the channel, or of the sender
	Rate float64 `json:"rate"` // sent a second, lately
	// Breaker is closed, half-open or open; for webhook, the worst state of its hosts.
	Breaker  string `json:"breaker"`
	Queued   int    `json:"queued"` // due now
	InFlight int    `json:"in_flight"`
	DueLater int    `json:"deferred"` // scheduled, or to be tried again later
	Sent     uint64 `json:"sent"`     // since the start
	Failed   uint64 `json:"failed"`   // since the start, without those that are tried again
	// Stopped says why it has stopped by itself, in the words of the service.
	Stopped string `json:"stop_reason,omitzero"`
	// Mailbox says why the mailbox for e-mails that come back can't be read.
	Mailbox string `json:"mailbox_error,omitzero"`
	// ThrottledUntil is when the service wants messages again; zero means that it does now.
	ThrottledUntil time.Time `json:"throttled_until,omitzero"`
	// Rejections lists up to 50 accounts and domains whose messages the provider mostly rejects.
	Rejections []Rejections `json:"rejections,omitzero"`
}

// Stats returns the current figures of the channels that are on, without that of test messages.
func (d *Dispatcher) Stats() []Stats {
	d.mu.Lock()
	defer d.mu.Unlock()
	all := make([]Stats, 0, len(d.channels))
	for _, c := range d.channels {
		if c.name == Test || !c.on() {
			continue
		}
		s := Stats{
			Name:     c.name,
			InFlight: c.calls(),
			Queued:   c.memory.waiting(),
			Sent:     c.sent,
			Failed:   c.failed,
			Stopped:  c.gates.FatalReason(c.name),

			Rejections: c.history.report(c.name, time.Now()),
		}
		if c.pace.until.After(time.Now()) {
			s.ThrottledUntil = c.pace.until
		}
		all = append(all, s)
	}
	return all
}

// Unrecorded returns how many attempts have ended without the store knowing it yet.
func (d *Dispatcher) Unrecorded() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.unrecorded
}

// Sending returns the messages that are being sent now and that the query selects. The store has
// them as queued.
func (d *Dispatcher) Sending(q *message.Query) (ids []message.ID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for id, i := range d.items {
		if i.phase == sending && q.Matches(&i.Record) {
			ids = append(ids, id)
		}
	}
	return ids
}
