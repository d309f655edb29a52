package sink

import (
	"context"
	"time"

	"forebay/wal/message"
)

// ImportSource is a store that no longer changes, and whose contents move into another store. See
// "Importing an embedded store" in package postgres.
//
// A cursor is empty at first, and then the Next of the previous batch. It stays valid after a
// restart, as long as ImportSummary.Version is the same.
type ImportSource interface {
	// Summary may be called before Open.
	Summary() ImportSummary
	// Open checks the source's files, which takes time in proportion to their size. Until it has
	// returned, reads fail with an *UnavailableError.
	Open(ctx context.Context) error
	// ReadLiveData reads what must be known before any message is stored or sent: suppression lists,
	// usage, unmatched reports, idempotency keys, pending messages with their events, and the
	// messages that the WAL may supply again.
	ReadLiveData(ctx context.Context, cursor []byte) (ImportBatch, error)
	// ReadHistory reads all messages, oldest first.
	ReadHistory(ctx context.Context, cursor []byte) (ImportBatch, error)
	// ReadMessages reads the given messages until the batch is full, and returns the remaining IDs.
	// It ignores unknown IDs.
	ReadMessages(ctx context.Context, ids []message.ID) (_ ImportBatch, rest []message.ID, _ error)
	// List, ListSenders and FindByProviderID are as in Store.
	List(ctx context.Context, q message.Query) (message.Page, error)
	ListSenders(ctx context.Context, via, address string) (Senders, error)
	FindByProviderID(ctx context.Context, c message.Channel, providerIDs ...string) ([]message.Record, error)
	// Remove closes the source and deletes its files.
	Remove() error
}

// ImportSummary describes an ImportSource.
type ImportSummary struct {
	Version         string     // differs after any change to the contents
	LastID          message.ID // no message has a higher ID
	RetentionCutoff time.Time  // see Store.RetentionCutoff
}

// ImportBatch is a part of an ImportSource that fits into one transaction.
type ImportBatch struct {
	Messages     []ImportedMessage // a message may be in several batches, or twice in one
	KeyHolders   []message.Record  // the messages that hold idempotency keys, without their content
	Suppressions []message.Suppression
	Usage        map[UsageKey]int64
	Reports      []message.Report // reports that match no message yet
	// StopPositions is set in the last batch of the live data, which completes their effects.
	StopPositions *StopPositions
	Next          []byte // nil in the last batch
}

// ImportedMessage is a message with the schedule of its delivery. It has a delivery if Destination
// is not empty.
type ImportedMessage struct {
	message.Record
	DueIn     time.Duration  // 0 if the delivery is ready, otherwise at least a millisecond
	ExpiresIn *time.Duration // nil if the delivery never expires; negative if it has expired
}
