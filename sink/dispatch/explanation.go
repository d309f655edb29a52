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

// explanation says why a message waits.
type explanation struct {
	reason string    // one of the sink.HoldReason… constants
	cause  string    // for operators
	until  time.Time // when the wait may end; zero if unknown
	limit  *message.RateLimitHoldDetails
	wait   pace.Wait // the result of the gate's check
}

// explain describes h, which mainHold has returned.
func (c candidate) explain(h hold) explanation {
	if h.gate == nil {
		return explanation{reason: sink.HoldReasonInQueue, cause: fmt.Sprintf(
			"The message is waiting in the queue. %s has %d messages in flight and at least %d "+
				"waiting.", c.channel.name, c.inFlight, c.channel.cache.waitingCount())}
	}
	e := explanation{reason: h.reason, cause: h.cause, wait: h.Wait}
	if h.Delay > 0 && h.Delay != pace.Indefinite {
		e.until = c.now.Add(h.Delay)
	}
	if h.describe != nil {
		h.describe(c, &e)
	}
	return e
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
	h, isHeld := c.mainHold(anyEffect)
	e := c.explain(h)
	s.HoldReason, s.HoldCause, s.Hold = e.reason, e.cause, e.limit
	if !s.NextAttemptAt.After(now) || isHeld && h.effect&keepInStore != 0 {
		s.NextAttemptAt = e.until
	} else if cause := lastAttempt(&s).Cause; cause != "" {
		s.HoldCause = strings.TrimSpace(s.HoldCause + " Last attempt: " + cause)
	}
	return s
}

// changeForExpiryLocked returns the change for a message whose TTL has elapsed.
func (d *Dispatcher) changeForExpiryLocked(delivery *sink.Delivery) sink.DeliveryChange {
	c := d.lookUpCandidateLocked(delivery.Subqueue(), &delivery.Record, time.Now())
	// An attempt that finds its message expired holds a slot, and may close such a gate itself.
	if h, ok := c.mainHold(anyEffect &^ notDue); ok && h.reason != sink.HoldReasonInQueue {
		return newMessageExpiredChange(delivery, c.explain(h).reason)
	}
	return newMessageExpiredChange(delivery, "")
}

// formatUTC formats t for display, with an explicit time zone because readers may be in any zone.
func formatUTC(t time.Time) string { return t.UTC().Format("2006-01-02 15:04:05 UTC") }
