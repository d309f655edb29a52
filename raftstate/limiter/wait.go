package limiter

import (
	"context"
	"time"
)

// leaseWaiters tracks the callers on this node that are waiting for tokens or concurrency slots of
// one account. It counts how many of each the callers need. The callers are woken when the cluster
// next responds to a lease request for the account.
type leaseWaiters struct {
	neededTokens     int64
	neededLowTokens  int64 // for low-priority messages, which neededTokens excludes
	neededSlots      int64
	clusterResponded chan struct{} // closed by wakeAll; nil if no caller is waiting
}

func (w *leaseWaiters) isEmpty() bool {
	return w.neededTokens == 0 && w.neededLowTokens == 0 && w.neededSlots == 0
}

// nextResponseSignal returns a channel that is closed when the cluster's next response for the
// account arrives.
func (w *leaseWaiters) nextResponseSignal() <-chan struct{} {
	if w.clusterResponded == nil {
		w.clusterResponded = make(chan struct{})
	}
	return w.clusterResponded
}

func (w *leaseWaiters) wakeAll() {
	if w.clusterResponded != nil {
		close(w.clusterResponded)
		w.clusterResponded = nil
	}
}

type wakeReason uint8 // wakeReason says why waitForSignal returned.

const (
	wokenByTimeout wakeReason = iota // the wait timed out, or its context was canceled
	wokenByFirstChannel
	wokenBySecondChannel
)

// waitForSignal waits until one of the two channels is signaled, the duration d has passed, or ctx
// is canceled. A nil channel is never signaled.
//
// A Client does all its waiting in this function, which it calls through the field
// Client.waitForSignal. A simulation replaces that field in order to run the Client with a
// simulated clock and scheduler.
func waitForSignal(ctx context.Context, d time.Duration, first, second <-chan struct{}) wakeReason {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-first:
		return wokenByFirstChannel
	case <-second:
		return wokenBySecondChannel
	case <-timer.C:
	case <-ctx.Done():
	}
	return wokenByTimeout
}

// trySignal signals ch without blocking. If a signal is already pending, the new one is redundant
// and is dropped.
func trySignal(ch chan struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}
