package message

import (
	"cmp"
	"slices"
	"strings"
	"time"
)

// State is the mutable part of a message: its status and delivery history. The timestamp of a
// status that has not been reached is zero. To add a field, see optionalField.
type State struct {
	Status        Status
	StoredAt      time.Time
	ScheduledAt   time.Time
	SentAt        time.Time
	DeliveredAt   time.Time
	ReadAt        time.Time
	FailedAt      time.Time
	NextAttemptAt time.Time
	HoldReason    string
	Hold          *RateLimitHoldDetails // details for HoldReason; not stored
	HoldCause     string                // explanation of HoldReason for operators; not stored
	// ProviderID is the provider's ID for the message. See UnprefixedProviderID.
	ProviderID  string
	DuplicateOf ID
	Error       *Failure
	Attempts    []Attempt
	// MaybeSent means that an attempt may have reached the receiver or provider, although the
	// status does not say so. Either the outcome of an attempt is unknown, or a crash or a database
	// failover may have lost the record of an attempt. The flag is never cleared.
	MaybeSent bool
	// RecipientStates has an element for each of Message.Recipients, or none; see
	// Record.TrackRecipients. Copies of a State share the slice, so it is never modified in place.
	RecipientStates []RecipientState `since:"2" number:"1"`
	// ReportExpectation is decided by the provider that has or may have accepted the message.
	ReportExpectation ReportExpectation `since:"2" number:"2"`
	// CurrentProvider is the provider that the message has reached. It is set when the message
	// moves to a fallback, which then makes all further attempts, and when an HTTP provider has or
	// may have accepted a live message. A STOP applies to the accounts whose messages name it.
	CurrentProvider string `since:"2" number:"3"`
	// Pricing is nil until a report has it. Copies of a State share it, so it is never modified.
	Pricing *Pricing `since:"4" number:"4"`
}

// Pricing says which of its rates a provider applies to a message, in the provider's own terms.
// All of its fields may be shown to clients.
type Pricing struct {
	Billable bool   `json:"billable"`
	Category string `json:"category,omitzero"`
	Type     string `json:"type,omitzero"`
}

// ReportExpectation says whether a message's provider sends a delivery report for it.
type ReportExpectation int

// The numbers are written to disk. When states are merged, the higher value wins.
const (
	ReportDependsOnChannel ReportExpectation = 0 // see Channel.HasDeliveryReports
	ReportNotExpected      ReportExpectation = 1
	ReportExpected         ReportExpectation = 2
)

// Attempt records one attempt to deliver a message.
type Attempt struct {
	Number      int           `json:"n"`
	At          time.Time     `json:"at"`
	Outcome     string        `json:"outcome"`
	ChannelCode string        `json:"channel_code,omitempty"`
	Duration    time.Duration `json:"duration_ns"`
	// Cause is the raw error text from the provider or the operating system. Only operators see it.
	Cause string `json:"cause,omitempty"`
	// Response is the beginning of the provider's or receiver's response, and is visible to the
	// account. Older attempts may lose their Response; see MaxAttemptTextBytes. Response is deleted
	// together with the message's content, because a response may echo that content.
	Response string `json:"response,omitempty"`
	// IsResponsePrivate means that Response may come from a host in channels.webhook.allow_cidrs.
	// Portal links must not see such a response. The flag belongs to the attempt, because the
	// endpoint's URL, the host's address and the setting can all change later.
	IsResponsePrivate bool `json:"private,omitzero"`
}

// mayHaveReachedProvider reports whether this attempt handed the message to the provider, or may
// have done so.
func (a *Attempt) mayHaveReachedProvider() bool {
	return a.Outcome == "sent" || a.Outcome == "unknown"
}

// MaxAttemptTextBytes limits the total size of the Response and Cause fields of a message's
// attempts. The most recent attempts keep their text. The limit is large enough for any single
// attempt. The account pays for this space when the message is accepted (see
// Message.EstimatedStoreSize), so no response can make the account exceed its storage quota.
const MaxAttemptTextBytes = 1536

// DropOldAttemptText clears the Response and Cause of the oldest attempts, until the remaining text
// fits in MaxAttemptTextBytes.
func DropOldAttemptText(attempts []Attempt) {
	textBytes := 0
	for i, a := range slices.Backward(attempts) {
		textBytes += len(a.Response) + len(a.Cause)
		if textBytes > MaxAttemptTextBytes {
			attempts[i].Response, attempts[i].Cause = "", ""
		}
	}
}

// Failure describes why a message was not delivered. All of its fields may be shown to clients.
type Failure struct {
	Code string `json:"code"` // stable code defined by Forebay
	// Category says where the cause lies. httpapi/openapi.yaml lists the values.
	Category    string `json:"category"`
	Retryable   bool   `json:"retryable"`
	ChannelCode string `json:"channel_code,omitempty"` // the provider's own code
	Message     string `json:"message,omitempty"`
}

// RateLimitHoldDetails describes the limit that delays a queued message: either a rate limit or a
// limit on retries.
type RateLimitHoldDetails struct {
	// "recipient", "destination", "account" or "provider"
	LimitScope        string `json:"scope"`
	RequestsPerMinute int    `json:"per_minute"` // requests per minute currently allowed
}

// CodeNoDeliveryReport is the Failure code of a message that was sent but never got a delivery
// report.
const CodeNoDeliveryReport = "no_report"

// UnprefixedProviderID returns the message ID exactly as the provider issued it. In a State or a
// Report, the ID may be prefixed with the provider's name and a space, so that a report from one
// provider can never match another provider's message.
func UnprefixedProviderID(id string) string { return id[strings.LastIndexByte(id, ' ')+1:] }

// StatusAt returns the message's status at time t, which must not be earlier than the time when s
// was written. A scheduled message counts as queued once its send time has passed, even if the
// store has not recorded the change yet. If t is zero, StatusAt returns s.Status.
func (s *State) StatusAt(t time.Time) Status {
	if s.Status == Scheduled && !t.Before(s.ScheduledAt) {
		return Queued
	}
	return s.Status
}

// AsOf returns a copy of s with the status that StatusAt returns for time t.
func (s State) AsOf(t time.Time) State {
	if status := s.StatusAt(t); status != s.Status {
		s.Status, s.HoldReason, s.NextAttemptAt = status, "", time.Time{}
	}
	return s
}

// IsFinal reports whether Forebay has finished processing the message. That is true in two cases:
//   - The message's status is final.
//   - The message was sent, and either the wait for a delivery report has timed out or the provider
//     is known to send none.
func (s *State) IsFinal() bool {
	return s.Status.IsFinal() || (s.Status == Sent && s.ReportExpectation == ReportNotExpected) ||
		(s.Status == Sent && s.Error != nil && s.Error.Code == CodeNoDeliveryReport)
}

// AwaitsDeliveryReport reports whether the message was sent and is still waiting for a delivery
// report.
func (s *State) AwaitsDeliveryReport() bool {
	return s.Status == Sent && s.Error == nil && !s.SentAt.IsZero()
}

// wasRetriedAfterResponse reports whether an attempt was retried after a response such as 503,
// which does not prove that an HTTP provider has not sent the message.
func (s *State) wasRetriedAfterResponse() bool {
	return slices.ContainsFunc(s.Attempts, func(a Attempt) bool {
		return a.Outcome == "temporary_failure" && a.ChannelCode != ""
	})
}

// PartlySentSuffix ends the ChannelCode of an attempt in which an HTTP provider accepted only some
// parts of a long SMS.
const PartlySentSuffix = " partial"

// wasSentOnlyInPart reports whether the provider has accepted some parts of the message, and is not
// known to have accepted all of them in another attempt.
func (s *State) wasSentOnlyInPart() bool {
	return !s.lastAttemptSucceeded() && slices.ContainsFunc(s.Attempts, func(a Attempt) bool {
		return strings.HasSuffix(a.ChannelCode, PartlySentSuffix)
	})
}

// WithReportTimeoutError returns the state of a sent message after the wait for its delivery report
// has timed out.
func (s State) WithReportTimeoutError() State {
	s.Error = &Failure{Code: CodeNoDeliveryReport, Category: "provider",
		Message: "the provider accepted the message but never sent a delivery report"}
	return s
}

// HasAttempts reports whether delivery has been attempted at least once.
func (s *State) HasAttempts() bool { return len(s.Attempts) > 0 }

// EndedMaybeSent reports whether the message was canceled, expired or failed, but may have been
// sent nevertheless. The result is the API field maybe_sent.
func (s *State) EndedMaybeSent() bool {
	return s.MaybeSent && (s.Status == Canceled || s.Status == Expired || s.Status == Failed)
}

// AsCanceled returns the state of the message after it is canceled.
func (s State) AsCanceled() State {
	s.Status, s.HoldReason, s.NextAttemptAt, s.Error = Canceled, "", time.Time{}, nil
	s.MaybeSent = s.MaybeSent || slices.ContainsFunc(s.RecipientStates, RecipientState.wasSent)
	return s
}

// MarkDuplicate marks the message as a duplicate, so that it is never sent. original is the ID of
// another message with the same idempotency key. Duplicates can arise when two nodes accept the
// same key concurrently. If the two payloads differ, MarkDuplicate also records an error in s, so
// that the client learns of the mismatch.
func (s *State) MarkDuplicate(original ID, samePayload bool) {
	s.Status, s.DuplicateOf = Duplicate, original
	if !samePayload {
		s.Error = &Failure{Code: codeIdempotencyMismatch, Category: "validation",
			Message: "the idempotency key was already used for a different message, which was " +
				"accepted on another node"}
	}
}

const codeIdempotencyMismatch = "idempotency_mismatch"

// IsSecondID reports whether the message is a duplicate with the same payload as DuplicateOf, so
// that its ID stands for that message.
func (s *State) IsSecondID() bool {
	return s.Status == Duplicate && (s.Error == nil || s.Error.Code != codeIdempotencyMismatch)
}

// WithoutAttemptResponses returns a copy of the state with the Response of every attempt cleared.
func (s State) WithoutAttemptResponses() State {
	s.Attempts = slices.Clone(s.Attempts)
	for i := range s.Attempts {
		s.Attempts[i].Response = ""
	}
	return s
}

// Merge applies update to the known state s and returns the result. The status either advances
// according to reachableStatuses or stays the same. A duplicate or out-of-order update never moves
// the status back, but still fills in missing fields, such as a timestamp or the provider's ID.
// Merge is idempotent.
//
// A message that is retried passes through the pending statuses (see Status.IsPending) more than
// once. If s and update both have a pending status, the state with more attempts counts as newer.
// If they have the same number of attempts, update counts as newer. Updates with a pending status
// must therefore come from a single source, in order. Delivery reports may arrive in any order.
//
// The states of an email's recipients advance one by one, and can override the status of update.
// For example, an email that expires after it has reached one recipient becomes Sent.
func (s State) Merge(update State) State {
	// A tombstone has the status Stored. A late outcome or report must not add data to it.
	if !update.Status.Valid() || s.Status == Stored {
		return s
	}
	switch {
	case update.Status == Queued && update.ProviderID != "" && update.ProviderID == s.ProviderID &&
		s.AwaitsDeliveryReport() && len(s.RecipientStates) == 0:
		return s.withRetryScheduled(update)
	case update.Status == Sent && len(update.Attempts) == 0 && s.Status.IsPending() &&
		s.lastHandoffSucceeded():
		// Ignore this "sent" report, because it is out of date. The provider accepted the
		// message, yet the message is pending again. That means that the provider has already
		// reported a later failure, and the message is waiting for a retry.
		return s
	}

	updateAdvancesState := s.Status.CanEventuallyBecome(update.Status) || !s.Status.Valid()
	if s.Status.IsPending() && update.Status.IsPending() {
		updateAdvancesState = (updateAdvancesState || s.Status == update.Status) &&
			len(update.Attempts) >= len(s.Attempts)
	}

	merged := s
	if updateAdvancesState {
		merged.Status, merged.Error = update.Status, update.Error
		merged.NextAttemptAt, merged.HoldReason = update.NextAttemptAt, update.HoldReason
	} else if update.Status == Sent && s.Status == Sent && s.Error == nil && update.IsFinal() {
		// The status stays Sent. The update records that no delivery report arrived in time.
		merged.Error = update.Error
	}

	if !merged.Status.IsPending() {
		merged.NextAttemptAt, merged.HoldReason = time.Time{}, ""
	}
	if merged.Status == Delivered || merged.Status == Read ||
		(merged.Status == Sent && !merged.IsFinal()) {
		merged.Error = nil // the message has been sent, so any error is from an earlier attempt
	}

	merged.fillMissingFields(update)
	if merged.Status == Delivered || merged.Status == Read {
		merged.FailedAt = time.Time{}
	}

	// After a failover, an email that was sent can be stored again as a duplicate. Usage counts the
	// recipients, so its late outcome would have them billed twice.
	if s.Status != Duplicate {
		merged.RecipientStates = mergeRecipientStates(s.RecipientStates, update.RecipientStates)
		merged.reconcileWithRecipients(s.Status)
	}
	return merged
}

// lastAttemptSucceeded reports whether the provider accepted the message in the last recorded
// attempt.
func (s State) lastAttemptSucceeded() bool {
	n := len(s.Attempts)
	return n > 0 && s.Attempts[n-1].Outcome == "sent"
}

// lostResponseTolerance allows for the error of a provider's clock. It is half the time for which
// the retry after a lost response waits for a report.
const lostResponseTolerance = 15 * time.Second

// LastAttemptWasAccepted is like lastAttemptSucceeded, but also true if the response was lost and a
// report has since said that the attempt was accepted. A later SentAt belongs to a retry that has
// not been recorded yet.
func (s *State) LastAttemptWasAccepted() bool {
	if len(s.Attempts) == 0 {
		return false
	}
	last := &s.Attempts[len(s.Attempts)-1]
	return last.Outcome == "sent" || (last.Outcome == "unknown" && s.Status == Sent &&
		s.SentAt.Before(last.At.Add(last.Duration+lostResponseTolerance)))
}

// lastHandoffSucceeded is like lastAttemptSucceeded, but ignores the attempts that were rejected.
func (s State) lastHandoffSucceeded() bool {
	for _, a := range slices.Backward(s.Attempts) {
		if a.mayHaveReachedProvider() {
			return a.Outcome == "sent"
		}
	}
	return false
}

// withRetryScheduled returns the new state of a message that the provider accepted but later
// reported as failed for a transient reason. The message is due at once, so that the dispatcher
// decides whether and when to retry it.
//
// Merge recognizes such a report by two properties: its status is Queued, and its ProviderID
// matches the message's ProviderID. When Forebay itself sets the status Queued, the update has no
// ProviderID. A report about an earlier attempt has a different ProviderID.
func (s State) withRetryScheduled(reportedState State) State {
	if s.LastAttemptWasAccepted() && !s.lastAttemptSucceeded() {
		// The dispatcher handles a reported error only after an accepted attempt.
		s.Attempts = slices.Clone(s.Attempts)
		last := &s.Attempts[len(s.Attempts)-1]
		last.Outcome, last.Cause = "sent", ""
	}
	s.Status, s.Error, s.HoldReason = Queued, reportedState.Error, "retry"
	s.ProviderID, s.SentAt, s.MaybeSent = "", time.Time{}, true
	return s
}

// statusTimes returns pointers to the state's per-status timestamps.
func (s *State) statusTimes() [6]*time.Time {
	return [...]*time.Time{
		&s.StoredAt, &s.ScheduledAt, &s.SentAt, &s.DeliveredAt, &s.ReadAt, &s.FailedAt,
	}
}

// fillMissingFields fills in the timestamps and IDs that are unset in s, by copying them from
// update. It also replaces s.Attempts with update.Attempts if update.Attempts is newer.
func (s *State) fillMissingFields(update State) {
	updateTimes := update.statusTimes()
	for i, statusTime := range s.statusTimes() {
		if statusTime.IsZero() {
			*statusTime = *updateTimes[i]
		}
	}
	s.ProviderID = cmp.Or(s.ProviderID, update.ProviderID)
	s.DuplicateOf = cmp.Or(s.DuplicateOf, update.DuplicateOf)
	s.MaybeSent = s.MaybeSent || update.MaybeSent
	s.ReportExpectation = max(s.ReportExpectation, update.ReportExpectation)
	s.CurrentProvider = cmp.Or(update.CurrentProvider, s.CurrentProvider)
	// Meta charges on delivery, so a late "sent" must not replace that price.
	if s.Pricing == nil || update.Status == s.Status || update.Status == Delivered {
		s.Pricing = cmp.Or(update.Pricing, s.Pricing)
	}
	if hasNewerAttempts(update.Attempts, s.Attempts) {
		s.Attempts = update.Attempts
	}
}

// hasNewerAttempts compares two versions of a message's attempt list, and reports whether incoming
// is more recent than knownAttempts. The longer list is the more recent one. Lists of equal length
// can still differ, because old attempts are dropped as new ones are added. The time of the last
// attempt then decides.
func hasNewerAttempts(incoming, knownAttempts []Attempt) bool {
	n := len(incoming)
	if n != len(knownAttempts) {
		return n > len(knownAttempts)
	}
	return n > 0 && incoming[n-1].At.After(knownAttempts[n-1].At)
}

// Equivalent reports whether two states have the same encoding. Times are therefore compared with
// millisecond precision.
func (s *State) Equivalent(other *State) bool {
	var a, b [256]byte // large enough to avoid an allocation in most cases
	return string(s.AppendEncoded(a[:0])) == string(other.AppendEncoded(b[:0]))
}

// CancelCounts counts the messages that an operation has canceled.
type CancelCounts struct {
	Canceled  int `json:"canceled"`
	MaybeSent int `json:"maybe_sent"` // how many of the canceled messages may have been sent
}

// Count counts a message with the state s if the message is canceled.
func (c *CancelCounts) Count(s *State) {
	if s.Status != Canceled {
		return
	}
	c.Canceled++
	if s.MaybeSent {
		c.MaybeSent++
	}
}

// Add adds other to c.
func (c *CancelCounts) Add(other CancelCounts) {
	c.Canceled += other.Canceled
	c.MaybeSent += other.MaybeSent
}
