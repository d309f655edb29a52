package dispatch

import (
	"time"

	"forebay/wal/message"
)

// ChannelStats are the figures of a channel, as the status shows them. The dispatcher leaves Rate,
// Breaker, Deferred and Mailbox to the appliance, which also counts in Queued what is only on disk.
type ChannelStats struct {
	Name string  `json:"name"` // of the channel, or of the sender
	Rate float64 `json:"rate"` // sent a second, lately
	// Breaker is closed, half-open or open; for webhook, the worst state of its hosts.
	Breaker  string `json:"breaker"`
	Queued   int    `json:"queued"` // due now
	InFlight int    `json:"in_flight"`
	Deferred int    `json:"deferred"` // scheduled, or to be tried again later
	Sent     uint64 `json:"sent"`     // since the start
	Failed   uint64 `json:"failed"`   // since the start, without those that are tried again
	// StopReason says why it has stopped by itself, in the words of the service.
	StopReason string `json:"stop_reason,omitzero"`
	// MailboxError says why the mailbox for e-mails that come back can't be read.
	MailboxError string `json:"mailbox_error,omitzero"`
	// ThrottledUntil is when the service wants messages again; zero means that it does now.
	ThrottledUntil time.Time `json:"throttled_until,omitzero"`
	// Rejections lists up to 50 accounts and domains whose messages the provider mostly rejects.
	Rejections []RejectionSummary `json:"rejections,omitzero"`
}

// Stats returns the current figures of the channels that are on, without that of test messages.
func (d *Dispatcher) Stats() []ChannelStats {
	d.mu.Lock()
	defer d.mu.Unlock()
	stats := make([]ChannelStats, 0, len(d.channels))
	for _, c := range d.channels {
		if c.name == TestChannel || !c.isEnabled() {
			continue
		}
		s := ChannelStats{
			Name:       c.name,
			InFlight:   c.inFlight(),
			Queued:     c.cache.waitingCount(),
			Sent:       c.sentCount,
			Failed:     c.failedCount,
			StopReason: c.breakers.FatalReason(c.name),

			Rejections: c.history.rejectionSummaries(c.name, time.Now()),
		}
		if c.throttle.cooldownUntil.After(time.Now()) {
			s.ThrottledUntil = c.throttle.cooldownUntil
		}
		stats = append(stats, s)
	}
	return stats
}

// UnrecordedCount returns how many attempts have ended without the store knowing it yet.
func (d *Dispatcher) UnrecordedCount() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.unrecorded
}

// InFlightIDs returns the messages that are being sent now and that the query selects. The store has
// them as queued.
func (d *Dispatcher) InFlightIDs(q *message.Query) (ids []message.ID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for id, entry := range d.entries {
		if entry.phase == phaseSending && q.Matches(&entry.Record) {
			ids = append(ids, id)
		}
	}
	return ids
}
