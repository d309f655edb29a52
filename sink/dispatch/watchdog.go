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
	watchdogInterval          = 15 * time.Second
	subqueuesPerWatchdogCheck = 64 // maximum number of delivery subqueues that one check examines
	overdueThreshold          = time.Minute
)

func isOverdue(s sink.StuckMessage, now time.Time) bool {
	return now.Sub(s.Since) >= overdueThreshold
}

// overdueMessageWatchdog detects overdue messages: messages that are not being sent although
// nothing blocks them and nothing is ahead of them. An overdue message indicates a bug in this
// process or a problem in the store. While a channel is saturated, none of its messages counts as
// overdue.
//
// The watchdog must catch bugs in the cache and the scheduler, so it reads messages directly from
// the store. It takes a sample of subqueues (groups of deliveries; see sink.Subqueue) and reads the
// first message of each subqueue. The sample is drawn both from the cache and from a scan of the
// store.
type overdueMessageWatchdog struct {
	anomalyReporter *anomaly.Reporter
	lastCheckAt     time.Time
	// The subqueues (see sink.Subqueue) that scans of the store have found since lastCheckAt.
	scannedSubqueues []sink.Subqueue
	// overdueCandidates holds the next message of each delivery subqueue (see sink.Subqueue) that
	// is not blocked from sending. The watchdog may later report these messages as stuck.
	overdueCandidates map[sink.Subqueue]sink.StuckMessage
	// readFailure describes why reads from the store are failing. It is nil while reads succeed.
	readFailure *sink.StuckMessage
}

// addScannedSubqueue adds q, a delivery subqueue found by a scan of the store, to the sample of
// subqueues that the watchdog checks next. It does nothing if the sample is full.
func (w *overdueMessageWatchdog) addScannedSubqueue(q sink.Subqueue) {
	if len(w.scannedSubqueues) < subqueuesPerWatchdogCheck {
		w.scannedSubqueues = append(w.scannedSubqueues, q)
	}
}

// OverdueMessages returns a sample of the overdue messages, oldest first. A message is overdue if
// it has been waiting for overdueThreshold although nothing prevents it from being sent.
func (d *Dispatcher) OverdueMessages() (overdue []sink.StuckMessage) {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := time.Now()
	if stuckMessage := d.watchdog.readFailure; stuckMessage != nil &&
		isOverdue(*stuckMessage, now) {
		overdue = append(overdue, *stuckMessage)
	}
	for _, stuckMessage := range d.watchdog.overdueCandidates {
		if isOverdue(stuckMessage, now) {
			overdue = append(overdue, stuckMessage)
		}
	}
	slices.SortFunc(overdue, func(a, b sink.StuckMessage) int { return a.Since.Compare(b.Since) })
	return overdue
}

// runWatchdog checks for overdue messages every watchdogInterval until ctx is done.
func (d *Dispatcher) runWatchdog(ctx context.Context) {
	_ = retry.RunPeriodically(ctx, watchdogInterval, watchdogInterval, func() {
		newlyOverdue := d.findNewlyOverdueMessages(ctx, time.Now())
		if len(newlyOverdue) > 0 {
			d.watchdog.anomalyReporter.Report(
				"a ready delivery is not being sent, although nothing blocks it",
				"id", newlyOverdue[0].ID, "since", newlyOverdue[0].Since,
				"deliveries", len(newlyOverdue))
		}
	})
}

// findNewlyOverdueMessages returns the messages that have become overdue since the last check. A
// message is overdue once it has been waiting at the front of an unblocked delivery subqueue for
// overdueThreshold.
//
// The method reads the first message of each subqueue in a sample of subqueues. It saves those
// messages in d.watchdog.overdueCandidates for the next check. A message that the previous check
// also saw keeps its Since field, the time at which it was first seen.
func (d *Dispatcher) findNewlyOverdueMessages(
	ctx context.Context, now time.Time,
) (newlyOverdue []sink.StuckMessage) {
	d.mu.Lock()
	cursors := d.subqueueCursorsToCheckLocked(now)
	previousCheck := d.watchdog.lastCheckAt
	d.watchdog.lastCheckAt = now
	d.mu.Unlock()

	var readyDeliveries []*sink.Delivery
	if len(cursors) > 0 {
		var err error
		readyDeliveries, _, err = d.cfg.Queue.ReadSubqueues(ctx, cursors, maxBytesPerRead)
		if err != nil {
			// Ignore the error, because storeReader already reports failures to read from the
			// store.
			return nil
		}
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	candidates := map[sink.Subqueue]sink.StuckMessage{}
	for _, delivery := range readyDeliveries {
		entry := d.resources.entries[delivery.Record.ID]
		if entry != nil && entry.phase != entryPhaseWaiting {
			continue // the message is making progress
		}
		if !d.canDispatchLocked(delivery) {
			continue
		}
		stuckMessage := d.watchdog.overdueCandidates[delivery.Subqueue()]
		if stuckMessage.ID != delivery.Record.ID {
			stuckMessage = sink.StuckMessage{
				Kind: sink.StuckKindNotSent, ID: delivery.Record.ID, Since: now,
			}
		}
		candidates[delivery.Subqueue()] = stuckMessage
		if isOverdue(stuckMessage, now) && !isOverdue(stuckMessage, previousCheck) {
			newlyOverdue = append(newlyOverdue, stuckMessage)
		}
	}
	d.watchdog.overdueCandidates = candidates
	return newlyOverdue
}

// subqueueCursorsToCheckLocked returns up to subqueuesPerWatchdogCheck cursors. Each cursor selects
// the first message of a delivery subqueue (see sink.Subqueue) that should be making progress. The
// subqueues are taken from these sources, in order:
//
//   - d.watchdog.overdueCandidates
//   - d.watchdog.scannedSubqueues
//   - a random sample of each channel's cache
func (d *Dispatcher) subqueueCursorsToCheckLocked(now time.Time) (cursors []sink.SubqueueCursor) {
	// Count the requests in flight anew, because the scheduler's counts may be what is wrong.
	inFlight := map[*deliveryCache]int{}
	for _, entry := range d.resources.entries {
		if entry.phase == entryPhaseSending {
			inFlight[entry.subqueue.cache()]++
		}
	}

	// A busy channel may take long to reach a message. So check only the channels that have been
	// idle, or have started no request, since the last check.
	wasBusy := func(c *channel) bool {
		since := d.watchdog.lastCheckAt
		return c.lastRequestAt.After(since) && !c.lastIdleAt.After(since)
	}

	seenSubqueues := map[sink.Subqueue]bool{}
	addSubqueueCursor := func(q sink.Subqueue) {
		if seenSubqueues[q] || len(cursors) == subqueuesPerWatchdogCheck {
			return
		}
		seenSubqueues[q] = true
		c := d.lookUpCandidateLocked(q, nil, now)
		if c.channel == nil || wasBusy(c.channel) {
			return
		}
		c.inFlight = inFlight[c.channel.cache]
		if _, isHeld := c.mainHold(anyEffect); !isHeld {
			cursors = append(cursors, sink.SubqueueCursor{Subqueue: q, Limit: 1})
		}
	}

	for q := range d.watchdog.overdueCandidates {
		addSubqueueCursor(q)
	}
	for _, q := range d.watchdog.scannedSubqueues {
		addSubqueueCursor(q)
	}
	d.watchdog.scannedSubqueues = nil

	for _, c := range d.channels {
		sampledSubqueueCount := 0
		// Check a random sample of the cached subqueues. Go's map iteration order provides the
		// randomness.
		for q := range c.cache.subqueues {
			if sampledSubqueueCount == subqueuesPerWatchdogCheck || wasBusy(c) {
				break
			}
			sampledSubqueueCount++
			addSubqueueCursor(q)
		}
	}

	return cursors
}
