package dispatch

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	maxDueDeliveriesPerBatch = 1000
	// Longest time between checks for deliveries that are due.
	maxDueDeliveryPollInterval = 30 * time.Second
	expiryBatchSize            = 500
	expiryCheckInterval        = time.Second
	idlePollInterval           = 5 * time.Second // how long to wait when there was nothing to read
)

// storeReader is a loop that makes one store call at a time. A dispatcher has several, so that a
// long run of due or expired deliveries, a slow scan or a slow commit holds up only its own kind of
// work.
type storeReader struct {
	dispatcher          *Dispatcher
	consecutiveFailures int  // how many store operations have failed in a row
	didWorkThisRound    bool // true if any step of the current round did work
}

// readStep does one piece of a storeReader's work. It is called with the dispatcher's lock held.
type readStep func(*storeReader, context.Context) (didWork bool, err error)

// runStoreReaders runs the dispatcher's readers until ctx is done.
func (d *Dispatcher) runStoreReaders(ctx context.Context) {
	var wg sync.WaitGroup
	start := func(wake <-chan struct{}, maxWait func() time.Duration, steps ...readStep) {
		wg.Go(func() { (&storeReader{dispatcher: d}).run(ctx, wake, maxWait, steps) })
	}
	whenIdle := func() time.Duration { return idlePollInterval }
	start(d.wakeReader, whenIdle, (*storeReader).prefetchLocked)
	start(d.wakeScanner, whenIdle,
		(*storeReader).runNextScanQueryLocked, (*storeReader).scanOverflowLocked)
	start(d.wakeRecorder, whenIdle, (*storeReader).recordReportedFailuresLocked)
	start(d.wakeDueReader, d.untilDueDeliveryCheck, (*storeReader).loadDueDeliveriesLocked)
	start(nil, func() time.Duration { return expiryCheckInterval },
		(*storeReader).finalizeExpiredDeliveriesLocked)
	wg.Wait()
}

// run repeats the steps until ctx is done. After a round without work, it waits for a signal on
// wake, or for maxWait.
func (r *storeReader) run(
	ctx context.Context, wake <-chan struct{}, maxWait func() time.Duration, steps []readStep,
) {
	for ctx.Err() == nil {
		r.didWorkThisRound = false
		for _, step := range steps {
			r.runStepWithBackoff(ctx, step)
		}
		r.dispatcher.reportMissedNotifications(suspectedAnomalyGracePeriod)
		if r.didWorkThisRound {
			continue
		}
		r.recordSuccess()
		select {
		case <-ctx.Done():
		case <-wake:
		case <-time.After(maxWait()):
		}
	}
}

func (d *Dispatcher) untilDueDeliveryCheck() time.Duration {
	d.mu.Lock()
	defer d.mu.Unlock()
	return time.Until(d.nextDueDeliveryCheckAt)
}

// runStepWithBackoff calls step with the dispatcher's lock held. If step fails, the method sleeps
// for a backoff delay. If step succeeds and returns didWork = true, the method starts delivery
// attempts.
func (r *storeReader) runStepWithBackoff(ctx context.Context, step readStep) {
	if ctx.Err() != nil {
		return
	}
	r.dispatcher.mu.Lock()
	didWork, err := step(r, ctx)
	r.dispatcher.mu.Unlock()
	switch {
	case err != nil:
		r.didWorkThisRound = true
		r.recordFailure(ctx, err)
		delay := storeBackoff.Delay(r.consecutiveFailures, r.dispatcher.jitter.Uint64())
		_ = retry.Sleep(ctx, delay)
	case didWork:
		r.didWorkThisRound = true
		r.recordSuccess()
		r.dispatcher.startAttempts()
	}
}

func (r *storeReader) recordFailure(ctx context.Context, err error) {
	r.consecutiveFailures++
	r.dispatcher.mu.Lock()
	// The store operation returned an error, but it may have taken effect anyway. In that case, the
	// store may now hold ready deliveries that the dispatcher was never told about.
	r.dispatcher.suppressAnomalyReportsLocked()
	if r.consecutiveFailures == 1 {
		r.dispatcher.failingReaderCount++
	}
	isFirstFailure := r.dispatcher.watchdog.readFailure == nil && ctx.Err() == nil
	if isFirstFailure {
		r.dispatcher.watchdog.readFailure = &sink.StuckMessage{
			Kind:  sink.StuckKindUnreadable,
			Since: time.Now(),
			Cause: err.Error(),
		}
	}
	r.dispatcher.mu.Unlock()
	// The store logs its own outages, and is also unavailable until it has first connected.
	_, isUnavailable := errors.AsType[*sink.UnavailableError](err)
	if isFirstFailure && !isUnavailable {
		r.dispatcher.cfg.Logger.Warn("Cannot read from the store. Deliveries wait in the store "+
			"until it recovers.",
			"err", err)
	}
}

func (r *storeReader) recordSuccess() {
	if r.consecutiveFailures == 0 {
		return
	}
	r.consecutiveFailures = 0
	r.dispatcher.mu.Lock()
	if r.dispatcher.failingReaderCount--; r.dispatcher.failingReaderCount == 0 {
		r.dispatcher.watchdog.readFailure = nil
	}
	r.dispatcher.mu.Unlock()
}

// callStoreWithoutLock releases the dispatcher's lock, runs the function "call", and acquires the
// lock again. The returned inFlightStoreOp lists the deliveries that changed in the meantime. For
// those deliveries, the data that the function read from the store may be stale.
func (r *storeReader) callStoreWithoutLock(call func()) *inFlightStoreOp {
	op := r.dispatcher.beginStoreOpLocked()
	r.dispatcher.mu.Unlock()
	call()
	r.dispatcher.mu.Lock()
	delete(r.dispatcher.inFlightStoreOps, op)
	return op
}

// prefetchLocked reads more deliveries from the store. It reads them for each
// delivery subqueue (see sink.Subqueue) that has only a few deliveries left in the cache.
func (r *storeReader) prefetchLocked(ctx context.Context) (didWork bool, err error) {
	d := r.dispatcher
	d.refreshQueueOwnershipLocked()
	retry.TrySignal(d.wakeScanner)
	cursors := d.resources.cacheBudget.planStoreReads(time.Now())
	if len(cursors) == 0 {
		return false, nil
	}

	var deliveries []*sink.Delivery
	var isCut bool
	op := r.callStoreWithoutLock(func() {
		deliveries, isCut, err = d.cfg.Queue.ReadSubqueues(ctx, cursors, maxBytesPerRead)
	})

	// The deliveries slice is sorted by delivery subqueue, with the subqueues in the same order as
	// in cursors.
	for _, cursor := range cursors {
		n := 0
		for n < len(deliveries) && deliveries[n].Subqueue() == cursor.Subqueue {
			n++
		}
		found := deliveries[:n]
		deliveries = deliveries[n:]
		hasMore := err != nil || n >= cursor.Limit || (isCut && len(deliveries) == 0)

		d.recheckSuspectedAnomalyLocked(op, cursor.Subqueue, found)
		c := d.channelForDestinationLocked(cursor.Destination)
		q := c.cache.subqueues[cursor.Subqueue]
		if q != nil && n > 0 {
			q.lastReadAt = time.Now() // a slow read must not look like slow delivery
			// If the read was cut here, the next plan must expect large deliveries.
			q.usage().observeEntrySize(estimateEntrySize(&found[n-1].Record))
		}

		if q != nil && q.isOrdered {
			d.finishOrderedReadLocked(c, q, op, found, hasMore)
			continue
		}

		if q != nil && q.readCursor.IsZero() && !cursor.After.IsZero() {
			// q was rewound during the read, and may have lost deliveries that should go first.
			found, hasMore = nil, true
		}
		for _, delivery := range found {
			if !d.cacheDeliveryLocked(op, delivery, true) {
				hasMore = true
				break
			}
			cursor.After = delivery.Record.ID
		}
		c.finishSubqueueRead(cursor, hasMore)
	}
	return true, err
}

// loadDueDeliveriesLocked finds the deferred deliveries that have become due, marks them as
// ready in the store, and adds them to the cache.
func (r *storeReader) loadDueDeliveriesLocked(ctx context.Context) (didWork bool, err error) {
	d := r.dispatcher
	now := time.Now()
	if now.Before(d.nextDueDeliveryCheckAt) {
		return false, nil
	}

	// Set nextDueDeliveryCheckAt before calling the store. The lock is released during that call,
	// so scheduleDeliveryPollLocked may move nextDueDeliveryCheckAt earlier in the meantime.
	// Setting the field after the call would overwrite that earlier time.
	d.nextDueDeliveryCheckAt = now.Add(maxDueDeliveryPollInterval)
	if len(d.refreshQueueOwnershipLocked().Queues) == 0 {
		return false, nil
	}

	expectedNothingDue := d.reconciler.expectsNoDueDeliveries
	// Assume that no more deliveries will become due after the MarkDueDeliveriesReady call below.
	// If a due time becomes known, even while MarkDueDeliveriesReady is running,
	// scheduleDeliveryPollLocked clears expectsNoDueDeliveries again.
	d.reconciler.expectsNoDueDeliveries = true
	var readyDeliveries []*sink.Delivery
	var nextDue time.Duration
	op := r.callStoreWithoutLock(func() {
		readyDeliveries, nextDue, err = d.cfg.Queue.MarkDueDeliveriesReady(
			ctx, maxDueDeliveriesPerBatch)
	})

	isUnexpectedlyDue := expectedNothingDue && d.reconciler.expectsNoDueDeliveries
	for _, delivery := range readyDeliveries {
		isUnknownDelivery := d.isNewDeliveryLocked(op, delivery)
		d.cacheDeliveryLocked(op, delivery, false)
		if isUnexpectedlyDue && isUnknownDelivery {
			d.reconciler.recordUnexpectedDueDelivery(delivery)
		}
	}
	retry.TrySignal(d.wakeReader) // for the deliveries that were not cached

	switch {
	case err != nil:
		d.scheduleDeliveryPollLocked(0)
	case nextDue >= 0:
		d.scheduleDeliveryPollLocked(nextDue)
	}
	return len(readyDeliveries) > 0, err
}

// finalizeExpiredDeliveriesLocked finalizes messages that expired while they were waiting to be
// sent, such as messages to dead destinations.
func (r *storeReader) finalizeExpiredDeliveriesLocked(
	ctx context.Context,
) (didWork bool, err error) {
	d := r.dispatcher
	ownership := d.refreshQueueOwnershipLocked()
	if len(ownership.Queues) == 0 || ownership.DeliveryPaused {
		return false, nil
	}

	d.expiredInFlight = slices.DeleteFunc(d.expiredInFlight, func(id message.ID) bool {
		entry := d.resources.entries[id]
		return entry == nil || entry.phase == entryPhaseWaiting
	})
	except := d.expiredInFlight
	var expiredDeliveries []*sink.Delivery
	op := r.callStoreWithoutLock(func() {
		expiredDeliveries, err = d.cfg.Queue.ListExpired(ctx, expiryBatchSize, except...)
	})

	var batch []sink.DeliveryChange
	for _, delivery := range expiredDeliveries {
		change := d.changeForExpiryLocked(delivery) // reserving ends a wait for disk space
		d.addStalledAttemptsLocked(&change)
		switch id := delivery.Record.ID; {
		case op.changedDeliveryIDs[id]:
		case d.reserveMessageLocked(id):
			batch = append(batch, change)
		default:
			d.expiredInFlight = append(d.expiredInFlight, id)
		}
	}
	if len(batch) == 0 {
		return len(d.expiredInFlight) > len(except), err
	}

	r.callStoreWithoutLock(func() {
		if d.outcomeWriter.writeBatch(ctx, batch) {
			d.onChangesRecorded(batch)
		}
	})
	return true, err
}

// runNextScanQueryLocked runs the next query of the scan's current round. A scan searches the store
// for ready deliveries that the cache does not know about.
func (r *storeReader) runNextScanQueryLocked(ctx context.Context) (didWork bool, err error) {
	d := r.dispatcher
	scan := &d.resources.scan
	span, limit, ok := d.resources.nextScanStep(time.Now(), d.refreshQueueOwnershipLocked().Queues)
	if !ok {
		return false, nil
	}

	var foundSubqueues []sink.Subqueue
	op := r.callStoreWithoutLock(func() {
		foundSubqueues, err = d.cfg.Queue.ScanSubqueues(ctx, span.startAfterSubqueue, limit)
	})
	if err != nil {
		scan.remainingRanges = append(scan.remainingRanges, span)
		return true, err
	}

	// During a pause, each reconciliation would read all held deliveries again, and report them.
	skip := scan.isReconciliation && d.queueOwnership.DeliveryPaused
	for _, key := range foundSubqueues {
		if skip || !span.contains(key) || !d.canDispatchSubqueueLocked(key) {
			continue
		}
		cache := d.channelForDestinationLocked(key.Destination).cache
		if scan.isReconciliation && cache.subqueues[key] == nil {
			d.reconciler.recordUncachedSubqueue(key)
		}
		cache.markSubqueuePartiallyCached(key)
		d.watchdog.addScannedSubqueue(key)
	}
	retry.TrySignal(d.wakeReader)

	scan.totalQueryDuration += time.Since(op.startedAt)
	scan.updateRemainingRanges(time.Now(), span, foundSubqueues, len(foundSubqueues) >= limit)
	return true, nil
}

// scanOverflowLocked runs the next query of an overflowScan whose account has room.
func (r *storeReader) scanOverflowLocked(ctx context.Context) (didWork bool, err error) {
	d := r.dispatcher
	scan := &d.resources.scan
	overflow, limit, ok := scan.nextOverflowStep()
	if !ok {
		return false, nil
	}
	after := scan.overflows[overflow].after
	var found []sink.Subqueue
	r.callStoreWithoutLock(func() { found, err = d.cfg.Queue.ScanSubqueues(ctx, after, limit) })
	if err != nil {
		return true, err
	}
	for _, key := range found {
		if overflow.contains(key) && d.canDispatchSubqueueLocked(key) &&
			d.channelForDestinationLocked(key.Destination).cache == overflow.cache {
			overflow.cache.markSubqueuePartiallyCached(key)
		}
	}
	retry.TrySignal(d.wakeReader)
	scan.advanceOverflow(overflow, found, len(found) >= limit)
	return true, nil
}
