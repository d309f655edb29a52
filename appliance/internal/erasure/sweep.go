package erasure

import (
	"context"

	"forebay/raftstate/stop"
)

// FinishErasure implements stops.Eraser.
func (e *Eraser) FinishErasure(ctx context.Context, s *stop.Stop) error {
	return e.cfg.Store.EraseMessages(ctx, s.IDs)
}
