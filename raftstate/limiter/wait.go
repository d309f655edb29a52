package limiter

import (
	"context"
	"time"
)

// waiters is what calls on this node need, and wait for until the next answer about their account.
type waiters struct {
	tokens    int64
	slots     int64
	responded chan struct{} // closed by wake; nil while nobody waits
}

func (w *waiters) isEmpty() bool { return w.tokens == 0 && w.slots == 0 }

// nextResponse returns a channel that is closed when the next answer is there.
func (w *waiters) nextResponse() <-chan struct{} {
	if w.responded == nil {
		w.responded = make(chan struct{})
	}
	return w.responded
}

func (w *waiters) wakeAll() {
	if w.responded != nil {
		close(w.responded)
		w.responded = nil
	}
}

type wakeReason uint8 // what has ended a wait

const (
	wokenByTimeout wakeReason = iota // or the context has ended
	wokenByFirst
	wokenBySecond
)

// waitForSignal waits until one of the signals comes, d has passed or ctx ends. A nil channel never
// signals.
//
// A Client waits in no other way, and calls this through its field wait. A simulation replaces
// that, and so runs the same code in its own time and order.
func waitForSignal(ctx context.Context, d time.Duration, first, second <-chan struct{}) wakeReason {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-first:
		return wokenByFirst
	case <-second:
		return wokenBySecond
	case <-timer.C:
	case <-ctx.Done():
	}
	return wokenByTimeout
}

// trySignal never blocks. If the last signal has not been noticed yet, another one is not needed.
func trySignal(ch chan struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}
