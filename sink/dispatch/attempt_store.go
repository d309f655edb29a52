package dispatch

import (
	"context"

	"forebay/sink"
	"forebay/sink/coalesce"
	"forebay/wal/message"
)

// attemptStore batches the store calls that the attempts of one attemptGroup make before their
// requests.
//
// The group's context cancels a whole batch, and no attempt leaves before its batch has ended. The
// status "sending" could otherwise be written after the attempt's outcome.
type attemptStore struct {
	reads  *coalesce.Batcher[*deliveryRead]
	writes *coalesce.Batcher[sink.DeliveryChange]
}

type deliveryRead struct {
	id     message.ID
	stored *sink.Delivery
}

func newAttemptStore(ctx context.Context, queue sink.Queue) attemptStore {
	read := func(_ context.Context, reads []*deliveryRead) error {
		ids, byID := make([]message.ID, len(reads)), make(map[message.ID]*deliveryRead, len(reads))
		for i, r := range reads {
			ids[i], byID[r.id] = r.id, r
		}
		return sink.VisitOwnedDeliveries(ctx, queue, ids, func(found []*sink.Delivery) error {
			for _, d := range found {
				byID[d.Record.ID].stored = d
			}
			return nil
		})
	}
	write := func(_ context.Context, changes []sink.DeliveryChange) error {
		return queue.RecordChanges(ctx, changes)
	}
	var options coalesce.Options
	return attemptStore{coalesce.New(read, options), coalesce.New(write, options)}
}

// reread returns the stored delivery of r, or nil if it is in none of this process's queues.
func (s attemptStore) reread(r *message.Record) (*sink.Delivery, error) {
	read := &deliveryRead{id: r.ID}
	err := s.reads.Do(context.Background(), r.Account, read)
	return read.stored, err
}

func (s attemptStore) record(change sink.DeliveryChange) error {
	return s.writes.Do(context.Background(), change.Record.Account, change)
}
