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
	recordPause = 200 * time.Millisecond
	// A group of recordEarly does not wait for the end of the pause. This must be well below
	// mostUnrecorded, at which no more attempts begin.
	recordEarly = mostUnrecorded / 4
	recordMost  = 500 // outcomes in one transaction
)

// storeBackoff is the wait after a call to the store that failed.
var storeBackoff = retry.Backoff{Base: 100 * time.Millisecond, Max: 5 * time.Second}

// outcomes has what became of deliveries until it is recorded.
type outcomes struct {
	store   sink.Queue
	logger  *slog.Logger
	waiting chan sink.Change
	stuck   atomic.Bool // the store doesn't accept them
}

func newOutcomes(store sink.Queue, logger *slog.Logger) *outcomes {
	return &outcomes{store: store, logger: logger, waiting: make(chan sink.Change, recordMost)}
}

// record records what is waiting until that is closed. It does so in groups, one after the other,
// because a transaction costs about the same whatever its size. recorded gets each group, and
// returns what has to be recorded right after it.
func (o *outcomes) record(ctx context.Context, recorded func([]sink.Change) []sink.Change) {
	pause := time.NewTimer(0)
	defer pause.Stop()
	for first := range o.waiting {
		group := o.gather(first, pause.C)
		for len(group) > 0 && o.write(ctx, group) {
			group = recorded(group)
		}
		pause.Reset(recordPause)
	}
}

// mayWait reports whether an outcome may wait for others. If a crash undoes it, the message is sent
// again. But one that the store has as sending may then end as failed, although it has arrived.
func mayWait(c sink.Change) bool { return c.Record.State.Status != message.Sending }

// gather returns the group that begins with first: all that waits when the pause is over, when
// there are enough, or when one may not wait.
func (o *outcomes) gather(first sink.Change, pause <-chan time.Time) []sink.Change {
	group := append(make([]sink.Change, 0, len(o.waiting)+1), first)
	for over := !mayWait(first); !over && len(group) < recordEarly; {
		select {
		case next, open := <-o.waiting:
			if !open {
				return group
			}
			group = append(group, next)
			over = !mayWait(next)
		case <-pause:
			over = true
		}
	}
	for len(o.waiting) > 0 && len(group) < recordMost {
		group = append(group, <-o.waiting)
	}
	return group
}

// write records outcomes, however long the store is down. If ctx ends before that, it returns
// false, and the messages are sent again after the next start.
func (o *outcomes) write(ctx context.Context, group []sink.Change) bool {
	for try := 1; ; try++ {
		err := o.store.RecordChanges(ctx, group)
		o.stuck.Store(err != nil)
		if err == nil {
			return true
		}
		if try == 1 {
			o.logger.Warn("The store doesn't take the outcomes of attempts. "+
				"Few new attempts begin until it does.", "outcomes", len(group), "err", err)
		}
		stopped := retry.Wait(ctx, storeBackoff.Delay(try, rand.Uint64()))
		if stopped != nil {
			o.logger.Error("The store didn't take the outcomes of attempts before the stop. "+
				"These messages are sent again.", "outcomes", len(group), "err", err)
			return false
		}
	}
}
