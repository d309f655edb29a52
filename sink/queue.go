package sink

import (
	"context"
	"strings"
	"time"

	"forebay/wal/message"
)

// Queue is the part of a Store that knows what still has to be sent. For each message that is
// neither sent nor at its end, it has one delivery, which changes in the same transaction as the
// message. Both stores are held to sinktest.RunQueueSuite.
//
// Deliveries stand in queues. A queue has one owner: the only process that sends what is in it. In
// PostgreSQL each appliance has a queue, and another one takes it over if its owner falls silent.
//
// The message of a delivery has its text, also if that is an event's. Retention keeps the text of
// an event for as long as one of its deliveries waits.
//
// A delivery is either ready, or due at a certain time. Ready deliveries form flows, in order of
// their ids: see Flow.
//
// If the message of a delivery is gone, or can't be read or changed, the delivery is left out and
// logged. It does not stop what is done with others.
//
// Errors are those of Store. All times are the store's, so the clocks of nodes are never compared.
type Queue interface {
	// Ownership returns what this process owns now. It does not block. The pointer stays the same until
	// something changes.
	Ownership() *Ownership

	// ScanFlows returns up to limit flows that follow after: by account, by destination, and then the
	// one whose deliveries were tried before. If after has neither account nor destination, Scan
	// begins with the first flow of its queue and lane. If there are fewer flows than asked for,
	// these are the last.
	ScanFlows(ctx context.Context, after Flow, limit int) ([]Flow, error)

	// ReadFlows reads on in flows. It returns the deliveries flow by flow, in order of their ids.
	ReadFlows(ctx context.Context, cursors []Cursor) ([]*Delivery, error)

	// PromoteDue makes up to limit deliveries ready whose time has come, in the queues of this process,
	// and returns them. Scheduled messages are queued from then on. next says when the first of the
	// other deliveries will be due: 0 means that it is due already, and a negative time that there
	// is none.
	PromoteDue(ctx context.Context, limit int) (ready []*Delivery, nextDue time.Duration, err error)

	// ListExpired returns up to limit deliveries in the queues of this process whose messages have
	// expired, ready or not. It changes nothing: the dispatcher knows whether an attempt is under
	// way, and records the end.
	ListExpired(ctx context.Context, limit int) ([]*Delivery, error)

	// RecordChanges writes what became of deliveries, in one transaction: the states of their messages,
	// merged with the reports about them; when the deliveries are due again; and the callbacks that
	// follow. A change that the store refuses is recorded alone, without the texts of others. If
	// this process has lost the queue, the due time of the new owner stays. It is harmless to
	// record the same again.
	RecordChanges(ctx context.Context, changes []Change) error

	// FindDelivery returns the delivery of a message and the node that owns its queue, or ErrNotFound if
	// nothing is left to be sent.
	FindDelivery(ctx context.Context, id message.ID) (d *Delivery, node uint16, err error)

	// VisitPending calls visit with all deliveries of an account in the queues of this process, some
	// hundred at a time, ready or not. visit may record what becomes of them.
	VisitPending(ctx context.Context, account string, visit func([]*Delivery) error) error

	// Backlog counts the deliveries by queue and service. If there are more than some 90,000, it
	// may be an estimate.
	Backlog(ctx context.Context) ([]Backlog, error)
}

type QueueID int32 // identifies a queue within a store

// Ownership says what a process may send.
type Ownership struct {
	Queues []QueueID // new deliveries go to the first one; the others were taken over
	// LeaseExpiry is the latest time at which an attempt may begin, on this process's monotonic clock;
	// zero means that there is no limit. After that, another process may have taken the queues
	// over.
	LeaseExpiry time.Time
	Paused      bool // the store was restored from a backup: nothing may be sent until an operator releases it
}

// Flow names the ready deliveries of an account to a destination in a lane of a queue. Those that
// were tried before are a flow of their own, because they may have to wait while others have their
// first try.
type Flow struct {
	Queue       QueueID
	Priority    message.Priority
	Account     string
	Destination string
	IsRetry     bool
}

// Cursor says where to read on in a flow.
type Cursor struct {
	Flow
	After message.ID // zero means from the beginning
	Limit int
}

// Change says what became of a delivery, or that an attempt is about to begin. If a batch has two
// changes of a delivery, the later one counts.
type Change struct {
	// Delivery has the state of the message as it was last read or recorded. If it is out of date,
	// the change costs more. Its destination is the delivery's from now on, if it isn't empty.
	*Delivery
	State      message.State // of the message, from now on
	RetryDelay time.Duration // until the delivery is due again, if the status is open; 0 means that it is ready at once
}

type Backlog struct {
	Queue       QueueID
	OwnerNode   uint16 // that owns the queue
	CreatorNode uint16 // that has made it; another one if the queue was taken over
	Service     string
	Ready       int
	Deferred    int // due at a certain time
}

// ServiceOf returns the service of a destination, which has its own breaker: "whatsapp", "email",
// or "webhook:HOST:PORT" for all endpoints on that host. A destination is written SERVICE or
// SERVICE/ENDPOINT. Those of test messages begin with "test:".
func ServiceOf(destination string) string {
	service, _, _ := strings.Cut(destination, "/")
	return service
}

// StuckMessage is a message that nothing holds, and that doesn't go on.
type StuckMessage struct {
	Kind  string     `json:"kind"`           // one of the below
	ID    message.ID `json:"id,omitzero"`    // there may be more of them
	Since time.Time  `json:"since"`          // when that was noticed
	Cause string     `json:"cause,omitzero"` // the store's error
}

// The values of Stuck.Kind.
const (
	StuckUnsent     = "unsent"     // it isn't sent
	StuckUnreadable = "unreadable" // messages can't be read from the store
	StuckRejected   = "rejected"   // the store refuses it
)

// Why a message waits (hold_reason).
const (
	HoldBreakerOpen     = "breaker_open"
	HoldThrottled       = "throttled"
	HoldScheduled       = "scheduled"
	HoldRetry           = "retry"
	HoldStoreDown       = "store_down"
	HoldChannelStopped  = "channel_stopped"
	HoldChannelDisabled = "channel_disabled"
	HoldSuspended       = "suspended"
	HoldRetryBudget     = "retry_budget"     // many retries of similar messages were rejected
	HoldInQueue         = "backlog"          // nothing holds it: others come first
	HoldNodeUnreachable = "node_unreachable" // the node that has it does not respond
)
