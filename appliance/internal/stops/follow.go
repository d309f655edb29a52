package stops

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"forebay/raftstate/stop"
	"forebay/sink"
	"forebay/wal/message"
)

const (
	// The following limit one transaction of the lists, for which every account's changes wait.
	maxStopsPerAdvance   = 500
	maxEntriesPerAdvance = stop.MaxEntries
	maxResolveTime       = 250 * time.Millisecond

	// repairTime is how long a new database server may lack messages that the nodes store again.
	repairTime = time.Minute
)

var errUncommitted = fmt.Errorf("the stop is not known to be committed: %w", message.ErrUnavailable)

// follow returns nil once the store's lists have reached a position. It always asks the store, which
// a failover may have set back.
func (s *Service) follow(ctx context.Context, position uint64) error {
	if err := s.followers.Do(ctx, "", position); err != nil {
		return fmt.Errorf("follow the journal of stops: %w", err)
	}
	if s.followed.Load().Lists < position {
		return errUncommitted
	}
	return nil
}

// followIfBehind is follow for a caller that must not wait while the lists take later stops.
func (s *Service) followIfBehind(ctx context.Context, position uint64) error {
	if position == 0 {
		return nil
	}
	p, err := s.cfg.Store.StopPositions(sink.WithReservedConnections(ctx))
	if err != nil || p.Lists >= position {
		return err
	}
	return s.follow(ctx, position)
}

// followBriefly is follow for a request that succeeds without it. It reports whether the lists have
// reached the position.
func (s *Service) followBriefly(ctx context.Context, position uint64) bool {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	return s.cfg.Store.Health().Up && s.follow(ctx, position) == nil
}

// AwaitLists returns nil once the store's lists have followed this node's whole journal. Usually they
// are known to have, and it costs no query.
func (s *Service) AwaitLists(ctx context.Context) error {
	last := s.cfg.Cluster.Stops.Committed().Last()
	if s.isKnownToBeFollowed(last) {
		return nil
	}
	return s.follow(ctx, last)
}

func (s *Service) isKnownToBeFollowed(position uint64) bool {
	followed := s.followed.Load()
	return position == 0 || (followed.Lists >= position && followed.ServerID == s.cfg.Store.Health().ServerID)
}

// followJournal notices a failover or a restore, and applies the stops that requests have left.
func (s *Service) followJournal(ctx context.Context) {
	health := s.cfg.Store.Health()
	s.server.observe(health)

	last := s.cfg.Cluster.Stops.Committed().Last()
	if last == 0 || !health.Up {
		return
	}
	if err := s.follow(ctx, last); err != nil && ctx.Err() == nil && !errors.Is(err, message.ErrUnavailable) {
		s.cfg.Logger.Warn("cannot apply stops to the suppression lists; will retry", "err", err)
	}
}

func (s *Service) followBatch(ctx context.Context, positions []uint64) error {
	ctx = sink.WithReservedConnections(ctx)
	for target := slices.Max(positions); ; {
		p, err := s.cfg.Store.StopPositions(ctx)
		if err != nil {
			return err
		}
		s.followed.Store(&p)

		stops := s.cfg.Cluster.Stops.Committed().After(p.Lists, maxStopsPerAdvance)
		if p.Lists >= target || len(stops) == 0 {
			return nil
		}

		steps, last, err := s.firstSteps(ctx, stops)
		if err != nil {
			return err
		}
		if err := s.cfg.Store.AdvanceLists(ctx, p.Lists, last, steps); err != nil {
			return err
		}
	}
}

// firstSteps returns the effects of as many stops as fit in a transaction, and the position of the
// last of them.
func (s *Service) firstSteps(ctx context.Context, stops []*stop.Stop) (steps []sink.ListStep, last uint64, err error) {
	start, entryCount, growth := time.Now(), 0, map[string]int{}
	for _, entry := range stops {
		step := stepOf(entry)
		if entry.Open != nil {
			if step.Entries, err = s.resolve(ctx, entry, growth[entry.Account]); err != nil {
				return nil, 0, err
			}
			growth[entry.Account] += len(step.Entries)
		}
		if len(step.Entries) > 0 || step.OptIn != nil {
			steps = append(steps, step)
		}

		last, entryCount = entry.Position, entryCount+len(step.Entries)
		if entryCount >= maxEntriesPerAdvance || time.Since(start) >= maxResolveTime {
			break
		}
	}
	return steps, last, nil
}

// serverWatch notices when another database server takes over. The zero value is ready to use.
type serverWatch struct {
	mu        sync.Mutex
	id        string
	changedAt time.Time
}

// observe returns when the server last changed, or the zero time if this node has known only one.
func (w *serverWatch) observe(health sink.Health) time.Time {
	w.mu.Lock()
	defer w.mu.Unlock()
	if health.Up && health.ServerID != w.id {
		if w.id != "" {
			w.changedAt = time.Now()
		}
		w.id = health.ServerID
	}
	return w.changedAt
}

// isBeingRepaired reports whether the nodes may still be storing the messages of a failover again.
func (w *serverWatch) isBeingRepaired(health sink.Health) bool {
	return time.Since(w.observe(health)) < repairTime
}
