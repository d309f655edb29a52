package message

import (
	"fmt"
	"slices"
)

type Status uint8 // how far a message has got, in a word

// The statuses. The numbers are written to disk; never renumber them.
const (
	Accepted    Status = 1
	Queued      Status = 2
	Sending     Status = 3
	Sent        Status = 4
	Delivered   Status = 5
	Read        Status = 6
	Undelivered Status = 7
	Failed      Status = 8
	Rejected    Status = 9
	Canceled    Status = 10
	Expired     Status = 11
	Duplicate   Status = 12
	Scheduled   Status = 13
	Stored      Status = 14
	Suppressed  Status = 15
)

var statusNames = [...]string{
	Accepted:    "accepted",
	Queued:      "queued",
	Sending:     "sending",
	Sent:        "sent",
	Delivered:   "delivered",
	Read:        "read",
	Undelivered: "undelivered",
	Failed:      "failed",
	Rejected:    "rejected",
	Canceled:    "canceled",
	Expired:     "expired",
	Duplicate:   "duplicate",
	Scheduled:   "scheduled",
	Stored:      "stored",
	Suppressed:  "suppressed",
}

func (s Status) String() string {
	if s.Valid() {
		return statusNames[s]
	}
	return fmt.Sprintf("status(%d)", uint8(s))
}

func (s Status) Valid() bool { return s >= Accepted && s <= Suppressed }

func ParseStatus(name string) (Status, bool) {
	i := max(slices.Index(statusNames[:], name), 0)
	return Status(i), i > 0
}

// reachableFrom has, for each status, all others that a message may still reach, in however many steps.
// Reports may leave out steps, but never lead where the table does not.
var reachableFrom = map[Status][]Status{
	Accepted:  append([]Status{Scheduled, Stored}, reachableFromSending...),
	Scheduled: reachableFromSending,
	Queued:    reachableFromSending,
	Sending:   reachableFromSending, // a retry is queued again
	Sent:      {Delivered, Read, Undelivered},
	Delivered: {Read},
	// What was given up may have arrived: the answer was lost, or late. A report of delivery is the
	// last word.
	Undelivered: {Delivered, Read},
	Failed:      {Delivered, Read},
	Canceled:    {Delivered, Read},
	Expired:     {Delivered, Read},
	Suppressed:  {Delivered, Read},
}

var reachableFromSending = []Status{Queued, Sending, Sent, Delivered, Read, Undelivered, Failed,
	Rejected, Canceled, Expired, Duplicate, Suppressed}

// CanReach reports whether a message in status s may ever be in status t, over one step or several.
func (s Status) CanReach(target Status) bool { return slices.Contains(reachableFrom[s], target) }

// IsFinal reports whether nothing of ours will change the status any more. A provider's report may.
func (s Status) IsFinal() bool { return !s.IsPending() && s != Sent }

// IsPending reports whether the message is neither sent nor at an end. It may move to and fro between
// such statuses.
func (s Status) IsPending() bool { return s >= Accepted && s <= Sending || s == Scheduled }
