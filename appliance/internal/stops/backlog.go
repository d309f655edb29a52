package stops

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"

	"forebay/raftstate/stop"
	"forebay/wal/message"
)

// The limits of a backlog, in IDs and entries. An account can invent stops, and must not take the
// room of others. The stops without an account may use all of it.
const (
	maxBacklog           = 100_000
	maxBacklogPerAccount = 2 * stop.MaxEntries
)

// maxStopsPerTurn is how many of an account's waiting stops share a Raft command.
const maxStopsPerTurn = 100

// backlog holds stops in memory until they can be written. The zero value is ready to use.
type backlog struct {
	mu        sync.Mutex
	byAccount map[string][]*waitingStop // oldest first; no slice is empty
	sizeOf    map[string]int
	size      int
}

type waitingStop struct {
	stop.Stop
	serverID string // of the database server that has the stop
}

func (w *waitingStop) size() int { return max(len(w.IDs)+len(w.Entries), 1) }

// add reports whether there was room.
func (b *backlog) add(entry stop.Stop, serverID string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	w := &waitingStop{entry, serverID}
	isOverShare := w.Account != "" && b.sizeOf[w.Account]+w.size() > maxBacklogPerAccount
	if isOverShare || b.size+w.size() > maxBacklog {
		return false
	}

	if b.size == 0 {
		b.byAccount, b.sizeOf = map[string][]*waitingStop{}, map[string]int{}
	}
	b.byAccount[w.Account] = append(b.byAccount[w.Account], w)
	b.sizeOf[w.Account] += w.size()
	b.size += w.size()
	return true
}

// remove drops those of an account's stops for which isDone returns true.
func (b *backlog) remove(account string, isDone func(*waitingStop) bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	rest := slices.DeleteFunc(b.byAccount[account], func(w *waitingStop) bool {
		if !isDone(w) {
			return false
		}
		b.sizeOf[account] -= w.size()
		b.size -= w.size()
		return true
	})

	if len(rest) > 0 {
		b.byAccount[account] = rest
	} else {
		delete(b.byAccount, account)
		delete(b.sizeOf, account)
	}
}

func (b *backlog) accounts() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Sorted(maps.Keys(b.byAccount))
}

// oldest returns the stops of an account's next turn.
func (b *backlog) oldest(account string) (turn []*waitingStop) {
	b.mu.Lock()
	defer b.mu.Unlock()
	size := 0
	for _, w := range b.byAccount[account] {
		turn, size = append(turn, w), size+w.size()
		if size >= maxStopsPerTurn {
			break
		}
	}
	return turn
}

// workOff passes the stops to write, and drops those for which it returns nil. Accounts take turns,
// until none makes progress or something is unavailable.
func (b *backlog) workOff(ctx context.Context, write func([]*waitingStop) error) {
	for hasProgressed := true; hasProgressed; {
		hasProgressed = false
		for _, account := range b.accounts() {
			turn := b.oldest(account)
			if len(turn) == 0 {
				continue
			}

			err := write(turn)
			if ctx.Err() != nil || errors.Is(err, message.ErrUnavailable) {
				return
			}
			if err == nil {
				isWritten := map[*waitingStop]bool{}
				for _, w := range turn {
					isWritten[w] = true
				}
				b.remove(account, func(w *waitingStop) bool { return isWritten[w] })
				hasProgressed = true
			}
		}
	}
}

func (s *Service) retryUnstored(ctx context.Context) {
	s.unstored.workOff(ctx, func(turn []*waitingStop) error {
		var opens []stop.Stop
		for _, w := range turn {
			opens = append(opens, w.Stop)
		}
		return s.stopUnknownSenders(ctx, opens...)
	})
}

func (s *Service) recordUnrecorded(ctx context.Context) {
	if !s.hasLeader() {
		return
	}
	s.unrecorded.workOff(ctx, func(turn []*waitingStop) error {
		var stops []stop.Stop
		for _, w := range turn {
			entry := w.Stop
			entry.Entries = slices.DeleteFunc(slices.Clone(entry.Entries), func(change stop.ListChange) bool {
				return s.isLifted(ctx, change, w.serverID)
			})
			if len(entry.Entries) > 0 || len(w.Entries) == 0 {
				stops = append(stops, entry)
			}
		}
		if len(stops) == 0 {
			return nil
		}
		_, err := s.record(ctx, stops...)
		return err
	})
}

// isLifted reports whether an entry is gone from the database server that had it. The journal cannot
// tell, because a START or a removal without a quorum is never recorded.
func (s *Service) isLifted(ctx context.Context, change stop.ListChange, serverID string) bool {
	isSameServer := func() bool {
		health := s.cfg.Store.Health()
		return health.Up && health.ServerID == serverID
	}
	if !isSameServer() {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	entries, err := s.cfg.Store.FindSuppressions(ctx, []string{change.Account}, []string{change.Address})
	return err == nil && isSameServer() && !slices.ContainsFunc(entries, func(e message.Suppression) bool {
		return e.Scope == change.Scope && e.Provider == change.Provider
	})
}
