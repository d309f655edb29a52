package message

import (
	"fmt"
	"slices"
)

// Status is a message's stage in its lifecycle. The statuses are documented in
// httpapi/openapi.yaml.
type Status uint8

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

// Valid reports whether s is one of the defined statuses.
func (s Status) Valid() bool { return s >= Accepted && s <= Suppressed }

// StatusNames returns the names of all statuses.
func StatusNames() []string { return slices.Clone(statusNames[Accepted:]) }

// ParseStatus returns the status with the given name, and false if there is none.
func ParseStatus(name string) (Status, bool) {
	i := max(slices.Index(statusNames[:], name), 0)
	return Status(i), i > 0
}

// reachableStatuses maps each status to all statuses that a message can reach from there, in any
// number of steps. A delivery report may make a message skip intermediate statuses, but only to a
// status that this table allows.
var reachableStatuses = map[Status][]Status{
	Accepted:  append([]Status{Scheduled, Stored}, statusesReachableFromSending...),
	Scheduled: statusesReachableFromSending,
	Queued:    statusesReachableFromSending,
	// Sending can lead back to Queued, because a message is queued again for a retry.
	Sending:   statusesReachableFromSending,
	Sent:      {Delivered, Read, Undelivered},
	Delivered: {Read},
	// A message that Forebay gave up on may still have arrived, if the provider's response was lost
	// or late. A report of successful delivery therefore overrides the failure statuses below.
	Undelivered: {Delivered, Read},
	Failed:      {Delivered, Read},
	Canceled:    {Delivered, Read},
	Expired:     {Delivered, Read},
	Suppressed:  {Delivered, Read},
}

var statusesReachableFromSending = []Status{
	Queued, Sending, Sent, Delivered, Read, Undelivered, Failed,
	Rejected, Canceled, Expired, Duplicate, Suppressed,
}

// CanEventuallyBecome reports whether a message with status s can reach target in one or more
// steps.
func (s Status) CanEventuallyBecome(target Status) bool {
	return slices.Contains(reachableStatuses[s], target)
}

// IsFinal reports whether Forebay has finished processing a message with this status. A late
// delivery report may still change the status.
func (s Status) IsFinal() bool { return !s.IsPending() && s != Sent }

// IsPending reports whether the status is Accepted, Scheduled, Queued or Sending. A message can
// move back and forth between pending statuses.
func (s Status) IsPending() bool { return (s >= Accepted && s <= Sending) || s == Scheduled }

// IsSuccessful reports whether the status is Sent, Delivered, Read or Stored.
func (s Status) IsSuccessful() bool {
	return s == Sent || s == Delivered || s == Read || s == Stored
}

// FailureStatuses lists the statuses of a message that should have arrived, and has not.
var FailureStatuses = []Status{Failed, Undelivered, Rejected, Expired, Suppressed}

// IsFailure reports whether the status is one of FailureStatuses.
func (s Status) IsFailure() bool { return slices.Contains(FailureStatuses, s) }
