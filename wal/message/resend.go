package message

import (
	"cmp"
	"fmt"
	"hash/crc32"
	"maps"
	"slices"
	"strings"
	"time"
)

// A resend is a new message (see Record.CopyForResend), and the original keeps its status. The
// status of a failed message therefore does not say whether a later resend has reached the
// recipient. The message's ResendHistory does.
//
// A bulk resend has two modes. Normally it resends only messages that have never reached their
// recipient. A forced resend also includes delivered messages, which helps if the receiver has
// lost its data.

// ResendGroup identifies the messages that carry the same content to the same recipient: an
// original and all of its resends, including resends of resends.
type ResendGroup struct {
	// The ID of the original message or event; see Record.WebhookID.
	OriginalID ID `json:"original_id"`
	// The recipient; empty if the group consists of events.
	To string `json:"to"`
	// Test is set for messages that were submitted with a test API key. They form a separate group,
	// because their simulated delivery does not show whether a real message has arrived.
	Test bool `json:"test"`
}

// ResendGroup returns the group that r belongs to.
func (r *Record) ResendGroup() ResendGroup { return ResendGroup{r.WebhookID(), r.To, r.Test} }

// ResendHistory summarizes the messages of a ResendGroup.
type ResendHistory struct {
	// At least one message is waiting to be sent.
	Pending bool `json:"pending"`
	// At least one message in the group was successful; see Status.IsSuccessful.
	Arrived bool `json:"arrived"`
	// The newest resend, or zero if there is none.
	LastResendID ID `json:"last_resend_id"`
	// LastForcedResendID is the newest forced resend that was successful, or zero if there is none.
	LastForcedResendID ID `json:"last_forced_resend_id"`

	// The newest resend of each kind, or zero. An email counts as arrived here only if the group's
	// recipient is among those who have it.
	ArrivedResendID ID `json:"arrived_resend_id,omitzero"`
	PendingResendID ID `json:"pending_resend_id,omitzero"`
	FailedResendID  ID `json:"failed_resend_id,omitzero"`

	// OriginalArrived means that the group's recipient has the original; see AddOriginal.
	OriginalArrived bool `json:"original_arrived,omitzero"`
	// ByRecipient has, by address, what the resends to several recipients have done for each.
	ByRecipient map[string]ResendHistory `json:"by_recipient,omitzero"`
}

// minForcedResendInterval is the minimum time between a successful forced resend of a message and
// the next forced resend of that message. This interval makes a request for a forced resend safe to
// retry.
const minForcedResendInterval = 24 * time.Hour

// The prefixes of the idempotency keys that bulk resends use. They start with a control character,
// so they cannot collide with clients' keys, which are printable.
const (
	resendKeyPrefix       = "\x01resend "
	forcedResendKeyPrefix = "\x01force "
)

// Add adds r, which must belong to the history's ResendGroup, to the history. It reads only r's ID,
// ResendOf, Status, RecipientStates and IdempotencyKey. Adding a message twice has no further
// effect.
func (h *ResendHistory) Add(r *Record) {
	var added ResendHistory
	if !r.ResendOf.IsZero() {
		added = historyOfResend(r.ID, r.firstRecipientStatus())
		h.addRecipients(r)
	}

	added.Pending, added.Arrived = r.Status.IsPending(), r.Status.IsSuccessful()
	if added.Arrived && strings.HasPrefix(r.IdempotencyKey, forcedResendKeyPrefix) {
		added.LastForcedResendID = r.ID
	}
	h.Merge(added)
}

// Merge adds another history to h, such as the history that another node has found.
func (h *ResendHistory) Merge(other ResendHistory) {
	h.Pending, h.Arrived = h.Pending || other.Pending, h.Arrived || other.Arrived
	h.LastResendID = newerID(h.LastResendID, other.LastResendID)
	h.LastForcedResendID = newerID(h.LastForcedResendID, other.LastForcedResendID)
	h.ArrivedResendID = newerID(h.ArrivedResendID, other.ArrivedResendID)
	h.PendingResendID = newerID(h.PendingResendID, other.PendingResendID)
	h.FailedResendID = newerID(h.FailedResendID, other.FailedResendID)

	h.OriginalArrived = h.OriginalArrived || other.OriginalArrived
	for address, history := range other.ByRecipient {
		h.mergeRecipient(address, history)
	}
}

// AddOriginal is Add for the group's first message, and also sets OriginalArrived. An email that
// has reached only other recipients does not count as arrived.
func (h *ResendHistory) AddOriginal(r *Record) {
	h.OriginalArrived = r.firstRecipientStatus().IsSuccessful()
	h.Pending, h.Arrived = h.Pending || r.Status.IsPending(), h.Arrived || h.OriginalArrived
}

func (h *ResendHistory) addRecipients(resend *Record) {
	for i, recipient := range resend.RecipientStates {
		h.mergeRecipient(recipient.Address, historyOfResend(resend.ID, resend.RecipientStatus(i)))
	}
}

func (h *ResendHistory) mergeRecipient(address string, other ResendHistory) {
	if h.ByRecipient == nil {
		h.ByRecipient = map[string]ResendHistory{}
	}
	merged := h.ByRecipient[address]
	merged.Merge(other)
	h.ByRecipient[address] = merged
}

func historyOfResend(id ID, status Status) ResendHistory {
	h := ResendHistory{LastResendID: id}
	switch {
	case status.IsSuccessful():
		h.Arrived, h.ArrivedResendID = true, id
	case status.IsPending():
		h.Pending, h.PendingResendID = true, id
	case status.IsFailure():
		h.FailedResendID = id
	}
	return h
}

// firstRecipientStatus returns the status of r for the recipient of its ResendGroup.
func (r *Record) firstRecipientStatus() Status {
	if r.Status.IsSuccessful() && len(r.RecipientStates) > 0 {
		return r.RecipientStatus(0)
	}
	return r.Status
}

// DependsOnOriginal reports whether there are resends, and none has arrived or still may.
func (h *ResendHistory) DependsOnOriginal() bool {
	return !h.LastResendID.IsZero() && h.ArrivedResendID.IsZero() && !h.Pending
}

// EndsInFailure reports whether r, a failed message of the history's group, stands for the whole
// group: nothing has arrived, nothing is pending, and no later message has failed.
func (h *ResendHistory) EndsInFailure(r *Record) bool {
	hasArrived := h.OriginalArrived || !h.ArrivedResendID.IsZero()
	return !hasArrived && !h.Pending && (h.FailedResendID.IsZero() || h.FailedResendID == r.ID)
}

// Resends holds the histories of several groups. A group without resends may be missing.
type Resends map[ResendGroup]ResendHistory

// OfRecipient returns the history of the recipient at index i of r.RecipientStates: that of their
// own copies, and of the copies to everyone.
func (all Resends) OfRecipient(r *Record, i int) ResendHistory {
	h := all[r.RecipientResendGroup(i)]
	h.Merge(all[r.ResendGroup()].ByRecipient[r.RecipientStates[i].Address])
	return h
}

// ResendGroups returns the groups that tell what became of r: its own, those of an event's
// deliveries, and one for each recipient that an email has missed. A pending message has none.
func (r *Record) ResendGroups() (groups []ResendGroup) {
	for i := range r.Deliveries {
		groups = append(groups, r.Deliveries[i].ResendGroups()...)
	}
	if r.Status.IsPending() || r.StoredAt.IsZero() || r.To == "" {
		return groups
	}

	groups = append(groups, r.ResendGroup())
	for _, i := range r.MissedRecipients() {
		groups = append(groups, r.RecipientResendGroup(i))
	}
	return groups
}

// MissedRecipients returns the indexes of the RecipientStates that a finished email has not
// reached, provided that it has reached others.
func (r *Record) MissedRecipients() (missed []int) {
	for i := range r.RecipientStates {
		if !r.RecipientStatus(i).IsSuccessful() {
			missed = append(missed, i)
		}
	}
	if r.Status.IsPending() || len(missed) == len(r.RecipientStates) {
		return nil
	}
	return missed
}

// RecipientResendGroup returns the group of the copies that ForRecipient(i) leads to.
func (r *Record) RecipientResendGroup(i int) ResendGroup {
	return ResendGroup{r.WebhookID(), r.RecipientStates[i].Address, r.Test}
}

// ForRecipient returns r's message, addressed only to the recipient at index i of RecipientStates.
// That recipient stays in To, CC or BCC. r must have its content.
func (r *Record) ForRecipient(i int) Message {
	m, parts := r.Message, *r.Parts
	address, toCount := r.Recipients()[i], len(r.ToAddresses())
	parts.To, parts.CC, parts.BCC = []string{}, nil, nil
	switch {
	case i < toCount:
		parts.To = []string{address}
	case i < toCount+len(r.Parts.CC):
		parts.CC = []string{address}
	default:
		parts.BCC = []string{address}
	}

	parts.DisplayNames = maps.Clone(parts.DisplayNames)
	maps.DeleteFunc(parts.DisplayNames, func(other, _ string) bool {
		return other != address && other != parts.ReplyTo
	})

	// The email goes to the address as the client wrote it. To is normalized, because a list of
	// messages has only that form with which to find the copy.
	m.To, m.Parts = r.RecipientStates[i].Address, &parts
	return m
}

func newerID(a, b ID) ID { return slices.MaxFunc([]ID{a, b}, ID.Compare) }

// NeedsResend reports whether a bulk resend must send the group's content again.
func (h *ResendHistory) NeedsResend(isForced bool, now time.Time) bool {
	switch {
	case h.Pending:
		return false
	case isForced:
		return h.LastForcedResendID.IsZero() ||
			now.Sub(h.LastForcedResendID.Time()) >= minForcedResendInterval
	}
	return !h.Arrived
}

// SetResendIdempotencyKey sets the idempotency key of m, a copy that a bulk resend has made. source
// is the ID of the message that was copied. h is the resend history that the caller used to decide
// on the resend. The key is derived from the ID of the last resend in h, or from source if h has
// none.
//
// A resend appears in the history only once it has reached the store, so two requests may both
// decide to resend the same message. Both see the same history and derive the same key, so only one
// of them creates a copy. Once that copy is in the history, later requests derive a different key.
// They can therefore resend the message again if the copy fails.
func (m *Message) SetResendIdempotencyKey(source ID, h *ResendHistory, isForced bool) {
	prefix, predecessor := resendKeyPrefix, cmp.Or(h.LastResendID, source)
	if isForced {
		prefix = forcedResendKeyPrefix
	}
	if m.Test {
		prefix += "test "
	}
	if m.IsReply() { // source may already have a copy in another group, for an earlier callback URL
		prefix += fmt.Sprintf("%08x ", crc32.ChecksumIEEE([]byte(m.To)))
	}
	m.IdempotencyKey, m.Fingerprint = prefix+predecessor.String(), Fingerprint(predecessor)
}
