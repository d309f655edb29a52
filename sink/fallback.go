package sink

import (
	"maps"
	"slices"
	"time"

	"forebay/wal/message"
)

// FallbackChange is a decision about the fallback of First that the store has yet to apply.
type FallbackChange struct {
	First    *message.Record
	Decision message.FallbackDecision
}

// NextState returns what the decision makes of the fallback's stored state.
func (c FallbackChange) NextState(s message.State) (_ message.State, hasChanged bool) {
	return c.First.NextFallbackState(c.Decision, s, time.Now())
}

// decideFallback adds one rule to message.Record.DecideFallback: the fallback of a critical message
// does not wait for a provider that is down or has rejected it. The first message stays pending, so
// that the circuit breaker gets its probes. If the provider recovers in time, both messages arrive.
//
// The rule applies when the first message is stored, becomes due, or has had an attempt. Messages
// that are already queued when the breaker opens are not revisited.
//
// Other priorities wait, or a short outage would send a whole campaign by its costlier channel.
func (e *SideEffects) decideFallback(first *message.Record) message.FallbackDecision {
	isDue := first.Status.IsPending() && first.Status != message.Scheduled
	if !isDue || first.Priority != message.Critical {
		return first.DecideFallback()
	}

	router := e.Hooks.Router
	if isRejectedByAllProviders(first) || (router != nil && router.IsProviderDown(first)) {
		return message.SendFallback
	}
	return first.DecideFallback()
}

// isRejectedByAllProviders reports whether a critical message has been rejected, for a reason other
// than its recipient or throttling, and has no fallback provider left to try.
//
// After such a rejection, the dispatcher moves a critical message to the next available provider
// without delay. The message waits for a retry only if there is none, or if it is back at its own.
func isRejectedByAllProviders(r *message.Record) bool {
	if r.Test || r.HoldReason != HoldReasonRetry || r.Error == nil || len(r.Attempts) == 0 {
		return false
	}

	// After an accepted attempt, the error is that of a deferred recipient, or of a report that the
	// dispatcher has yet to handle.
	last := r.Attempts[len(r.Attempts)-1]
	isRejection := last.Outcome != OutcomeSent.String() && last.ChannelCode != ""
	return isRejection && r.Error.Category != "recipient" && r.Error.Category != "throttle"
}

// collectFallback handles a change to a message that has a fallback message. If first is being
// inserted, it returns the fallback's record, to which it has applied first's decision.
func (e *SideEffects) collectFallback(
	first *message.Record, previous *message.State,
) []message.Record {
	decision := e.decideFallback(first)
	if previous.Status != message.Accepted || first.Fallback == nil {
		before := message.Record{Message: first.Message, State: *previous}
		if decision != before.DecideFallback() {
			e.FallbackChanges = append(e.FallbackChanges, FallbackChange{first, decision})
		}
		return nil
	}
	f := first.FallbackRecord()
	accepted := f.State
	f.Destination, f.StoredAt = e.Hooks.Router.Destination(&f.Message), first.StoredAt
	// Even an overdue fallback starts as scheduled, so that it meets the suppression list.
	f.State = scheduledFor(f.State, f.SendAt)
	f.TrackRecipients()
	f.State, _ = first.NextFallbackState(decision, f.State, first.StoredAt)
	e.collectUsage(&f, &accepted)
	return []message.Record{f}
}

// AddWaitsForFirstMessages corrects the time to send of the critical fallbacks that the transaction
// has changed. If no provider accepted the first message, the recipient has waited because of
// Forebay or its providers, so the time counts from when the first was due. Otherwise the phone may
// have been off, which operators can do nothing about.
//
// readEnvelopes returns those of the given messages that it finds. It is called only if needed.
func (e *SideEffects) AddWaitsForFirstMessages(
	readEnvelopes func([]message.ID) ([]message.Record, error),
) error {
	if len(e.criticalFallbacks) == 0 {
		return nil
	}
	outcomesByFirstID := map[message.ID][]*DeliveryOutcome{}
	for _, i := range e.criticalFallbacks {
		c := &e.outcomeChanges[i]
		id := c.Record.ID.Prev()
		outcomesByFirstID[id] = append(outcomesByFirstID[id], &c.Before, &c.After)
	}
	e.criticalFallbacks = nil
	firsts, err := readEnvelopes(slices.Collect(maps.Keys(outcomesByFirstID)))
	for i := range firsts {
		for _, o := range outcomesByFirstID[firsts[i].ID] {
			if o.Status.IsSuccessful() && !firsts[i].WasAcceptedBefore(o.At) {
				o.Duration = timeSinceDue(&firsts[i], o.At)
			}
		}
	}
	return err
}

// staysUnusedFallback reports whether r is a fallback message that has not been queued, even after
// this change. Such a change counts only as usage.
func staysUnusedFallback(r *message.Record, previous *message.State) bool {
	return r.IsFallback && previous.Status == message.Scheduled &&
		(r.Status == message.Scheduled || r.Status == message.Canceled)
}
