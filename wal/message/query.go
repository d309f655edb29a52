package message

import (
	"bytes"
	"errors"
	"fmt"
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
		q.To != "" && !q.reaches(&r.Message),
		q.ClientRef != "" && r.ClientRef != q.ClientRef,
		q.Contains != "" && !q.isPartOf(r.ClientRef) && !q.isPartOf(r.To),
		q.Submitted && r.Derived(),
		q.NoCallbacks && r.Callback,
		!q.Event.IsZero() && r.Event != q.Event,
		!q.AcceptedAfter.IsZero() && r.ID.Time().Before(q.AcceptedAfter),
		!q.AcceptedBefore.IsZero() && !r.ID.Time().Before(q.AcceptedBefore),
		!q.Before.IsZero() && r.ID.Compare(q.Before) >= 0:
		return false
	}
	return true
}

func (q *Query) isPartOf(text string) bool {
	return strings.Contains(strings.ToLower(text), strings.ToLower(q.Contains))
}

func (q *Query) reaches(m *Message) bool {
	if !q.Copied {
		return strings.EqualFold(m.To, q.To)
	}
	if m.Parts == nil {
		return false
	}
	same := func(to string) bool { return strings.EqualFold(to, q.To) }
	return slices.ContainsFunc(m.Parts.CC, same) || slices.ContainsFunc(m.Parts.BCC, same)
}

// Span returns the IDs to which the query's times, its cursor and its event restrict it: first ≤ id
// < below.
func (q *Query) Span() (first, below ID) {
	if !q.AcceptedAfter.IsZero() {
		first = FirstID(q.AcceptedAfter)
	}
	below = ID(bytes.Repeat([]byte{0xff}, len(below)))
	if !q.AcceptedBefore.IsZero() {
		below = FirstID(q.AcceptedBefore)
	}
	if !q.Before.IsZero() && q.Before.Compare(below) < 0 {
		below = q.Before
	}
	if !q.Event.IsZero() {
		from, to := q.Event.family()
		first = slices.MaxFunc([]ID{first, from}, ID.Compare)
		below = slices.MinFunc([]ID{below, to}, ID.Compare)
	}
	return first, below
}

type Page struct {
	Records []Record
	// Next is the Before of the next page; zero means there is none. Otherwise a page may have
	// fewer records than the limit, even none, as the search for matching ones stops after a while.
	Next ID
	// Unanswered are nodes that did not say in time which messages they have.
	Unanswered []uint16 `json:",omitzero"`
}

// Receipt is a log's answer for one message.
type Receipt struct {
	ID         ID
	Seq        uint64
	AcceptedAt time.Time // by the wall clock of then, in UTC
	Replayed   bool      // the ID is of an earlier message with the same idempotency key
	Alone      bool      // the message is on this machine only, although it should be on two
	Err        error     // why the message was not taken; nil means it is durable
}

// What the log, the stores and the API tell each other of a message, wrapped or not.
var (
	ErrNotFound    = errors.New("there is no such message")
	ErrInProgress  = errors.New("a message with this idempotency key is being written")
	ErrKeyMismatch = errors.New("the idempotency key belongs to a message with another payload")
	ErrTooLarge    = errors.New("the message does not fit one record of the log")
	ErrFull        = errors.New("the log's disk limit is reached")
	ErrListFull    = errors.New("the suppression list is full")
	ErrClosed      = errors.New("the log is closed")
	ErrUnavailable = errors.New("it cannot be done now")

	ErrUnknownKey   = errors.New("unknown key") // or revoked
	ErrOtherAccount = errors.New("the key is for another account")
	// ErrBusy, ErrStalled and ErrUnanswered are ErrUnavailable, too.
	ErrBusy    = fmt.Errorf("too much is asked of the store at once: %w", ErrUnavailable)
	ErrStalled = fmt.Errorf("the disk does not answer, "+
		"and nothing is taken until it does: %w", ErrUnavailable)
	ErrUnanswered = fmt.Errorf("the log's disk did not answer in time: "+
		"whether the message was taken is not known: %w", ErrUnavailable)
)

// Suppression is an entry of an account's list of addresses to which nothing is sent.
type Suppression struct {
	Account string    `json:"-"`
	Address string    `json:"address"`    // in the form of ListedAs
	Reason  string    `json:"reason"`     // one of Reasons; empty takes the address off the list
	At      time.Time `json:"created_at"` // when it came on the list; kept to the second
}

// Why an address is on a list. Some are codes of failures, too.
const (
	Bounced      = "bounce"
	Complained   = "complaint"
	Unsubscribed = "unsubscribe" // does not stop critical messages, nor replace another reason
	Manual       = "manual"
)

var Reasons = []string{Bounced, Complained, Unsubscribed, Manual} // all of them

// ListedAs returns the form in which lists have an address. It is empty if that is neither an
// e-mail address nor a phone number.
func ListedAs(address string) string {
	if CheckPhone(address) == "" {
		return address
	}
	address, _, _ = ParseEmail(address)
	return strings.ToLower(address)
}

// Listed returns the addresses that the message goes to, as lists have them.
func (m *Message) Listed() (all []string) {
	if !m.Channel.Suppresses() {
		return nil
	}
	all = []string{m.To}
	if m.Parts != nil {
		all = slices.Concat(all, m.Parts.CC, m.Parts.BCC)
	}
	for i, address := range all {
		if isASCII(address) && !strings.HasPrefix(address, `"`) {
			all[i] = strings.ToLower(address) // it was checked when the message was accepted
		} else {
			all[i] = ListedAs(address)
		}
	}
	return all
}

// Suppress ends the message, as an address that it goes to is on the list. Critical messages ignore
// an unsubscription.
func (r *Record) Suppress(l Suppression) {
	if l.Reason != Unsubscribed || r.Priority != Critical {
		r.State = r.State.Canceled()
		r.Status, r.FailedAt = Suppressed, time.Now().UTC().Truncate(time.Millisecond)
		r.Error = &Failure{Code: "suppressed", Category: "recipient",
			Message: l.Address + " is on the account's suppression list (" + l.Reason + ")."}
	}
}

// ends are the codes of failures that put the recipient on the account's list.
var ends = map[string]string{
	Bounced:             Bounced,
	"invalid_recipient": Bounced,
	Complained:          Complained,
	"opted_out":         Unsubscribed,
}

// Suppression returns what the end of a message adds to its account's list; nothing if it has no
// reason. If several recipients were refused together, nobody knows which one it was.
func (r *Record) Suppression() Suppression {
	f := r.Error
	if f == nil || f.Retryable || ends[f.Code] == "" || r.Test {
		return Suppression{}
	}
	if r.Status == Undelivered || r.Status == Failed && r.Recipients() == 1 {
		return Suppression{r.Account, ListedAs(r.To), ends[f.Code], time.Now()}
	}
	return Suppression{}
}
