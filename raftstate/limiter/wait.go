package limiter

import (
	"context"
	"time"
)

// waiting is what calls on this node need, and wait for until the next answer about their account.
type waiting struct {
	tokens   int64
	slots    int64
	answered chan struct{} // closed by wake; nil while nobody waits
}

func (w *waiting) none() bool { return w.tokens == 0 && w.slots == 0 }

// answer returns a channel that is closed when the next answer is there.
func (w *waiting) answer() <-chan struct{} {
	if w.answered == nil {
		w.answered = make(chan struct{})
	}
	return w.answered
}

func (w *waiting) wake() {
	if w.answered != nil {
		close(w.answered)
		w.answered = nil
	}
}

type woken uint8 // what has ended a wait

const (
	timeUp woken = iota // or the context has ended
	byFirst
	bySecond
)

// waitFor waits until one of the signals comes, d has passed or ctx ends. A nil channel never
// signals.
//
// A Client waits in no other way, and calls this through its field wait. A simulation replaces
// that, and so runs the same code in its own time and order.
func waitFor(ctx context.Context, d time.Duration, first, second <-chan struct{}) woken {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-first:
		return byFirst
	case <-second:
		return bySecond
	case <-timer.C:
	case <-ctx.Done():
	}
	return timeUp
}

// signal never blocks. If the last signal has not been noticed yet, another one is not needed.
func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
