package raftstate

import (
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
)

// Snapshot writes a snapshot to the directory now.
func (r *raftServer) Snapshot(ctx context.Context) error {
	err := r.awaitFuture(ctx, func() error { return r.raft.Snapshot().Error() })
	if err != nil && !errors.Is(err, raft.ErrNothingNewToSnapshot) {
		return fmt.Errorf("snapshot raft state: %w", err)
	}
	return nil
}
