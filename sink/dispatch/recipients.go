package dispatch

import (
	"slices"

	"forebay/sink"
	"forebay/wal/message"
)

// retryDeferredRecipients queues an email again if the provider has accepted it for only some of
// the recipients that can still get it. Such an attempt has made progress, so it does not count
// toward MaxAttempts or lengthen the backoff: a relay may take only a few recipients at a time.
//
// If the others never get the email, the store turns its failure into the status "sent"; see
// message.State.Merge.
func (r retryRules) retryDeferredRecipients(c *sink.DeliveryChange, result sink.SendResult) {
	i := slices.IndexFunc(result.RecipientStates,
		func(s message.RecipientState) bool { return s.Status.IsPending() })
	if i < 0 {
		return
	}
	c.State.Error = result.RecipientStates[i].Error
	c.State.Attempts[len(c.State.Attempts)-1].Number = attemptsUsed(&c.Record.State)
	scheduleRetry(c, sink.HoldReasonRetry, max(r.backoff(1), result.RetryAfter), 0)
}

// setRecipientStates replaces the recipients' states of a picked entry, if it has any.
func (d *Dispatcher) setRecipientStates(entry *cacheEntry, states []message.RecipientState) {
	if len(entry.Record.RecipientStates) == 0 {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	entry.Delivery = new(*entry.Delivery)
	entry.Record.RecipientStates = states
}
