package dispatch

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"forebay/sink"
	"forebay/sink/dispatch/pace"
	"forebay/wal/message"
)

// explain returns the candidate's mainHold with its details.
func (c candidate) explain(effects effect) hold {
	h, isHeld := c.mainHold(effects)
	if h.Delay > 0 && h.Delay != pace.Indefinite {
		h.until = c.now.Add(h.Delay)
	}
	if !isHeld {
		h.reason, h.cause = sink.HoldReasonInQueue, fmt.Sprintf("The message is waiting in the "+
			"queue. %s has %d messages in flight and at least %d waiting.",
			c.channel.name, c.inFlight, c.channel.cache.waitingCount())
	} else if h.describe != nil {
		h.describe(c, &h)
	}
	return h
}

// LiveMessageState returns the current state of a pending message, which may be newer than the
// state in the store. If the message is being sent, the returned state shows that. Otherwise the
// state's HoldReason says what the message is waiting for.
func (d *Dispatcher) LiveMessageState(r *message.Record) message.State {
	now, current := time.Now(), *r
	current.State = r.State.AsOf(now)
	s := current.State

	d.mu.Lock()
	defer d.mu.Unlock()

	key := (&sink.Delivery{Record: current, Queue: unknownQueue}).Subqueue()
	c := d.lookUpCandidateLocked(key, &current, now)
	if c.channel != nil && s.Status == message.Queued {
		s.Attempts = slices.Concat(s.Attempts, c.channel.cache.stalledAttempts(r))
	}

	if entry := d.resources.entries[r.ID]; entry != nil && entry.phase == entryPhaseSending {
		s.Status = message.Sending
		s.HoldReason = ""
		s.NextAttemptAt = time.Time{}
		s.HoldCause = "The message has been in flight since " +
			formatUTC(entry.requestStartedAt) + "."
		return s
	}
	if s.Status != message.Queued && s.Status != message.Scheduled {
		return s
	}

	h := c.explain(anyEffect)
	if h.effect&notDue != 0 && s.Status == message.Queued {
		later := c.explain(anyEffect &^ notDue)
		if later.reason == sink.HoldReasonBreakerOpen && later.until.After(s.NextAttemptAt) {
			h, s.NextAttemptAt = later, later.until // the retry has to wait for the breaker's probe
		}
	}

	s.HoldReason, s.HoldCause, s.Hold = h.reason, h.cause, h.limit
	if !s.NextAttemptAt.After(now) || h.effect&keepInStore != 0 {
		s.NextAttemptAt = h.until
	} else if cause := lastAttempt(&s).Cause; cause != "" {
		s.HoldCause = strings.TrimSpace(s.HoldCause + " Last attempt: " + cause)
	}
	return s
}

// changeForExpiryLocked returns the change for a message whose TTL has elapsed.
func (d *Dispatcher) changeForExpiryLocked(delivery *sink.Delivery) sink.DeliveryChange {
	c := d.lookUpCandidateLocked(delivery.Subqueue(), &delivery.Record, time.Now())
	h, _ := c.mainHold(anyEffect &^ notDue)
	if h.reason == sink.HoldReasonInQueue { // the message's own attempt may have closed the gate
		h.reason = ""
	}
	return newMessageExpiredChange(delivery, h.reason)
}

// formatUTC formats t for display, with an explicit time zone because readers may be in any zone.
func formatUTC(t time.Time) string { return t.UTC().Format("2006-01-02 15:04:05 UTC") }
