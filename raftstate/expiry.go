package raftstate

import (
	"context"
	"fmt"
	"slices"
	"time"

	"forebay/wal/message"
)

const (
	// expiryInterval is how often the leader checks the state for expired data.
	expiryInterval = time.Minute
	// These limits bound the time that one deleteExpired command keeps other commands waiting. An
	// account's history can have a thousand entries, whereas a usage record is small.
	maxHistoriesPerExpiry    = 16
	maxUsageRecordsPerExpiry = 1024
)

// deleteExpired is the command that deletes expired data. Other commands never delete the expired
// data of accounts that they do not name, because their cost would then depend on those accounts'
// data.
//
// The leader finds the data in a copy of the state, without holding a lock. The data may have been
// renewed since then, so applying the command checks each entry again.
type deleteExpired struct {
	// Histories names accounts that have expired endpoint tombstones or idempotency keys.
	Histories []message.AccountID `json:"histories,omitempty"`
	// UsageRecords names idle entries of limiter.State.UsageByAccount.
	UsageRecords []string  `json:"usage,omitempty"`
	At           time.Time `json:"at"` // by the leader's wall clock
}

func (m *fsm) applyDeleteExpired(c deleteExpired) any {
	m.Limiter.DeleteIdleAccounts(int64(m.ClusterTimeMillis), c.UsageRecords)
	for _, id := range c.Histories {
		m.accountsMu.Lock()
		m.Endpoints.DeleteExpiredHistory(id, c.At)
		m.accountsMu.Unlock()
	}
	return nil
}

// findExpired returns the commands that delete all data in s that has expired.
func (s state) findExpired(now time.Time, clusterTimeMillis uint64) (commands []deleteExpired) {
	histories := slices.Collect(s.Endpoints.AccountsWithExpiredHistory(now))
	for batch := range slices.Chunk(histories, maxHistoriesPerExpiry) {
		commands = append(commands, deleteExpired{Histories: batch, At: now})
	}
	usageRecords := s.Limiter.IdleAccounts(int64(clusterTimeMillis))
	for batch := range slices.Chunk(usageRecords, maxUsageRecordsPerExpiry) {
		commands = append(commands, deleteExpired{UsageRecords: batch, At: now})
	}
	return commands
}

// runExpiryLoop deletes expired data whenever this node is the leader, until ctx is done.
func (s *replicatedState) runExpiryLoop(ctx context.Context) {
	ticker := time.NewTicker(expiryInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		if err := s.deleteExpiredAsLeader(ctx); err != nil {
			s.fsm.logger.Debug("raft: expired data stays until the next attempt", "error", err)
		}
	}
}

func (s *replicatedState) deleteExpiredAsLeader(ctx context.Context) error {
	clusterTimeMillis, hasClock := s.server.clock.ClusterTimeMillis(s.server.raft.CurrentTerm())
	if !hasClock || !s.server.isLeader() {
		return nil
	}
	for _, c := range s.cloneForScan().findExpired(wallClock(), clusterTimeMillis) {
		if _, err := s.propose(ctx, "delete_expired", c); err != nil {
			return fmt.Errorf("delete expired data: %w", err)
		}
	}
	return nil
}
