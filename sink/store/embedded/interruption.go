package embedded

import (
	"context"
	"encoding/binary"
	"errors"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// interruption is a moment before which the outcomes of attempts may have been lost; see
// sink.Queue. The fields are exported for package binary.
type interruption struct {
	LastID    message.ID // the newest message that the store had
	UnixMilli int64      // the time on the wall clock
}

func newInterruption(cp Checkpoint) *interruption {
	return &interruption{LastID: cp.ID, UnixMilli: time.Now().UnixMilli()}
}

// mayHaveLostOutcome reports whether r was stored and due at the time of the interruption.
func (i *interruption) mayHaveLostOutcome(r *message.Record) bool {
	return r.ID.Compare(i.LastID) <= 0 && r.DueAt().UnixMilli() <= i.UnixMilli
}

// loadLastInterruption sets s.lastInterruption while the store is being opened. Opening the store
// is itself an interruption, unless the previous process called ReleaseQueues and the store has not
// been restored since. The record of that call is deleted durably before any attempt can start.
func (s *Store) loadLastInterruption(db *badgerfile.DB, cp Checkpoint, restored bool) error {
	last := newInterruption(cp)
	s.lastInterruption.Store(last)
	err := db.Update(func(txn *badger.Txn) error {
		data, err := getVerifiedValue(txn, releasedKey)
		if err == nil && !restored {
			_, err = binary.Decode(data, binary.BigEndian, last)
		}
		if err != nil && !isCorrupt(err) {
			return err
		}
		return txn.Delete(releasedKey)
	})
	switch {
	case errors.Is(err, sink.ErrNotFound):
		return nil
	case err != nil:
		return err
	}
	return db.Sync()
}

// ReleaseQueues records that the outcomes of all attempts are in the store, so that the next start
// does not count as an interruption (see sink.Queue). The caller must ensure that no attempt is in
// flight and that none starts afterward.
func (s *Store) ReleaseQueues(ctx context.Context) error {
	return s.update(ctx, "release_queues", func(w *writer) error {
		data, err := binary.Append(nil, binary.BigEndian, s.lastInterruption.Load())
		w.setKey(releasedKey, data)
		return err
	})
}
