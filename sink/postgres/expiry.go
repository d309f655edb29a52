package postgres

import (
	"context"
	"math"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

const (
	// expiryLookBack is how far a search for expired deliveries starts before the earliest one that
	// the previous search found. It covers transactions that commit late, and takeovers.
	expiryLookBack = time.Minute
	// fullExpiryScanInterval is the time between searches that start at the head of the index.
	fullExpiryScanInterval = 30 * time.Second
)

// expiryScan is the state of ListExpired, which is called every second. The head of the index has a
// dead entry for every message that was sent before it expired. An old transaction can preserve
// millions of them, so most searches leave out the distant past.
type expiryScan struct {
	timeIndex
	from           time.Time // where the next search starts, on this process's clock
	lastFullScanAt time.Time
	rest           []message.ID // the part of the last batch that exceeded sink.MaxBatchBytes
}

// ListExpired implements sink.Queue.
func (s *Store) ListExpired(
	ctx context.Context, limit int, except ...message.ID,
) ([]*sink.Delivery, error) {
	x := &s.expiry
	ids := x.rest
	if len(ids) == 0 || len(ids) > limit {
		now := time.Now()
		lookBack := now.Sub(x.from)
		if now.Sub(x.lastFullScanAt) >= fullExpiryScanInterval {
			lookBack, x.lastFullScanAt = math.MaxInt64, now
		}
		batch, earliest, err := s.listDue(ctx, &x.timeIndex, limit, except, lookBack)
		if err != nil {
			return nil, err
		}
		from := now.Add(-expiryLookBack)
		if len(batch) > 0 {
			from, x.lastServed = from.Add(earliest[0].DueIn), batch[len(batch)-1].Group
		}
		if len(except) == 0 || from.Before(x.from) { // the excepted ones may be earlier
			x.from = from
		}
		ids = idsOf(batch)
	}
	expired, rest, err := s.FindOwnedDeliveries(ctx, ids)
	x.rest = rest
	return expired, err
}
