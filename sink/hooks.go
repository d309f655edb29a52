package sink

import (
	"time"

	"forebay/wal/message"
)

// StoreHooks are the components that a store calls when it changes messages. Their methods must
// return quickly. Both fields are nil in command-line tools, which deliver no messages.
type StoreHooks struct {
	Router   Router
	Listener StoreListener
}

// Router addresses the messages and deliveries that a store creates.
type Router interface {
	// NewCallback returns a callback message (account, destination and payload) that reports
	// r's status, or nil if no callback was requested for r.
	//
	// NewCallback runs inside the transaction that changes the status. It may run more than
	// once, and must not call the store.
	NewCallback(r *message.Record) *message.Record
	// Destination computes a message's Record.Destination. The store discards the
	// destination once the message is sent, and calls this method if the destination is needed again
	// later.
	Destination(*message.Message) string
	// IsProviderDown reports whether r's provider is known to be down or stopped, and no fallback
	// provider can take r. Like NewCallback, it runs inside a transaction.
	IsProviderDown(r *message.Record) bool
	// IsAccountDeleted reports whether an account is known to have been deleted. Like NewCallback,
	// it runs inside a transaction.
	IsAccountDeleted(account string) bool
	// ProviderOptOut returns the entry of message.ProvidersAccount that records an opt-out of r's
	// recipient at r's provider, or the zero value if that provider has no fallback. Like NewCallback,
	// it runs inside a transaction.
	ProviderOptOut(r *message.Record) message.Suppression
}

// DeliveryListener learns when a store has deliveries (messages to be sent). The dispatcher
// implements it.
type DeliveryListener interface {
	// BeginDeliveryHandoff lets the store hand new deliveries directly to the dispatcher, so that
	// the dispatcher does not have to read them from the store. A handoff has two steps:
	//
	//   - First, the store calls BeginDeliveryHandoff before the deliveries become visible in a
	//     queue that this process owns.
	//   - Then the store calls the returned function exactly once. After the deliveries are
	//     durable, it passes those that can be sent immediately. It may also pass no deliveries.
	//
	// The database's response to the commit can be delayed. Before the second step, the dispatcher
	// may therefore already have found the deliveries in the store, sent them and recorded the
	// results.
	BeginDeliveryHandoff() func([]*Delivery)
	// OnDeliveriesDue notifies the dispatcher that a newly inserted delivery becomes due after
	// delay. The dispatcher needs this notification because the delivery did not exist yet when
	// Queue.MarkDueDeliveriesReady last reported the next due time.
	OnDeliveriesDue(delay time.Duration)
	// RequestRescan asks the dispatcher to check the store again, for one of two reasons:
	//   - The result of Queue.Ownership has changed.
	//   - The store may have deliveries that no handoff has passed on, for example because the
	//     database's response to a commit was lost.
	RequestRescan()
}

// StoreListener learns of a store's changes. The methods whose names start with "On" run only after
// the change is durable.
type StoreListener interface {
	DeliveryListener
	// WakeQueueOwner is called after a delivery in a queue of the given node, which may be this
	// one, has got an earlier due time.
	WakeQueueOwner(node uint16)
	// OnStatusChange receives the records whose status has changed. It must neither modify nor
	// retain them.
	OnStatusChange([]*message.Record)
	// OnMessageFinal is called once for each message. The call happens either when the message gets
	// a final status, or when the store stops expecting delivery reports for the message.
	OnMessageFinal(*message.Record)
	// OnDeliveryOutcomes receives the messages that were sent or have failed, and those for
	// which that is no longer true. It must neither modify nor retain the records.
	OnDeliveryOutcomes([]OutcomeChange)
	// OnArrivalChanges must neither modify nor retain the records.
	OnArrivalChanges([]ArrivalChange)
}

// RequestRescan calls DeliveryListener.RequestRescan, if there is a listener.
func (h *StoreHooks) RequestRescan() {
	if h.Listener != nil {
		h.Listener.RequestRescan()
	}
}

// BuildCallbacksAndDeliveries returns the new messages that result from a change to the record r.
// The "before" argument is r's state prior to the change. The caller stores the new messages in the
// transaction that changes r.
//
// If r is a newly stored event, the new messages are the event's deliveries, one per endpoint.
// Otherwise they are r's status callbacks, and their IDs contain the given node ID.
//
// If a message skips the status "sent", a callback for "sent" is still created. The start of an
// attempt causes no callback, and neither does an attempt that will be retried. Messages that are
// themselves callbacks or event deliveries never have callbacks.
func (h *StoreHooks) BuildCallbacksAndDeliveries(
	r *message.Record, before *message.State, node uint16,
) (derivedRecords []message.Record) {
	if r.IsEvent() && r.Status == message.Stored {
		return h.fanOutEvent(r)
	}
	isAttemptTransition := r.Status == message.Sending || (before.Status == message.Sending && r.Status.IsPending())
	if h.Router == nil || r.IsAutoGenerated() || isAttemptTransition || !StatusChanged(before, &r.State) {
		return nil
	}
	addCallback := func(r *message.Record) {
		callback := h.Router.NewCallback(r)
		if callback == nil {
			return
		}
		now := time.Now().UTC().Truncate(time.Millisecond)
		callback.ID, callback.Seq, callback.IsCallback = message.RandomID(now, node, callback.Priority), 0, true
		callback.State = message.State{Status: message.Queued, StoredAt: now}
		derivedRecords = append(derivedRecords, *callback)
	}
	if before.Status.IsPending() && message.Sent.CanEventuallyBecome(r.Status) {
		addCallback(reconstructSentRecord(r))
	}
	addCallback(r)
	return derivedRecords
}

// fanOutEvent fans an event out into one message per endpoint, each in its initial state.
func (h *StoreHooks) fanOutEvent(event *message.Record) []message.Record {
	deliveries := event.EndpointDeliveries()
	for i := range deliveries {
		d := &deliveries[i]
		d.Destination = h.Router.Destination(&d.Message)
		d.State = InitialStoredState(d, event.StoredAt)
	}
	return deliveries
}

// MergeReport is like message.Record.MergeReport, but a retryable failure ends the message of a
// deleted account. Its retry would go to the default provider, and so have another sender.
//
// If the result is pending and r is not, the store must apply the suppression list to it.
func (h *StoreHooks) MergeReport(r *message.Record, report message.State) message.State {
	merged := r.MergeReport(report, time.Now())
	isRequeued := merged.Status.IsPending() && !r.Status.IsPending()
	if !isRequeued || h.Router == nil || !h.Router.IsAccountDeleted(r.Account) {
		return merged
	}

	report.Status = message.Undelivered
	return r.MergeReport(report, time.Now())
}

// minRedeliveryDelay is the minimum delay before a message is sent again. It applies when a
// provider has accepted the message but later reports a retryable failure.
const minRedeliveryDelay = 10 * time.Millisecond

// PrepareRedelivery prepares a message for another attempt. It is used when a provider has accepted
// the message but later reports a retryable failure. PrepareRedelivery sets Destination, SendAt and
// TTL so that the new delivery is due at NextAttemptAt and keeps the original expiry time.
func (h *StoreHooks) PrepareRedelivery(r message.Record) message.Record {
	r.Destination, r.AgeSinceAcceptance = h.Router.Destination(&r.Message), time.Since(r.AcceptedAt())
	if r.CurrentProvider != "" { // the reported error concerns that provider
		r.Destination = ParseRoute(r.Destination).DestinationAt(r.CurrentProvider)
	}
	remainingTTL, hasTTL := r.RemainingTTL()
	if r.SendAt = r.NextAttemptAt; time.Until(r.SendAt) < minRedeliveryDelay {
		r.SendAt = time.Now().Add(minRedeliveryDelay)
	}
	if hasTTL {
		r.TTL = max(remainingTTL-r.RemainingDelay(), time.Millisecond)
	}
	return r
}

// StatusChanged reports whether the status differs between before and after. It also returns true
// if the status is the same but the message has become final, which happens when Forebay stops
// waiting for a delivery report.
func StatusChanged(before, after *message.State) bool {
	return before.Status != after.Status || (!before.IsFinal() && after.IsFinal())
}

// reconstructSentRecord reconstructs the record that r was when its status was message.Sent.
func reconstructSentRecord(r *message.Record) *message.Record {
	sentRecord := new(*r)
	sentRecord.Status, sentRecord.Error = message.Sent, nil
	sentRecord.DeliveredAt, sentRecord.ReadAt, sentRecord.FailedAt = time.Time{}, time.Time{}, time.Time{}
	if r.SentAt.IsZero() {
		// The report precedes the record of its attempt. Without a time, "sent" would look final.
		sentRecord.SentAt = time.Now().UTC().Truncate(time.Millisecond)
	}
	return sentRecord
}
