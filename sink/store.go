package sink

import (
	"context"
	"errors"
	"fmt"
	"time"

	"forebay/sink/retry"
	"forebay/wal/message"
)

// Store persists messages. Both implementations, PostgreSQL and the embedded store, must pass
// sinktest.RunStoreSuite.
//
// All methods are safe for concurrent use, and return when ctx is done. They return ErrNotFound for
// a missing message, and an *UnavailableError if the store is temporarily unavailable and a retry
// may succeed. Any other error indicates an invalid call or a bug.
//
// No method holds more than a small multiple of MaxBatchBytes of stored messages in memory,
// whatever their number and size; sinktest.RunMemorySuite checks that. Only Get, List,
// Queue.ReadSubqueues and Queue.MarkDueDeliveriesReady return content. The other methods work with
// envelopes (see message.Record.Envelope), and may pass envelopes to the StoreHooks.
type Store interface {
	StopFollower

	// Insert stores a batch of records. Each record is stored atomically and durably. Insert
	// returns one InsertResult per record, in order. After an error, some records may have been
	// stored (see ErrPartlyStored and UnavailableError.OutcomeUnknown); retrying the batch is safe.
	//
	// If another message of the same account has claimed a record's idempotency key, the record is
	// stored as a duplicate of that message. This applies only if the two messages were accepted
	// less than Settings.IdempotencyTTL apart. The times at which they are inserted do not matter.
	//
	// If the store rejects a record because of its content, the record is stored with the status
	// failed instead (it is quarantined), without affecting the rest of the batch. If that write is
	// rejected too, the result is InsertRejected. All other records get the state that
	// InitialStoredState returns.
	//
	// If a new record has a Destination and its status is not final, a delivery is queued for it:
	// see Queue. A new event is stored together with one message per endpoint, and each of those
	// messages gets its own delivery: see message.Record.EndpointDeliveries. The same goes for a
	// new record and its fallback message, unless the record is quarantined.
	//
	// If a record has IsContentOmitted, nothing is stored, and the error is ErrContentOmitted.
	Insert(ctx context.Context, batch []message.Record) ([]InsertResult, error)

	// ApplyReports merges providers' delivery reports into the messages that the reports are about.
	// Reports may arrive in any order and more than once. Invalid reports are ignored.
	//
	// A report may name a provider ID that the store does not have yet. Such a report is kept for
	// at least UnmatchedReportRetention, and is merged when Queue.RecordChanges stores that ID.
	//
	// The report of a retryable failure queues a sent message again, unless the suppression list
	// blocks it or its account has been deleted; see StoreHooks.MergeReport.
	ApplyReports(ctx context.Context, reports []message.Report) error

	// AddUniqueCallbacks stores and queues those callbacks that their messages do not have yet. It
	// skips messages that are unknown or erased.
	AddUniqueCallbacks(ctx context.Context, callbacks []UniqueCallback) error

	// FinalizeUnreportedMessages gives up waiting for delivery reports. It applies to messages that
	// were sent before t, and changes and returns at most limit of them. Each message gets the
	// error code message.CodeNoDeliveryReport, and its status "sent" becomes final. The method
	// stops early at MaxBatchBytes.
	FinalizeUnreportedMessages(ctx context.Context, t time.Time, limit int) ([]message.Record, error)

	// UpdateSuppressions changes accounts' suppression lists. In the same transaction, pending
	// messages to the suppressed addresses get a final status. If they are too many for one
	// transaction, further ones follow before the method returns. After an error, some messages may
	// therefore still be pending, until the call is repeated.
	//
	// maxEntries limits the size of a list, and 0 means no limit. If a limit is set, all entries
	// must belong to the same account. If the list would exceed the limit, the error is
	// message.ErrSuppressionListFull.
	//
	// Other operations use the lists too. Insert checks new messages against them, and ApplyReports
	// those that it queues again. Recording a message's final status can add an entry (see
	// message.Record.SuppressionForFailure).
	//
	// Scheduled messages are checked only when they become due (Queue.MarkDueDeliveriesReady),
	// because an entry may be removed before then.
	UpdateSuppressions(ctx context.Context, entries []message.Suppression, maxEntries int) error

	// ListSuppressions returns up to limit entries of an account's suppression list, in order. It
	// starts at the position from; see message.Suppression.Cursor.
	ListSuppressions(ctx context.Context, account, from string, limit int) ([]message.Suppression, error)

	// FindSuppressions returns the entries that any of the accounts has for any of the normalized
	// addresses. Those of one account and address are in the order of the list.
	FindSuppressions(ctx context.Context, accounts, addresses []string) ([]message.Suppression, error)

	// ListSuppressionAccounts returns, in any order, the accounts that have ever had an entry in
	// their suppression list. Deleting an account does not delete its list.
	ListSuppressionAccounts(ctx context.Context) ([]string, error)

	// LiftStop removes the entries of the suppression lists that optIn takes back, unless it is a
	// repeat. Of the lists, it reads only the entries of that phone number.
	LiftStop(ctx context.Context, optIn OptIn) error

	// ListSenders returns the accounts that have a stored message to a normalized address whose
	// message.Record.SentThrough is via. A store may ignore all but an account's newest 100,000
	// messages to the address.
	ListSenders(ctx context.Context, via, address string) (Senders, error)

	// Usage counts an account's messages, grouped and ordered by day, channel and status. Messages
	// deleted by retention remain counted for at least UsageRetention.
	Usage(ctx context.Context, q message.UsageQuery) ([]message.UsageCount, error)

	// EraseMessages replaces the given messages with tombstones (see message.Record.Tombstone). A
	// tombstone keeps the message's sequence number but none of its content. The messages must have
	// a final status.
	EraseMessages(ctx context.Context, ids []message.ID) error

	// Get returns the message with the given ID. It returns ErrNotFound if the message does not
	// exist or belongs to a different account. If the account argument is empty, the message may
	// belong to any account.
	//
	// A webhook event is delivered to each endpoint as a separate message. Get and List return
	// those messages without the event's body.
	Get(ctx context.Context, account string, id message.ID) (message.Record, error)

	// GetEnvelope is like Get, but returns only the message's envelope.
	GetEnvelope(ctx context.Context, account string, id message.ID) (message.Record, error)

	// FindByProviderID returns the messages of channel c that have one of the given provider IDs.
	// An ID can match several messages, because some providers reuse IDs. The newest messages come
	// first, and the result ends at MaxBatchBytes.
	FindByProviderID(ctx context.Context, c message.Channel, providerIDs ...string) ([]message.Record, error)

	// List returns a page of the messages that match q, in the order that q specifies. The page
	// ends early at MaxBatchBytes.
	List(ctx context.Context, q message.Query) (message.Page, error)

	// CountByClientRef examines the next q.Limit messages that have the query's account and
	// client_ref, in ascending order of ID, and counts those that q selects.
	CountByClientRef(ctx context.Context, q message.CountQuery) (message.CountPage, error)

	// ListCallbacks returns the status callbacks that report on the given messages, in any order
	// and without their content. It stops early at MaxBatchBytes.
	ListCallbacks(ctx context.Context, ids []message.ID) ([]message.Record, error)

	// ResendHistories returns, for each group, a summary of the group's stored resends. The
	// deliveries of a resent event count as resends. The summary includes the original message only
	// if message.ResendHistory.DependsOnOriginal.
	ResendHistories(
		ctx context.Context, groups []message.ResendGroup,
	) ([]message.ResendHistory, error)

	// CountInSequenceRange counts a node's stored messages with sequence numbers in [from, to]. It
	// also counts how many of those messages Forebay has finished processing (see
	// message.Record.IsFinal).
	CountInSequenceRange(ctx context.Context, node uint16, from, to uint64) (MessageCounts, error)

	// MissingSequences returns the node's sequence numbers in [from, to] for which the store has no
	// message. The result is in ascending order and has at most limit elements.
	MissingSequences(ctx context.Context, node uint16, from, to uint64, limit int) ([]uint64, error)

	// FirstSequenceSince returns the lowest sequence number among a node's stored messages that
	// were accepted at or after t, or 0 if there are none.
	FirstSequenceSince(ctx context.Context, node uint16, t time.Time) (uint64, error)

	// RetentionCutoff returns a time such that retention has deleted no message accepted after that
	// time. The guarantee continues to hold while a check for missing sequence numbers (`forebay
	// verify`) runs.
	RetentionCutoff(ctx context.Context) (time.Time, error)

	// Health reports whether the store is available. It does not block.
	Health() Health

	// Run connects to the store, migrates its schema, and monitors and maintains it until ctx is
	// done. If the store is down at startup, Run retries indefinitely. An error from Run requires
	// operator intervention.
	Run(ctx context.Context) error

	// Close releases the store's resources. Run must have returned.
	Close() error
}

const (
	// UnmatchedReportRetention is how long a store keeps a delivery report that matches no message
	// yet.
	UnmatchedReportRetention = 72 * time.Hour
	// UsageRetention is how long usage counts are kept after their messages are deleted.
	UsageRetention = 400 * 24 * time.Hour
)

// RetentionCutoff implements Store.RetentionCutoff for the given retention period. It returns the
// current time minus the retention period, plus a margin. The margin is a tenth of the period, but
// at most one hour. Because of the margin, the messages that `forebay verify` checks are too recent
// to be deleted during the check.
func RetentionCutoff(retention time.Duration) time.Time {
	return time.Now().Add(min(retention/10, time.Hour) - retention)
}

// SendAtCutoff returns the latest send_at with which a message can have expired at now. A scheduled
// message that was not canceled is kept for the retention period after its send_at, but for at most
// message.MaxScheduleAhead. With that limit, scheduled messages never outlast a long retention
// period, such as the default, and do not keep PostgreSQL from dropping whole partitions.
func SendAtCutoff(now time.Time, retention time.Duration) time.Time {
	return now.Add(-min(retention, message.MaxScheduleAhead))
}

// InsertResult says what Store.Insert did with one record.
type InsertResult struct {
	Outcome InsertOutcome `json:"outcome"`
	// The message's current state in the store.
	State message.State `json:"state"`
}

// InitialStoredState returns the state that r gets when it is first stored. The status "accepted"
// becomes "stored", "scheduled" or "queued". Any other status is kept.
func InitialStoredState(r *message.Record, now time.Time) message.State {
	s := r.State
	s.StoredAt = now
	switch {
	case r.Status != message.Accepted:
	case r.Channel == message.ChannelArchive, r.IsEvent():
		s.Status = message.Stored
	case r.Destination != "" && r.RemainingDelay() > 0:
		s = scheduledFor(s, r.SendAt)
	default:
		s.Status = message.Queued
	}
	return s
}

func scheduledFor(s message.State, t time.Time) message.State {
	s.Status, s.HoldReason = message.Scheduled, HoldReasonScheduled
	s.ScheduledAt, s.NextAttemptAt = t, t
	return s
}

// IsFinalFailure reports whether s is the final status of a message that was not delivered. Users
// often search for such messages, so both the PostgreSQL store and the embedded store keep an index
// of them.
func IsFinalFailure(s message.Status) bool {
	return s.Valid() && s.IsFinal() && s != message.Delivered && s != message.Read && s != message.Stored
}

// InsertOutcome says what Store.Insert did with a record. It is also used as a metric label value.
type InsertOutcome string

const (
	InsertStored InsertOutcome = "new"
	// InsertAlreadyStored means that the record is already in the store, or that it was stored
	// earlier and deleted when its retention period ended.
	InsertAlreadyStored InsertOutcome = "already_stored"
	// InsertDuplicateKey means that another message has the same idempotency key as the record.
	InsertDuplicateKey InsertOutcome = "duplicate"
	// InsertQuarantined means that the store rejected the message's content, and therefore stored
	// the record with the status "failed".
	InsertQuarantined InsertOutcome = "quarantined"
	// InsertRejected means that the record was not stored. The store rejected the record twice:
	// first as it was, and then without the message's content.
	InsertRejected InsertOutcome = "rejected"
)

// MessageCounts holds the number of stored messages in a range of sequence numbers, and how many of
// those messages have a final status.
type MessageCounts struct{ Stored, Final uint64 }

// Health is the status that a store reports about itself. It is the only source of truth for
// whether the store is up.
//
// A store that is up can still fail inserts, for example if the database's disk is full. Package
// drain, which moves messages from the WAL to the store, reports such failures in its statistics.
//
// The circuit breaker named DatabaseBreakerName does not say whether the store is up; it only
// decides when an insert is attempted. That breaker opens and closes based on the Up field and on
// the results of inserts. An operator can also force it open or closed.
type Health struct {
	Up bool
	// DownSince is when the store was first found to be down. It is zero while Up is true.
	DownSince time.Time
	// UpSince is when the store was last found to be up again. It is zero if it has never been down.
	UpSince time.Time

	FirstConnectPending bool   // the first connection attempt has neither succeeded nor failed yet
	Kind                string // "postgres" or "embedded"
	// Why the store is down or slow; may contain host names, but no secrets.
	Detail string
	// WaitingForCluster means that Up is false only because this node needs its cluster in order to
	// use the database. Nothing is known to be wrong with the database.
	WaitingForCluster bool
	// ReadOnly means that the database responds, but is down because it accepts no writes.
	ReadOnly bool
	// Importing means that the database is reachable, but does not have all messages of an embedded
	// store yet. If Up is false, that is the reason.
	Importing bool
	// ClockSkew is a lower bound on how far the store's clock is ahead of this node's. It is
	// negative if the store's clock is behind.
	ClockSkew time.Duration
	// UnsafeSettings lists the database settings that can lose messages in a crash. It is empty if
	// there are none.
	UnsafeSettings string
	// ServerID identifies the running database server and its tables. It changes after a restart,
	// failover or restore, any of which may have lost messages.
	ServerID string
	// OldestTransaction is zero if no transaction is open, and always in the embedded store.
	OldestTransaction OldestTransaction
}

// OldestTransaction describes the oldest transaction, or the replication client, for which
// PostgreSQL keeps deleted and updated rows. While those rows cannot be removed, the delivery queue
// gets slower with each message that passes through it. The description never includes the text of
// a query, which may contain secrets.
type OldestTransaction struct {
	Kind string `json:"kind"` // one of the TransactionKind… constants
	// AgeSeconds is how long the transaction has been open. If PostgreSQL does not tell Forebay's
	// database role when the transaction began, the age counts from when this node first saw it.
	AgeSeconds float64 `json:"age_seconds"`
	// PID is the ID of the server process. It is 0 for a prepared transaction and for a replication
	// slot that is not in use.
	PID int `json:"pid,omitzero"`
	// Name is the identifier of a prepared transaction, or the name of a replication slot.
	Name        string `json:"name,omitzero"`
	User        string `json:"user,omitzero"`
	Application string `json:"application,omitzero"` // the client's application_name
	Database    string `json:"database,omitzero"`
}

// Values of OldestTransaction.Kind.
const (
	TransactionKindSession         = "session"
	TransactionKindPrepared        = "prepared"
	TransactionKindReplicationSlot = "replication_slot"
	TransactionKindStandby         = "standby" // a standby with hot_standby_feedback and no slot
)

// DatabaseBreakerName is the name of the circuit breaker that protects the store.
const DatabaseBreakerName = "database"

// ErrNotFound means that the message is in neither the store nor the WAL.
var ErrNotFound = message.ErrNotFound

// ErrPartlyStored is wrapped by an error from Store.Insert if some of the batch's records were
// stored before the error occurred.
var ErrPartlyStored = errors.New("part of the batch is stored")

// ErrContentOmitted means that Store.Insert was given an envelope, and so would have lost content.
var ErrContentOmitted = errors.New("a record lacks its content")

// CheckInsertable returns ErrContentOmitted if a record of the batch has IsContentOmitted.
func CheckInsertable(batch []message.Record) error {
	for i := range batch {
		if batch[i].IsContentOmitted {
			return fmt.Errorf("insert message %s: %w", batch[i].ID, ErrContentOmitted)
		}
	}
	return nil
}

// Senders is the result of Store.ListSenders.
type Senders struct {
	Accounts []string // in any order
	// IsComplete means that no other account has any stored message to the address. A store that
	// cannot tell leaves it false.
	IsComplete bool
}

// UnavailableError means that the store is temporarily unavailable.
type UnavailableError struct {
	Err            error
	OutcomeUnknown bool // the response was lost, so the operation may have taken effect
}

func (e *UnavailableError) Error() string { return "store unavailable: " + e.Err.Error() }

func (e *UnavailableError) Unwrap() error { return e.Err }

// Is makes the error match message.ErrUnavailable, which tells clients to retry later.
func (e *UnavailableError) Is(target error) bool { return target == message.ErrUnavailable }

// WaitUntilUp blocks until the store is up. If ctx is done first, the error says why the store is
// down.
func WaitUntilUp(ctx context.Context, store Store) error {
	h := store.Health()
	for ; !h.Up; h = store.Health() {
		if retry.Sleep(ctx, 20*time.Millisecond) != nil {
			return fmt.Errorf("store is not responding: %s", h.Detail)
		}
	}
	return nil
}
