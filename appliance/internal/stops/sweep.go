package stops

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"forebay/raftstate/failover"
	"forebay/raftstate/fence"
	"forebay/raftstate/stop"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	// sweepDelay leaves a stop to its request, and lets the inserts that were under way end.
	sweepDelay = 30 * time.Second
	// sweepTurn is how long one account's stops are swept before the next account's.
	sweepTurn = 2 * time.Second
	// stopsPerStep is how many changes to lists share a transaction of the sweep.
	stopsPerStep = 200
)

// Canceler cancels the stored messages that a stop covers. It returns nil if it has found none
// pending.
type Canceler interface {
	FinishCancellation(ctx context.Context, s *stop.Stop) error
}

// Eraser erases what the store has of a stop with Erases or Forget. It returns nil if it has found
// nothing.
type Eraser interface {
	FinishErasure(ctx context.Context, s *stop.Stop) error
}

// RunSweeps finishes in the store what the stops' requests have left, and what a failover or a
// restore has brought back, until ctx is canceled. Every node runs it, but only the leader sweeps.
func (s *Service) RunSweeps(ctx context.Context, canceler Canceler, eraser Eraser) error {
	w := sweeper{Service: s, canceler: canceler, eraser: eraser}
	return retry.RunPeriodically(ctx, 0, failover.HeartbeatInterval, func() {
		if err := w.runOnce(ctx); err != nil {
			s.cfg.Logger.Debug("A stop is not finished yet.", "err", err)
		}
	})
}

type sweeper struct {
	*Service
	canceler Canceler
	eraser   Eraser

	recorded delayLine // of the journal's last position

	// The fields below are valid for one database server, during its repair or after it.
	serverID        string
	isBeingRepaired bool
	passed          delayLine // of the lower of the store's positions
	progress        map[string]sweepProgress
}

// sweepProgress is how far an account is ahead of sink.StopPositions.Messages.
type sweepProgress struct {
	position uint64
	// turn doubles while it is too short for one stop, whose search would otherwise never end.
	turn time.Duration
}

func (w *sweeper) runOnce(ctx context.Context) error {
	journal, health := w.cfg.Cluster.Stops.Committed(), w.cfg.Store.Health()
	due := w.recorded.push(journal.Last(), sweepDelay)
	if journal.Last() == 0 || !health.Up {
		return nil
	}

	p := *w.followed.Load() // at most a second old; AdvanceMessages checks it
	if isBeingRepaired := w.server.isBeingRepaired(health); w.progress == nil || p.ServerID != w.serverID ||
		isBeingRepaired != w.isBeingRepaired {
		w.serverID, w.isBeingRepaired = p.ServerID, isBeingRepaired
		w.passed, w.progress = delayLine{}, map[string]sweepProgress{}
	}
	finished := w.passed.push(min(p.Lists, p.Messages), fence.MaxFailoverLag+2*failover.HeartbeatInterval)
	w.finished.Store(finished)

	if w.cfg.Cluster.Members.Leader() != w.cfg.Node {
		return nil
	}
	if journal.HasExpired(time.Now(), finished) {
		if _, err := w.cfg.Cluster.Stops.Add(ctx, stop.Add{Finished: finished}); err != nil {
			return err
		}
	}
	return w.sweep(ctx, journal, p, min(due, p.Lists))
}

// sweep gives each account a turn, and moves the store's position as far toward due as all have come.
func (w *sweeper) sweep(ctx context.Context, journal *stop.Journal, from sink.StopPositions, due uint64) (errs error) {
	if due <= from.Messages {
		return nil
	}

	var accounts []string
	byAccount := map[string][]*stop.Stop{}
	for _, entry := range journal.After(from.Messages, math.MaxInt) {
		if entry.Position > due || entry.Position <= w.progress[entry.Account].position {
			continue
		}
		if byAccount[entry.Account] == nil {
			accounts = append(accounts, entry.Account)
		}
		byAccount[entry.Account] = append(byAccount[entry.Account], entry)
	}

	to := due
	for _, account := range accounts {
		rest, err := w.sweepAccount(ctx, account, byAccount[account])
		if errs = errors.Join(errs, err); len(rest) > 0 {
			to = min(to, rest[0].Position-1)
		}
	}

	// During a repair, a message that a stop covers may yet be stored again.
	if w.isBeingRepaired || to <= from.Messages {
		return errs
	}
	if err := w.cfg.Store.AdvanceMessages(ctx, from, to); err != nil {
		return errors.Join(errs, err)
	}
	for account, progress := range w.progress {
		if progress.position <= from.Messages && progress.turn == 0 {
			delete(w.progress, account)
		}
	}
	return errs
}

// sweepAccount finishes an account's stops for one turn, and returns those that are left.
func (w *sweeper) sweepAccount(ctx context.Context, account string, stops []*stop.Stop) (rest []*stop.Stop, err error) {
	progress := w.progress[account]
	turn := cmp.Or(progress.turn, sweepTurn)
	ctx, cancel := context.WithTimeout(ctx, turn)
	defer cancel()

	for rest = stops; len(rest) > 0; {
		var count int
		if count, err = w.finishFirst(ctx, rest); err != nil {
			break
		}
		progress, rest = sweepProgress{position: rest[count-1].Position}, rest[count:]
	}

	if ctx.Err() != nil && len(rest) == len(stops) {
		progress.turn = 2 * turn
	}
	w.progress[account] = progress
	return rest, err
}

// finishFirst finishes the first stop, or the first few if they change lists, and returns how many.
func (w *sweeper) finishFirst(ctx context.Context, stops []*stop.Stop) (count int, _ error) {
	switch first := stops[0]; {
	case w.cfg.Cluster.Stops.Committed().IsSuperseded(first):
		return 1, nil // its request may still be counting the messages
	case first.Erases, first.Forget != nil:
		return 1, w.eraser.FinishErasure(ctx, first)
	case first.IsCancellation():
		return 1, w.canceler.FinishCancellation(ctx, first)
	case first.Open != nil:
		entries, err := w.resolve(ctx, first, 0)
		return 1, errors.Join(err, w.suppressPending(ctx, entries))
	}

	var added []message.Suppression
	for _, entry := range stops {
		if entry.IsCancellation() || entry.Forget != nil || entry.Open != nil {
			break
		}
		count, added = count+1, append(added, additionsOf(entry)...)
		if count == stopsPerStep || len(added) >= stop.MaxEntries {
			break
		}
	}
	return count, w.suppressPending(ctx, added)
}

// delayLine returns values some time after it was given them. The zero value is ready to use.
type delayLine struct {
	samples []sample // oldest first
	delayed uint64
}

type sample struct {
	at    time.Time
	value uint64
}

// push adds a value, and returns the latest that was added at least delay ago, or 0.
func (d *delayLine) push(value uint64, delay time.Duration) uint64 {
	d.samples = append(d.samples, sample{time.Now(), value})
	for time.Since(d.samples[0].at) >= delay {
		d.delayed = d.samples[0].value
		d.samples = slices.Delete(d.samples, 0, 1)
	}
	return d.delayed
}
