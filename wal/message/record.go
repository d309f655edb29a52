package message

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
	"unsafe"
)

// Record is a message together with its ID and its current state.
type Record struct {
	ID  ID
	Seq uint64 // sequence number on the accepting node; starts at 1 and has no gaps

	// AcceptanceTime is the time at which the message was accepted, on two clocks.
	//
	// AcceptanceTime.Wall is the wall clock time. If it is 0, the timestamp in the message's ID is
	// used instead. The two normally agree. They differ only after the wall clock was set back,
	// because timestamps in IDs never decrease.
	//
	// AcceptanceTime.Node is the time on the WAL's monotonic clock. It is available only for
	// records read from the WAL.
	AcceptanceTime ClockReading

	Message
	State

	// Destination names where the message is sent, such as a provider or a webhook receiver. Each
	// destination can be slow or down independently of the others. The name has the form SERVICE or
	// SERVICE/ENDPOINT and is at most 500 bytes long. It is empty if the message is never delivered
	// (the archive channel), or if the destination is not yet known.
	Destination string
	// AgeSinceAcceptance is how old the message was when it was passed to the store, measured on
	// the monotonic clock of the node that accepted it. The message's remaining delay and remaining
	// TTL are computed from this age.
	AgeSinceAcceptance time.Duration
	// Deliveries is used only for an event. It holds one message per endpoint, which delivers the
	// event to that endpoint. The stores save these messages as separate records. The field is
	// filled in only when the event is looked up individually.
	Deliveries []Record
	// EventClientRef is the ClientRef of the event that this message delivers. It is not stored,
	// and comes with the event's content; see JoinEvent.
	EventClientRef string `json:"-"`
	// IsContentOmitted means that the message has content that this record lacks; see Envelope.
	// Such a record must be neither sent to its recipient nor inserted into a store.
	IsContentOmitted bool `json:"-"`
}

// AcceptedAt returns the wall clock time at which the message was accepted.
func (r *Record) AcceptedAt() time.Time {
	if r.AcceptanceTime.Wall == 0 {
		return r.ID.Time()
	}
	return r.AcceptanceTime.Time()
}

// MaxScheduleAhead is the longest time between a message's acceptance and its SendAt.
const MaxScheduleAhead = 35 * 24 * time.Hour

// scheduledDelay returns the time between the message's acceptance and its earliest send time.
func (r *Record) scheduledDelay() time.Duration {
	if r.SendAt.IsZero() {
		return 0
	}
	return max(r.SendAt.Sub(r.AcceptedAt()), 0)
}

// ExpiresAt returns when the message expires, based on the wall clock at acceptance. The zero time
// means never.
func (r *Record) ExpiresAt() time.Time {
	if r.TTL == 0 {
		return time.Time{}
	}
	return r.AcceptedAt().Add(r.scheduledDelay() + r.TTL)
}

// RemainingDelay returns how much of the scheduled delay was left when the message was handed to
// the store. Zero means that the message can be sent immediately.
//
// With the status Scheduled, the result is at least a millisecond, the unit in which PostgreSQL is
// given delays. The delivery must start out deferred, because the message is checked against the
// suppression list only when the store marks the delivery as ready.
func (r *Record) RemainingDelay() time.Duration {
	delay := r.scheduledDelay() - r.AgeSinceAcceptance
	if r.Status == Scheduled {
		return max(delay-r.SendAt.Sub(r.DueAt()), time.Millisecond)
	}
	return max(delay, 0)
}

// RemainingTTL returns how much of the message's TTL was left when the message was passed to the
// store. The duration is negative if the message had already expired. ok is false if the message
// never expires.
func (r *Record) RemainingTTL() (remaining time.Duration, ok bool) {
	if r.TTL == 0 {
		return 0, false
	}
	return r.scheduledDelay() + r.TTL - r.AgeSinceAcceptance, true
}

// IsFinal reports whether Forebay has finished processing the message. Unlike State.IsFinal, it is
// also true if the status is Sent and the message's channel has no delivery reports; see
// Channel.SentIsFinal.
func (r *Record) IsFinal() bool { return r.State.IsFinal() || r.isSentAndFinal() }

// isSentAndFinal reports whether the message has the status "sent" and that status is final. A test
// message moves on to "delivered" whatever its channel, unless it has ReportNotExpected.
func (r *Record) isSentAndFinal() bool {
	return r.Status == Sent &&
		((r.Channel.SentIsFinal() && !r.Test) || r.ReportExpectation == ReportNotExpected)
}

// MayBeQueuedAgain reports whether the message is sent, but would be retried after the report of a
// temporary failure. Only WhatsApp has such reports.
func (r *Record) MayBeQueuedAgain() bool {
	return r.Channel == ChannelWhatsApp && !r.Test && r.Status == Sent && !r.IsFinal()
}

// ExpectsReport reports whether the provider that has accepted the message reports on its delivery.
func (r *Record) ExpectsReport() bool {
	return r.ReportExpectation == ReportExpected ||
		(r.ReportExpectation == ReportDependsOnChannel && r.Channel.HasDeliveryReports())
}

// AwaitsReport reports whether the message was sent and is waiting for a delivery report. Unlike
// State.AwaitsDeliveryReport, it returns true only if the providers of the message's channel always
// send delivery reports. It is also true with ReportNotExpected, so that such a message eventually
// leaves PostgreSQL's index of these messages. That causes no callback, because it is final, and
// clients are not shown the error that it gets.
func (r *Record) AwaitsReport() bool {
	return r.State.AwaitsDeliveryReport() && r.Channel.HasDeliveryReports()
}

// reportWindow returns how long after the last attempt a report may change the message's status.
func (r *Record) reportWindow() time.Duration {
	if r.ReportExpectation == ReportNotExpected ||
		(r.Channel.Transport() == ChannelHTTP && r.ReportExpectation != ReportExpected) {
		return 0
	}
	return r.Channel.traits().reportWindow
}

// IsImmutable reports whether the message's status can never change again, unless it was
// suppressed while in flight; see MergeReport.
//
// If the provider has or may have accepted a message, a late delivery report can still change the
// message's status. Such a message becomes immutable when no further report is possible, or when
// the channel's time limit for reports has passed. The statuses are documented in
// httpapi/openapi.yaml.
func (r *Record) IsImmutable(now time.Time) bool {
	reportWindow := r.reportWindow()
	switch {
	case r.Status.IsPending():
		return false
	case r.Test, reportWindow == 0:
		// No delivery report will arrive, because this is a test message or its channel has no
		// reports. The status can still change in only one case: a "sent" message that is not final
		// yet can become "delivered".
		return r.Status != Sent || r.isSentAndFinal()
	case len(reachableStatuses[r.Status]) == 0,
		r.Status == Delivered && !r.Channel.HasDeliveryReports():
		return true
	case r.Status == Undelivered && r.sentExactlyOnce() &&
		(r.Channel.Transport() != ChannelHTTP || !r.wasRetriedAfterResponse()):
		return true
	}

	lastProviderHandoffAt := r.SentAt
	if r.Channel.Transport() == ChannelHTTP && r.Status == Undelivered && r.SentAt.IsZero() {
		// The attempt is not recorded yet, so the report may be about one of several copies.
		lastProviderHandoffAt = r.FailedAt
	}
	for _, a := range r.Attempts {
		if a.mayHaveReachedProvider() && a.At.After(lastProviderHandoffAt) {
			lastProviderHandoffAt = a.At
		}
	}
	// A delivery report can arrive before the attempt that sent the message is recorded.
	// DeliveredAt may therefore be later than every recorded attempt.
	if r.DeliveredAt.After(lastProviderHandoffAt) {
		lastProviderHandoffAt = r.DeliveredAt
	}

	return now.Sub(lastProviderHandoffAt) >= reportWindow
}

// sentExactlyOnce reports whether the provider is known to have received the message exactly once.
func (r *Record) sentExactlyOnce() bool {
	providerHandoffCount := 0
	for _, a := range r.Attempts {
		if a.mayHaveReachedProvider() {
			providerHandoffCount++
		}
		if a.Outcome == "unknown" {
			return false // the attempt may or may not have reached the provider
		}
	}

	// If the last attempt was accepted, MaybeSent stands for an attempt whose record was lost,
	// unless a 5xx response from WhatsApp can account for it.
	hasLostRecord := r.MaybeSent && r.lastAttemptSucceeded() &&
		(r.Channel != ChannelWhatsApp || !r.wasRetriedAfterResponse())
	return providerHandoffCount == 1 && !hasLostRecord
}

// MergeReport merges a delivery report into the message's state, and returns the resulting state.
// The argument report comes from Report.ToPartialState. If the message's status can no longer
// change at time now (see IsImmutable), a report that would change the status, or let it change
// again, is ignored.
func (r *Record) MergeReport(report State, now time.Time) State {
	if r.Channel.Transport() == ChannelHTTP && r.wasSentOnlyInPart() {
		return r.State // the report is about one part, and must not cancel the retry
	}

	explanations := report.Attempts
	report.Attempts = nil
	s := r.State
	if r.Channel.Transport() == ChannelHTTP && r.Status.IsPending() {
		// The report precedes the record of its attempt. Without this, "sent" would be final.
		s.ReportExpectation = ReportExpected
	}
	switch {
	case len(report.RecipientStates) == 0:
		s = s.Merge(report)
	case len(s.RecipientStates) > 0:
		s.RecipientStates = mergeRecipientStates(s.RecipientStates, report.RecipientStates)
		s.DeliveredAt = cmp.Or(s.DeliveredAt, report.DeliveredAt)
		s.reconcileWithRecipients(r.Status)
	}

	// The store suppresses pending messages without knowing which are in flight, so a report can be
	// the first sign of an attempt. Merge lets only a delivery override that status.
	mayHaveBeenInFlight := r.Status == Suppressed && !r.Test &&
		now.Sub(r.FailedAt) < r.Channel.traits().reportWindow
	// A late "sent" changes no status, but its time would start a new wait for reports.
	merged := Record{Message: Message{Channel: r.Channel, Test: r.Test}, State: s}
	changesOutcome := s.Status != r.Status || !merged.IsImmutable(now)
	if changesOutcome && r.IsImmutable(now) && !mayHaveBeenInFlight {
		return r.State
	}

	if i := r.reportedAttempt(report.ProviderID); i >= 0 && len(explanations) > 0 {
		s.Attempts = slices.Clone(s.Attempts)
		if r.Channel == ChannelEmail {
			s.Attempts[i].Cause = CauseBounced
		}
		if r.HasContent() { // a response is deleted with the content
			s.Attempts[i].Response = explanations[0].Response
		}
		DropOldAttemptText(s.Attempts)
	}
	return s
}

// CauseBounced is the stored Cause of an attempt whose Response is the explanation of a bounce. The
// redacted explanation is added when the message is shown, because redacting needs the content.
const CauseBounced = "the email bounced"

// reportedAttempt returns the index of the attempt that a report is about, or -1.
func (r *Record) reportedAttempt(providerID string) int {
	if r.Channel == ChannelEmail {
		// Retries for other recipients may have followed.
		for i, a := range slices.Backward(r.Attempts) {
			if a.mayHaveReachedProvider() {
				return i
			}
		}
	} else if providerID == r.ProviderID && r.LastAttemptWasAccepted() {
		return len(r.Attempts) - 1
	}
	return -1
}

// Tombstone returns the placeholder that replaces an erased record. The placeholder belongs to no
// account. It keeps the sequence number, so that `forebay verify` does not report the message as
// lost.
func (r *Record) Tombstone() Record {
	return Record{
		ID:             r.ID,
		Seq:            r.Seq,
		AcceptanceTime: r.AcceptanceTime,
		State:          State{Status: Stored, StoredAt: r.StoredAt},
		Message: Message{
			Channel:     r.Channel,
			Priority:    r.Priority,
			Test:        r.Test,
			IsCallback:  r.IsCallback,
			IsTestEvent: r.IsTestEvent,
			EventID:     r.EventID,
		},
	}
}

// Entry is a record as the WAL stores it, with the message and its state still encoded.
type Entry struct {
	ID         ID           `json:"id"`
	Seq        uint64       `json:"seq"`
	AcceptedAt ClockReading `json:"accepted_at"`
	// Output of Message.AppendEncoded; immutable.
	Payload []byte `json:"payload"`
	// Output of State.AppendEncoded; empty means the status is Accepted.
	EncodedState []byte `json:"state"`
	// IsQuiet means that the entry should pass the rest of the batch that the WAL returned it in.
	IsQuiet bool `json:"-"`
}

// Record decodes the entry. The message's strings share memory with e.Payload, because copying them
// would double the memory used by pending messages. A string that outlives the message therefore
// keeps the entire payload in memory. The exceptions are the short strings of a large message, and
// the Account field, which often outlives the message.
func (e Entry) Record() (Record, error) {
	r := Record{ID: e.ID, Seq: e.Seq, AcceptanceTime: e.AcceptedAt, State: State{Status: Accepted}}
	var err error
	payload := unsafe.String(unsafe.SliceData(e.Payload), len(e.Payload))
	if r.Message, err = decodeWithoutCopying(payload); err != nil {
		return Record{}, fmt.Errorf("decode message %s: %w", e.ID, err)
	}
	r.Account = strings.Clone(r.Account)
	if len(e.EncodedState) > 0 {
		if r.State, err = DecodeState(e.EncodedState); err != nil {
			return Record{}, fmt.Errorf("decode state of message %s: %w", e.ID, err)
		}
	}
	return r, nil
}

// Receipt is the result of appending one message to the WAL.
type Receipt struct {
	ID                 ID
	Seq                uint64
	AcceptedAt         time.Time // wall clock time of acceptance, in UTC
	IsIdempotentReplay bool      // ID belongs to an earlier message with the same idempotency key
	Unreplicated       bool      // replication is configured, but only this node has the message
	Err                error     // why the append failed; nil means that the message is durable
}
