package message

import (
	"fmt"
	"strings"
	"time"
	"unsafe"
)

// Record is a message with its ID and its state: all that is known of it.
type Record struct {
	ID  ID
	Seq uint64 // dense number of acceptance on its node, from 1

	// Accepted is the time of acceptance. If Wall is 0, that is the time in the ID. The two differ
	// only after the wall clock was set back, as IDs never go back. Only the log knows Node.
	Accepted ClockReading

	Message
	State

	// Destination is where the message is delivered to, as far as that can be slow or dead by
	// itself: SERVICE, or SERVICE/ENDPOINT, in up to 500 bytes. Empty means that nothing is sent,
	// or that it is not known yet.
	Destination string
	// Age is how old the message was when it was offered to the store, on the timeline of its node.
	// Its delay and its end are counted from it.
	Age time.Duration
	// Deliveries are those of an event, where somebody has asked for it alone. Logs and stores keep
	// them apart.
	Deliveries []Record
}

// AcceptedAt returns the time of acceptance, by the wall clock at that time.
func (r *Record) AcceptedAt() time.Time {
	if r.Accepted.Wall == 0 {
		return r.ID.Time()
	}
	return r.Accepted.Time()
}

// scheduledDelay returns how long after its acceptance the message may first be sent.
func (r *Record) scheduledDelay() time.Duration {
	if r.SendAt.IsZero() {
		return 0
	}
	return max(r.SendAt.Sub(r.AcceptedAt()), 0)
}

// ExpiresAt returns when the message expires, by the wall clock at its acceptance. Zero means
// never.
func (r *Record) ExpiresAt() time.Time {
	if r.TTL == 0 {
		return time.Time{}
	}
	return r.AcceptedAt().Add(r.scheduledDelay() + r.TTL)
}

// RemainingDelay returns how long after it was offered to the store the message may first be sent; 0 means
// at once.
func (r *Record) RemainingDelay() time.Duration { return max(0, r.scheduledDelay()-r.Age) }

// RemainingTTL returns how long the message had until its end when it was offered to the store. left is
// negative if the message had expired; ok is false if it never does.
func (r *Record) RemainingTTL() (remaining time.Duration, ok bool) {
	if r.TTL == 0 {
		return 0, false
	}
	return r.scheduledDelay() + r.TTL - r.Age, true
}

// IsFinal is State.Ended, and true for a message that was sent if its channel SentIsFinal.
func (r *Record) IsFinal() bool { return r.State.IsFinal() || r.isFinalAsSent() }

// isFinalAsSent is false for a test message, which goes on to delivered.
func (r *Record) isFinalAsSent() bool { return r.Status == Sent && r.Channel.SentIsFinal() && !r.Test }

// AwaitsReport is State.Awaited, where a report is sure to come.
func (r *Record) AwaitsReport() bool { return r.State.AwaitsReport() && r.Channel.HasDeliveryReports() }

// IsImmutable reports whether the message keeps its status for ever. If a provider has taken it, or may
// have, this is only so when there is nothing left to report, or no time. The documentation of the
// statuses is in httpapi/openapi.yaml.
func (r *Record) IsImmutable(now time.Time) bool {
	reportWindow := r.Channel.traits().reportWindow
	switch {
	case r.Status.IsPending():
		return false
	case r.Test, reportWindow == 0:
		return r.Status != Sent || r.isFinalAsSent() // others go on to delivered
	case len(reachableFrom[r.Status]) == 0, r.Status == Delivered && !r.Channel.HasDeliveryReports():
		return true
	case r.Status == Undelivered && r.sentExactlyOnce():
		return true
	}
	lastHandoff := r.SentAt
	for _, a := range r.Attempts {
		if a.mayHaveReachedProvider() && a.At.After(lastHandoff) {
			lastHandoff = a.At
		}
	}
	if r.DeliveredAt.After(lastHandoff) { // reported before the attempt was recorded
		lastHandoff = r.DeliveredAt
	}
	return now.Sub(lastHandoff) >= reportWindow
}

// MergeReport returns the state of the message after what a report says (Report.State) is merged into it
// now. A final status stays.
func (r *Record) MergeReport(report State, now time.Time) State {
	s := r.Merge(report)
	if s.Status != r.Status && r.IsImmutable(now) {
		return r.State
	}
	return s
}

// Tombstone returns what is left of a record that nobody may read any more: its number, so that no
// audit misses it. It belongs to no account.
func (r *Record) Tombstone() Record {
	return Record{
		ID:       r.ID,
		Seq:      r.Seq,
		Accepted: r.Accepted,
		State:    State{Status: Stored, StoredAt: r.StoredAt},
		Message: Message{
			Channel:    r.Channel,
			Priority:   r.Priority,
			Test:       r.Test,
			IsCallback: r.IsCallback,
			EventID:    r.EventID,
		},
	}
}

// Entry is a record as the log keeps it: with its ID and number, and otherwise encoded.
type Entry struct {
	ID       ID
	Seq      uint64
	Accepted ClockReading
	Payload  []byte // Message.Append; it does not change
	Progress []byte // State.Append; empty means still accepted
}

// Record decodes the entry. The message's strings are parts of the payload, as copies would take as
// much memory again for everything that waits. Whoever keeps a string for longer than the message
// must copy it: otherwise the whole payload stays in memory. The account is a copy, as it is kept
// in so many places.
func (e Entry) Record() (Record, error) {
	r := Record{ID: e.ID, Seq: e.Seq, Accepted: e.Accepted, State: State{Status: Accepted}}
	var err error
	payload := unsafe.String(unsafe.SliceData(e.Payload), len(e.Payload))
	if r.Message, err = decodeString(payload); err != nil {
		return Record{}, fmt.Errorf("decode message %s: %w", e.ID, err)
	}
	r.Account = strings.Clone(r.Account)
	if len(e.Progress) > 0 {
		if r.State, err = DecodeState(e.Progress); err != nil {
			return Record{}, fmt.Errorf("decode state of message %s: %w", e.ID, err)
		}
	}
	return r, nil
}

// Receipt is a log's answer for one message.
type Receipt struct {
	ID           ID
	Seq          uint64
	AcceptedAt   time.Time // by the wall clock of then, in UTC
	Replayed     bool      // the ID is of an earlier message with the same idempotency key
	Unreplicated bool      // the message is on this machine only, although it should be on two
	Err          error     // why the message was not taken; nil means it is durable
}
