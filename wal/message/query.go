package message

import (
	"bytes"
	"slices"
	"strings"
	"time"
)

// Query selects messages that have left the log, newest first. Zero fields do not restrict.
type Query struct {
	Account        string // empty means every account (operators only)
	Status         Status
	At             time.Time // the time for which Status is asked, see State.StatusAt
	Channel        Channel
	To             string // in lower or upper case
	Copied         bool   // To gets a copy (cc, bcc), instead of the message itself
	ClientRef      string
	Contains       string // a part of ClientRef or To, in lower or upper case; no index has it
	NoCallbacks    bool
	Submitted      bool      // only messages that clients have submitted: see Message.Derived
	Event          ID        // only deliveries of this event
	AcceptedAfter  time.Time // inclusive; by the time in the ID, as records are sorted by it
	AcceptedBefore time.Time // exclusive
	Before         ID        // keyset cursor: only messages older than this one
	Limit          int       // 1–1000
	Outline        bool      // records come without what they say, see Message.Outline
}

// Matches reports whether the query selects the record, whatever its limit.
func (q *Query) Matches(r *Record) bool {
	switch {
	case q.Account != "" && r.Account != q.Account,
		q.Status != 0 && r.StatusAt(q.At) != q.Status,
		q.Channel != 0 && r.Channel != q.Channel,
		q.To != "" && !q.matchesRecipient(&r.Message),
		q.ClientRef != "" && r.ClientRef != q.ClientRef,
		q.Contains != "" && !q.matchesSubstring(r.ClientRef) && !q.matchesSubstring(r.To),
		q.Submitted && r.IsDerived(),
		q.NoCallbacks && r.IsCallback,
		!q.Event.IsZero() && r.EventID != q.Event,
		!q.AcceptedAfter.IsZero() && r.ID.Time().Before(q.AcceptedAfter),
		!q.AcceptedBefore.IsZero() && !r.ID.Time().Before(q.AcceptedBefore),
		!q.Before.IsZero() && r.ID.Compare(q.Before) >= 0:
		return false
	}
	return true
}

func (q *Query) matchesSubstring(text string) bool {
	return strings.Contains(strings.ToLower(text), strings.ToLower(q.Contains))
}

func (q *Query) matchesRecipient(m *Message) bool {
	if !q.Copied {
		return strings.EqualFold(m.To, q.To)
	}
	if m.Parts == nil {
		return false
	}
	isRecipient := func(to string) bool { return strings.EqualFold(to, q.To) }
	return slices.ContainsFunc(m.Parts.CC, isRecipient) || slices.ContainsFunc(m.Parts.BCC, isRecipient)
}

// IDRange returns the IDs to which the query's times, its cursor and its event restrict it: first ≤ id
// < below.
func (q *Query) IDRange() (first, end ID) {
	if !q.AcceptedAfter.IsZero() {
		first = MinIDAt(q.AcceptedAfter)
	}
	end = ID(bytes.Repeat([]byte{0xff}, len(end)))
	if !q.AcceptedBefore.IsZero() {
		end = MinIDAt(q.AcceptedBefore)
	}
	if !q.Before.IsZero() && q.Before.Compare(end) < 0 {
		end = q.Before
	}
	if !q.Event.IsZero() {
		from, to := q.Event.eventIDRange()
		first = slices.MaxFunc([]ID{first, from}, ID.Compare)
		end = slices.MinFunc([]ID{end, to}, ID.Compare)
	}
	return first, end
}

type Page struct {
	Records []Record
	// Next is the Before of the next page; zero means there is none. Otherwise a page may have
	// fewer records than the limit, even none, as the search for matching ones stops after a while.
	Next ID
	// Unanswered are nodes that did not say in time which messages they have.
	Unanswered []uint16 `json:",omitzero"`
}
