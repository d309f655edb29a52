package postgres

import (
	"context"

	"forebay/sink"
	"forebay/wal/message"
)

// expiryScan is the state of ListExpired, which is called every second.
type expiryScan struct {
	timeIndex
	rest []message.ID // the part of the last batch that exceeded sink.MaxBatchBytes
}

// ListExpired implements sink.Queue.
func (s *Store) ListExpired(
	ctx context.Context, limit int, except ...message.ID,
) ([]*sink.Delivery, error) {
	x := &s.expiry
	ids := x.rest
	if len(ids) == 0 || len(ids) > limit {
		batch, _, err := s.listDue(ctx, &x.timeIndex, limit, except)
		if err != nil {
			return nil, err
		}
		if len(batch) > 0 {
			x.lastServed = batch[len(batch)-1].Group
		}
		ids = idsOf(batch)
	}
	expired, rest, err := s.FindOwnedDeliveries(ctx, ids)
	x.rest = rest
	return expired, err
}
