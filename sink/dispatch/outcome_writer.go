package dispatch

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	// After a group of outcomes, the next one has so long to come together. No receiver waits for
	// that, and a transaction with one outcome costs PostgreSQL twice as much as one with a new
	// message.
	recordInterval = 200 * time.Millisecond
	// A group of earlyFlushSize does not wait for the end of the pause. This must be well below
	// maxUnrecorded, at which no more attempts begin.
	earlyFlushSize = maxUnrecorded / 4
	maxRecordBatch = 500 // outcomes in one transaction
)

// storeBackoff is the wait after a call to the store that failed.
var storeBackoff = retry.Backoff{Base: 100 * time.Millisecond, Max: 5 * time.Second}

// outcomeWriter has what became of deliveries until it is recorded.
type outcomeWriter struct {
	store   sink.Queue
	logger  *slog.Logger
	pending chan sink.Change
	failing atomic.Bool // the store doesn't accept them
}

func newOutcomeWriter(store sink.Queue, logger *slog.Logger) *outcomeWriter {
	return &outcomeWriter{store: store, logger: logger, pending: make(chan sink.Change, maxRecordBatch)}
}

// run records what is waiting until that is closed. It does so in groups, one after the other,
// because a transaction costs about the same whatever its size. recorded gets each group, and
// returns what has to be recorded right after it.
func (w *outcomeWriter) run(ctx context.Context, onRecorded func([]sink.Change) []sink.Change) {
	flushTimer := time.NewTimer(0)
	defer flushTimer.Stop()
	for first := range w.pending {
		batch := w.collectBatch(first, flushTimer.C)
		for len(batch) > 0 && w.writeBatch(ctx, batch) {
			batch = onRecorded(batch)
		}
		flushTimer.Reset(recordInterval)
	}
}

// canWaitForBatch reports whether an outcome may wait for others. If a crash undoes it, the message is sent
// again. But one that the store has as sending may then end as failed, although it has arrived.
func canWaitForBatch(c sink.Change) bool { return c.Record.State.Status != message.Sending }

// collectBatch returns the group that begins with first: all that waits when the pause is over, when
// there are enough, or when one may not wait.
func (w *outcomeWriter) collectBatch(first sink.Change, flushTimer <-chan time.Time) []sink.Change {
	batch := append(make([]sink.Change, 0, len(w.pending)+1), first)
	for flush := !canWaitForBatch(first); !flush && len(batch) < earlyFlushSize; {
		select {
		case next, open := <-w.pending:
			if !open {
				return batch
			}
			batch = append(batch, next)
			flush = !canWaitForBatch(next)
		case <-flushTimer:
			flush = true
		}
	}
	for len(w.pending) > 0 && len(batch) < maxRecordBatch {
		batch = append(batch, <-w.pending)
	}
	return batch
}

// writeBatch records outcomes, however long the store is down. If ctx ends before that, it returns
// false, and the messages are sent again after the next start.
func (w *outcomeWriter) writeBatch(ctx context.Context, batch []sink.Change) bool {
	for attempt := 1; ; attempt++ {
		err := w.store.RecordChanges(ctx, batch)
		w.failing.Store(err != nil)
		if err == nil {
			return true
		}
		if attempt == 1 {
			w.logger.Warn("The store doesn't take the outcomes of attempts. "+
				"Few new attempts begin until it does.", "outcomes", len(batch), "err", err)
		}
		waitErr := retry.Wait(ctx, storeBackoff.Delay(attempt, rand.Uint64()))
		if waitErr != nil {
			w.logger.Error("The store didn't take the outcomes of attempts before the stop. "+
				"These messages are sent again.", "outcomes", len(batch), "err", err)
			return false
		}
	}
}
