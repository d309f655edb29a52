package message

import (
	"cmp"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"
	"time"
)

// A resend is a new message (see Record.CopyForResend), and the original keeps its status. The
// status of a failed message therefore does not say whether a later resend has reached the
// recipient. A bulk resend finds that out from the message's ResendHistory.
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
// ResendOf, Status and IdempotencyKey. Adding a message twice has no further effect.
func (h *ResendHistory) Add(r *Record) {
	added := ResendHistory{Pending: r.Status.IsPending(), Arrived: r.Status.IsSuccessful()}
	if !r.ResendOf.IsZero() {
		added.LastResendID = r.ID
	}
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
