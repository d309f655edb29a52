package dispatch

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"forebay/raftstate/failover"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	// outcomeFlushInterval is how long attempt outcomes accumulate before they are written to the
	// store together. The delay is harmless, because no receiver waits for this write. Batching is
	// worthwhile: for PostgreSQL, a transaction that records one outcome costs twice as much as a
	// transaction that inserts one message.
	outcomeFlushInterval = 200 * time.Millisecond
	// outcomeFlushThreshold is the batch size that triggers a write before outcomeFlushInterval
	// has passed. It must be well below maxUnrecordedAttempts, because new attempts wait
	// while maxUnrecordedAttempts outcomes are waiting to be written.
	outcomeFlushThreshold     = maxUnrecordedAttempts / 4
	maxOutcomesPerTransaction = 500
)

// storeBackoff is the retry schedule for failed store operations.
var storeBackoff = retry.Backoff{Base: 100 * time.Millisecond, Max: failover.MaxBackoff}

// outcomeWriter buffers the outcomes of attempts and writes them to the store in batches.
type outcomeWriter struct {
	queueStore      sink.Queue
	logger          *slog.Logger
	jitter          *retry.Jitter
	pendingChanges  chan sink.DeliveryChange
	lastWriteFailed atomic.Bool // the last write to the store failed
	// batchBuffer holds the batch that run is collecting or writing.
	batchBuffer [maxOutcomesPerTransaction]sink.DeliveryChange
}

func newOutcomeWriter(store sink.Queue, logger *slog.Logger, jitter *retry.Jitter) *outcomeWriter {
	pending := make(chan sink.DeliveryChange, maxOutcomesPerTransaction)
	return &outcomeWriter{queueStore: store, logger: logger, jitter: jitter,
		pendingChanges: pending}
}

// run writes the changes from the Go channel w.pendingChanges to the store, until w.pendingChanges
// is closed. It groups the changes into batches, because a transaction costs about the same no
// matter how many changes it contains. After writing a batch, it passes the batch to onRecorded.
// Any follow-up changes that onRecorded returns are written immediately.
func (w *outcomeWriter) run(
	ctx context.Context, onRecorded func([]sink.DeliveryChange) []sink.DeliveryChange,
) {
	flushTimer := time.NewTimer(0)
	defer flushTimer.Stop()
	for firstChange := range w.pendingChanges {
		batch := w.collectBatch(firstChange, flushTimer.C)
		for changes := batch; len(changes) > 0 && w.writeBatch(ctx, changes); {
			changes = onRecorded(changes)
		}
		clear(batch) // let the messages be garbage collected
		flushTimer.Reset(outcomeFlushInterval)
	}
}

// canDelayOutcomeWrite reports whether writing an outcome may be delayed until a batch fills up. A
// delay is usually safe: if a crash loses the outcome, the message is merely sent again. It is
// unsafe for a message whose stored status is "sending". If the outcome of such a message is lost,
// the message could be marked as failed although it was delivered. The outcome of a test event is
// not delayed either, because a client is waiting for it.
func canDelayOutcomeWrite(c sink.DeliveryChange) bool {
	return c.Record.State.Status != message.Sending && !c.Record.IsTestEvent
}

// collectBatch returns a batch that starts with firstChange. It collects outcomes until flushTimer
// fires, the batch reaches outcomeFlushThreshold, or an outcome arrives that must not wait.
func (w *outcomeWriter) collectBatch(
	firstChange sink.DeliveryChange, flushTimer <-chan time.Time,
) []sink.DeliveryChange {
	batch := append(w.batchBuffer[:0], firstChange)
	mustFlush := !canDelayOutcomeWrite(firstChange)
	for !mustFlush && len(batch) < outcomeFlushThreshold {
		select {
		case next, open := <-w.pendingChanges:
			if !open {
				return batch
			}
			batch = append(batch, next)
			mustFlush = !canDelayOutcomeWrite(next)
		case <-flushTimer:
			mustFlush = true
		}
	}
	for len(w.pendingChanges) > 0 && len(batch) < maxOutcomesPerTransaction {
		batch = append(batch, <-w.pendingChanges)
	}
	return batch
}

// writeBatch writes a batch of outcomes to the store, retrying for as long as the store is down. It
// returns false if ctx is done before the write succeeds. In that case, the batch's messages are
// sent again after the node restarts.
func (w *outcomeWriter) writeBatch(ctx context.Context, batch []sink.DeliveryChange) bool {
	for attempt := 1; ; attempt++ {
		err := w.queueStore.RecordChanges(ctx, batch)
		w.lastWriteFailed.Store(err != nil)
		if err == nil {
			return true
		}
		if attempt == 1 {
			w.logger.Warn("Cannot record the outcomes of attempts in the store. New attempts are "+
				"limited until the store recovers.", "outcomes", len(batch), "err", err)
		}
		waitErr := retry.Sleep(ctx, storeBackoff.Delay(attempt, w.jitter.Uint64()))
		if waitErr != nil {
			w.logger.Error("Could not record the outcomes of attempts before shutdown. These "+
				"messages will be sent again.", "outcomes", len(batch), "err", err)
			return false
		}
	}
}
