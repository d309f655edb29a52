package sink

import (
	"context"
	"fmt"
	"time"

	"forebay/sink/retry"
	"forebay/wal/message"
)

// Store keeps messages. PostgreSQL and the embedded store are held to sinktest.RunStoreSuite.
//
// All methods are safe for concurrent use, and return when ctx ends. An error is ErrNotFound; or a
// *Down, if the store can't answer now and the same call may succeed later; or else the fault of
// the call or of the program.
type Store interface {
	// Insert stores a batch, each record completely or not at all, and returns a Result for each
	// record, in order. Stored records are durable. After an error, some of them may be stored; it
	// is harmless to repeat the batch.
	//
	// If another message of the same account has claimed a record's idempotency key, the record is
	// stored as a duplicate of that message. A claim applies to messages that were accepted less
	// than the store's claim time apart, whenever they are inserted. A record that the store
	// refuses because of its content is set aside as failed, alone; if it refuses even that, the
	// record is Refused. All others get the state that Inserted returns. A new record with a
	// Destination that is not at its end has a delivery from then on: see Queue. A new event is
	// stored together with a message for each of its endpoints, which has such a delivery: see
	// message.Record.Fanout.
	Insert(ctx context.Context, batch []message.Record) ([]InsertResult, error)

	// ApplyReports takes in reports from providers, in any order and any number of times. If the store
	// does not know the provider's id of a message yet, it keeps the report for at least
	// EarlyReportRetention, and merges it when Record brings the id. It ignores invalid reports.
	ApplyReports(ctx context.Context, reports []message.Report) error

	// FinalizeUnreported gives up waiting for reports on up to limit messages that were sent before t. They
	// keep the status sent, get the error CodeNoReport, and have ended. It returns them.
	FinalizeUnreported(ctx context.Context, t time.Time, limit int) ([]message.Record, error)

	// UpdateSuppressions changes the suppression lists of accounts, and ends the messages that wait for an
	// address on them, in one transaction. The end of a message may do the same: see
	// message.Record.Suppression. Insert asks the lists. If an account's list would have more than
	// most entries, the error is message.ErrSuppressionListFull; 0 means any number. With most, all entries
	// are of one account.
	UpdateSuppressions(ctx context.Context, entries []message.Suppression, maxEntries int) error

	// ListSuppressions returns up to limit entries of an account's list, in order of their addresses,
	// from the given one on.
	ListSuppressions(ctx context.Context, account, from string, limit int) ([]message.Suppression, error)

	// Usage counts an account's messages by day, channel and status, in that order. Messages that
	// retention has deleted still count for at least UsageRetention.
	Usage(ctx context.Context, q message.UsageQuery) ([]message.UsageCount, error)

	// Erase deletes everything but the numbers of messages (message.Record.Erased). They must be at
	// their end.
	Erase(ctx context.Context, ids []message.ID) error

	// Get returns a message. For one of another account, the error is ErrNotFound. An empty account
	// matches any. Here and in lists, the delivery of an event comes without the event's text.
	Get(ctx context.Context, account string, id message.ID) (message.Record, error)

	// FindByProviderID returns the messages of a channel that the provider calls by one of these names. Some
	// providers use a name again.
	FindByProviderID(ctx context.Context, c message.Channel, providerIDs ...string) ([]message.Record, error)

	// List returns the messages that a query selects, the newest first.
	List(ctx context.Context, q message.Query) (message.Page, error)

	// CountInRange returns how many of a node's messages with numbers in [from, to] the store has, and how
	// many of them have ended (message.Record).
	CountInRange(ctx context.Context, node uint16, from, to uint64) (MessageCounts, error)

	// MissingSequences returns up to limit numbers in [from, to] of a node's messages that the store does
	// not have, in order.
	MissingSequences(ctx context.Context, node uint16, from, to uint64, limit int) ([]uint64, error)

	// FirstSequenceSince returns the lowest number of a node's messages in the store that were accepted at
	// t or later; 0 means none.
	FirstSequenceSince(ctx context.Context, node uint16, t time.Time) (uint64, error)

	// RetentionCutoff returns a time after which retention has deleted no message, and won't during an audit.
	RetentionCutoff(ctx context.Context) (time.Time, error)

	// Health says whether the store answers. It does not block.
	Health() Health

	// Run connects, migrates, watches and maintains the store until ctx ends. If the store is down
	// when Run starts, it tries for ever. An error means that an operator must act.
	Run(ctx context.Context) error

	// Close releases the store's resources. Run must have returned.
	Close() error
}

const (
	EarlyReportRetention = 72 * time.Hour       // how long a store keeps a report for a message that it does not know
	UsageRetention       = 400 * 24 * time.Hour // how long the counts of deleted messages are kept
)

// RetentionCutoff returns a time after which a store with this retention will delete nothing for the hour
// that an audit may take.
func RetentionCutoff(retention time.Duration) time.Time {
	return time.Now().Add(min(retention/10, time.Hour) - retention)
}

type InsertResult struct {
	Outcome InsertOutcome
	State   message.State // that the message has in the store now
}

// InitialState returns the state of a new record in a store: if nothing has happened to the message
// yet, it is stored, queued or scheduled.
func InitialState(r *message.Record, now time.Time) message.State {
	s := r.State
	s.StoredAt = now
	switch {
	case r.Status != message.Accepted:
	case r.Channel == message.ChannelArchive, r.IsEvent():
		s.Status = message.Stored
	case r.Destination != "" && r.RemainingDelay() > 0:
		s.Status, s.HoldReason, s.ScheduledAt, s.NextAttemptAt = message.Scheduled, HoldScheduled, r.SendAt, r.SendAt
	default:
		s.Status = message.Queued
	}
	return s
}

// IsFinalFailure reports whether a message with this status has ended without having arrived. People
// look for such messages, so the stores have an index of them.
func IsFinalFailure(s message.Status) bool {
	return s.Valid() && s.IsFinal() && s != message.Delivered && s != message.Read && s != message.Stored
}

type InsertOutcome string // what Insert did with a record; also a label of metrics

const (
	InsertNew         InsertOutcome = "new"
	InsertExisting    InsertOutcome = "already_stored" // the store has it already, or had it until retention deleted it
	InsertDuplicate   InsertOutcome = "duplicate"      // stored as a duplicate of the message that has its key
	InsertQuarantined InsertOutcome = "quarantined"    // stored as failed, because the store refuses its content
	InsertRejected    InsertOutcome = "rejected"       // not stored: the store refuses it even without its content
)

type MessageCounts struct{ Stored, Final uint64 } // numbers of messages

// Health is the store's own account of its state, and the only source for whether it is up.
//
// A store that is up can still fail inserts, as a database with a full disk does. The drain reports
// that in its statistics. The circuit breaker named DatabaseBreakerName only decides when the drain
// tries an insert: it follows the results of inserts and Up, and an operator can force it.
type Health struct {
	Up bool
	// DownSince is when the store was first found to be down. It is zero while Up is true.
	DownSince time.Time

	Starting bool   // since the start, the store has neither answered nor failed to
	Kind     string // "postgres" or "embedded"
	Detail   string // why it is down or slow, for operators; may name hosts, but has no secrets
	// ClockSkew is how far the store's clock is ahead of ours, at least. It is negative if that
	// clock is behind.
	ClockSkew time.Duration
	// UnsafeSettings names the settings because of which the store may lose messages in a crash; empty
	// means none.
	UnsafeSettings string
	// ServerID identifies the server that answers, and its tables. It changes with a restart, a
	// fail-over or a restore. After any of these, messages may be missing.
	ServerID string
}

const DatabaseBreakerName = "database" // the name of the store's breaker

// ErrNotFound means that the store or the log does not have the message.
var ErrNotFound = message.ErrNotFound

// UnavailableError is the error of a store that can't answer now.
type UnavailableError struct {
	Err            error
	OutcomeUnknown bool // the answer was lost, so the call may have taken effect
}

func (e *UnavailableError) Error() string { return "store unavailable: " + e.Err.Error() }

func (e *UnavailableError) Unwrap() error { return e.Err }

// Is makes it a message.ErrUnavailable, after which clients should come again.
func (e *UnavailableError) Is(target error) bool { return target == message.ErrUnavailable }

// WaitUntilUp returns when the store is up. If ctx ends before that, the error says why the store is
// down.
func WaitUntilUp(ctx context.Context, store Store) error {
	h := store.Health()
	for ; !h.Up; h = store.Health() {
		if retry.Wait(ctx, 20*time.Millisecond) != nil {
			return fmt.Errorf("it does not answer: %s", h.Detail)
		}
	}
	return nil
}
