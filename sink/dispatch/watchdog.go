package dispatch

import (
	"context"
	"slices"
	"time"

	"forebay/sink"
	"forebay/sink/anomaly"
	"forebay/sink/retry"
)

const (
	watchdogInterval = 15 * time.Second
	maxWatchdogFlows = 64 // looked at, each time
	overdueAfter     = time.Minute
)

func isOverdue(s sink.StuckMessage, now time.Time) bool { return now.Sub(s.Since) >= overdueAfter }

// watchdog finds messages that are overdue: they could be sent, and aren't, though nothing holds them
// or comes before them. That is a fault of this process or of the store.
//
// It is a net below memory and picker, so it doesn't rely on what these
// know: it looks at flows of which a scan has found that something is ready, and at some of those
// in memory, and asks the store for their first messages. While a channel has no time for more,
// others come first, and none of its messages is overdue.
type watchdog struct {
	reporter     *anomaly.Reporter
	lastCheckAt  time.Time                       // when it looked before
	scannedFlows []sink.Flow                     // that had something ready at the scans since then
	candidates   map[sink.Flow]sink.StuckMessage // flows that should move, and the first message of each
	readFailure  *sink.StuckMessage              // since when the store can't be read; nil means that it can
}

// addFlow has the patrol look at a flow that a scan has found.
func (w *watchdog) addFlow(f sink.Flow) {
	if len(w.scannedFlows) < maxWatchdogFlows {
		w.scannedFlows = append(w.scannedFlows, f)
	}
}

// OverdueMessages returns the messages that are overdue, the oldest first. There may be more of them.
func (d *Dispatcher) OverdueMessages() (overdue []sink.StuckMessage) {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := time.Now()
	if stuck := d.watchdog.readFailure; stuck != nil && isOverdue(*stuck, now) {
		overdue = append(overdue, *stuck)
	}
	for _, stuck := range d.watchdog.candidates {
		if isOverdue(stuck, now) {
			overdue = append(overdue, stuck)
		}
	}
	slices.SortFunc(overdue, func(a, b sink.StuckMessage) int { return a.Since.Compare(b.Since) })
	return overdue
}

// runWatchdog looks for overdue messages until ctx ends.
func (d *Dispatcher) runWatchdog(ctx context.Context) {
	_ = retry.Repeat(ctx, watchdogInterval, watchdogInterval, func() {
		newlyOverdue := d.findOverdue(ctx, time.Now())
		if len(newlyOverdue) > 0 {
			d.watchdog.reporter.Report("a delivery is not sent, although nothing holds it or comes first",
				"id", newlyOverdue[0].ID, "since", newlyOverdue[0].Since, "deliveries", len(newlyOverdue))
		}
	})
}

// findOverdue finds the suspects anew. Whoever was one before, with the same message, keeps its
// time. It returns those that have become overdue since the last look.
func (d *Dispatcher) findOverdue(ctx context.Context, now time.Time) (newlyOverdue []sink.StuckMessage) {
	d.mu.Lock()
	cursors := d.watchdogCursorsLocked(now)
	previousCheck := d.watchdog.lastCheckAt
	d.watchdog.lastCheckAt = now
	d.mu.Unlock()

	var found []*sink.Delivery
	if len(cursors) > 0 {
		var err error
		if found, err = d.cfg.Queue.ReadFlows(ctx, cursors); err != nil {
			return nil // the reader notes that, too
		}
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	candidates := map[sink.Flow]sink.StuckMessage{}
	for _, delivery := range found {
		if entry := d.entries[delivery.Record.ID]; entry != nil && entry.phase != phaseWaiting {
			continue // it is being sent
		}
		stuck := d.watchdog.candidates[delivery.Flow()]
		if stuck.ID != delivery.Record.ID {
			stuck = sink.StuckMessage{Kind: sink.StuckUnsent, ID: delivery.Record.ID, Since: now}
		}
		candidates[delivery.Flow()] = stuck
		if isOverdue(stuck, now) && !isOverdue(stuck, previousCheck) {
			newlyOverdue = append(newlyOverdue, stuck)
		}
	}
	d.watchdog.candidates = candidates
	return newlyOverdue
}

// watchdogCursorsLocked returns where the first messages of flows are that should move: of the suspects, and
// of others.
func (d *Dispatcher) watchdogCursorsLocked(now time.Time) (cursors []sink.Cursor) {
	hadCapacity := map[*channel]bool{}
	for _, c := range d.channels {
		hadCapacity[c] = d.hadSpareCapacityLocked(c)
	}
	seen := map[sink.Flow]bool{}
	add := func(f sink.Flow) {
		if seen[f] || len(cursors) == maxWatchdogFlows {
			return
		}
		seen[f] = true
		if hadCapacity[d.channelForLocked(f.Destination)] && d.isUnblockedLocked(f, now) {
			cursors = append(cursors, sink.Cursor{Flow: f, Limit: 1})
		}
	}
	for f := range d.watchdog.candidates {
		add(f)
	}
	for _, f := range d.watchdog.scannedFlows {
		add(f)
	}
	d.watchdog.scannedFlows = nil
	for _, c := range d.channels {
		checked := 0
		for f := range c.cache.flows { // in random order
			if checked == maxWatchdogFlows || !hadCapacity[c] {
				break
			}
			checked++
			add(f)
		}
	}
	return cursors
}

// isUnblockedLocked reports whether nothing holds the messages of a flow.
func (d *Dispatcher) isUnblockedLocked(f sink.Flow, now time.Time) bool {
	c := d.channelForLocked(f.Destination)
	if !d.canDispatchLocked(f) || c.unavailableFor(now) > 0 {
		return false
	}
	dest := c.cache.destinations[destinationKey{f.Account, f.Destination}]
	if dest != nil && dest.atConcurrencyLimit() {
		return false
	}
	return d.flowHoldLocked(f, "", now).reason == ""
}

// hadSpareCapacityLocked reports whether, since the last look, a channel had nothing to do for a moment, or
// has begun nothing although it has places.
func (d *Dispatcher) hadSpareCapacityLocked(c *channel) bool {
	if c.lastIdleAt.After(d.watchdog.lastCheckAt) {
		return true
	}
	if c.lastRequestAt.After(d.watchdog.lastCheckAt) {
		return false
	}
	inFlight := 0
	for _, entry := range d.entries {
		if entry.phase == phaseSending && c.cache.flows[entry.flow.Flow] == entry.flow {
			inFlight++
		}
	}
	return inFlight < c.cache.scheduler.fastPool.size
}
