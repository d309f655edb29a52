package dispatch

import (
	"cmp"
	"strings"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/dispatch/pace"
	"forebay/wal/message"
)

// ChannelStats holds a channel's statistics for the node's status report. The dispatcher fills in
// most fields, and its caller must complete the rest:
//
//   - The caller sets SendRate, BreakerState, DeferredCount, SentCount, FailedCount, Failure,
//     MissingReports and MailboxError.
//   - QueuedCount initially counts only cached deliveries. The caller adds the deliveries that are
//     only in the store.
type ChannelStats struct {
	Name     string  `json:"name"` // name of the channel or provider
	SendRate float64 `json:"rate"` // current send rate, in messages per second
	// Channel is the provider's channel, which the dispatcher leaves to its caller.
	Channel string `json:"channel"`
	// BreakerState is the circuit breaker's state: closed, half-open or open. The webhook channel
	// has one breaker per host and reports the worst of their states.
	BreakerState  string `json:"breaker"`
	QueuedCount   int    `json:"queued"` // ready to be sent now
	InFlightCount int    `json:"in_flight"`
	DeferredCount int    `json:"deferred"` // scheduled, or waiting for a retry
	// SentCount and FailedCount are this provider's part of the cluster's sent and failed messages
	// of the last hour. They come from the store's outcomes, and so include reports and expiry.
	SentCount   int `json:"sent"`
	FailedCount int `json:"failed"`
	// AreCountsPartial means that both are lower bounds, because a node's counts are missing.
	AreCountsPartial bool `json:"counts_partial,omitzero"`
	// AcceptedCount counts the messages and callbacks that this process has sent, for SendRate.
	AcceptedCount uint64 `json:"-"`
	// StopReason is the provider's response that caused the channel to stop sending, such as a
	// rejected login, or to give way to its fallback.
	StopReason string `json:"stop_reason,omitzero"`
	// Fallback is the provider that sends this provider's messages if it is down, or "" if none is
	// available.
	Fallback string `json:"-"`
	// HasUnforcedFallback means that the provider has a fallback, working or not, whose circuit
	// breaker no operator has forced open.
	HasUnforcedFallback bool `json:"-"`
	// MailboxError says why the mailbox that receives bounces cannot be read.
	MailboxError string `json:"mailbox_error,omitzero"`
	// ThrottledUntil is when the provider's cooldown ends; zero if there is no cooldown.
	ThrottledUntil time.Time `json:"throttled_until,omitzero"`
	// Failure is set while the provider's messages do not arrive.
	Failure ProviderFailure `json:"-"`
	// MissingReports is set while the provider's delivery reports do not arrive.
	MissingReports MissingReports `json:"-"`
}

// MissingReports says how many of this node's messages a provider has accepted since its last
// delivery report, and how long ago it accepted the first.
type MissingReports struct {
	Count    int
	Duration time.Duration
}

// ProviderFailure describes the latest failures of a provider.
type ProviderFailure struct {
	Text    string
	Account string // the account's name, if the failures are those of one account among several
}

// Stats returns the current statistics of the enabled channels, excluding sink.TestChannelName.
func (d *Dispatcher) Stats() []ChannelStats {
	d.mu.Lock()
	defer d.mu.Unlock()
	stats := make([]ChannelStats, 0, len(d.channels))
	isUnforced := func(c *channel) bool {
		return c.breakers == nil || c.breakers.Status(c.name).ForcedState != breaker.ForcedOpen
	}
	for _, c := range d.channels {
		if c.name == sink.TestChannelName || !c.isEnabled() {
			continue
		}
		s := ChannelStats{
			Name:          c.name,
			InFlightCount: c.inFlight(),
			QueuedCount:   c.cache.waitingCount(),
			AcceptedCount: c.acceptedCount,
			StopReason:    d.stopReasonLocked(c, time.Now()),
			Fallback:      d.firstAvailableFallbackLocked(c, time.Now()),

			ThrottledUntil:      c.pacer.Health("", time.Now()).CooldownUntil,
			HasUnforcedFallback: d.findFallbackLocked(c, isUnforced) != "",
		}
		stats = append(stats, s)
	}
	return stats
}

// stopReasonLocked returns ChannelStats.StopReason. Refusals count only once a fallback sends
// instead. Otherwise the messages may be at fault, and they show in ChannelStats.Failure.
func (d *Dispatcher) stopReasonLocked(c *channel, now time.Time) string {
	health := c.pacer.Health("", now)
	hasTakenOver := func(f *channel) bool {
		return f.isAvailable(now) && f.lastAcceptedAt().After(health.RefusingSince)
	}
	if health.Refusal != nil && d.findFallbackLocked(c, hasTakenOver) != "" &&
		(c.breakers == nil || c.breakers.Status(c.name).State == "closed") {
		return health.Refusal.Error()
	}
	return c.breakers.FatalFailureReason(c.name)
}

// StoreHoldCause says how the store holds up all deliveries of this node. It returns "" if the
// store does not.
func (d *Dispatcher) StoreHoldCause() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	c := d.nodeCandidateLocked(time.Now())
	for h := range c.holds(stopNode) {
		if h.reason != sink.HoldReasonStoreDown {
			continue
		}
		if h.describe != nil {
			h.describe(c, &h)
		}
		return h.cause
	}
	return ""
}

// Sender is an account at a provider.
type Sender struct{ Provider, Account string }

// ThrottledSenders returns the senders with messages that wait for their first attempt, because the
// provider has throttled others. The value is those messages' own provider, which differs from the
// sender's if they have moved to a fallback.
func (d *Dispatcher) ThrottledSenders() map[Sender]string {
	d.mu.Lock()
	defer d.mu.Unlock()
	senders, now := map[Sender]string{}, time.Now()
	for _, c := range d.channels {
		if c.name == sink.TestChannelName || c.name == message.ChannelWebhook.String() {
			continue
		}
		for _, q := range c.cache.subqueues {
			sender := Sender{c.name, q.Account}
			hasMovedMessages := cmp.Or(senders[sender], c.name) != c.name
			if q.IsRetry || len(q.entries) == 0 || hasMovedMessages {
				continue
			}
			r := c.requestTo(q.destination)
			r.Account = q.Account
			if c.pacer.Wait(pace.LimitThrottle, &r, now).IsCooldown ||
				c.pacer.Wait(pace.LimitRate, &r, now).IsLimited {
				senders[sender] = d.ownProviderOf(&q.entries[0].Record)
			}
		}
	}
	return senders
}

// UnrecordedOutcomeCount returns the number of finished attempts whose outcomes are not in the
// store yet.
func (d *Dispatcher) UnrecordedOutcomeCount() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.unrecordedOutcomeCount
}

// CachedMessagesTo returns the envelopes of the live messages in memory whose To is address. They
// include each message that this process has attempted and whose outcome is not in the store yet.
func (d *Dispatcher) CachedMessagesTo(address string) (envelopes []message.Record) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, entry := range d.resources.entries {
		if entry.Delivery != nil && !entry.Record.Test &&
			strings.EqualFold(entry.Record.To, address) {
			envelopes = append(envelopes, entry.Record.Envelope())
		}
	}
	return envelopes
}

// InFlightIDs returns the IDs of the messages that match q and are being sent now. In the store,
// these messages normally still have the status queued.
func (d *Dispatcher) InFlightIDs(q *message.Query) (ids []message.ID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for id, entry := range d.resources.entries {
		if entry.phase == entryPhaseSending && q.Matches(&entry.Record) {
			ids = append(ids, id)
		}
	}
	return ids
}
