// Package retry has exponential backoff, and waits that end when their context does.
package retry

import (
	"context"
	"math/bits"
	"time"
)

// Backoff is a schedule of retries: exponential, with a cap and jitter. Each delay is random
// between half of its maximum and all of it ("equal jitter" in M. Brooker, "Exponential Backoff And
// Jitter", AWS Architecture Blog, 2015). So callers that failed together spread out, and a service
// that was away is called again before three times that time has passed.
type Backoff struct {
	Base time.Duration // maximum before the first retry, > 0
	Max  time.Duration // maximum before any retry, ≥ Base
}

// MaxDelay returns the longest delay before the given retry, counted from 1.
func (b Backoff) MaxDelay(attempt int) time.Duration {
	doublings := max(attempt-1, 0)
	if doublings >= 63 || b.Max>>doublings < b.Base { // shifting Base up could overflow
		return b.Max
	}
	return b.Base << doublings
}

// Delay returns how long to wait before the given retry, counted from 1. random must be 64 random
// bits.
func (b Backoff) Delay(attempt int, random uint64) time.Duration {
	ceiling := b.MaxDelay(attempt)
	jitter, _ := bits.Mul64(random, uint64(ceiling/2)+1)
	return ceiling - ceiling/2 + time.Duration(jitter)
}

// Wait waits for the given time. If ctx ends before that, it returns the cause.
func Wait(ctx context.Context, d time.Duration) error {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-timer.C:
		return nil
	}
}

// Signal makes sure that a channel with a capacity of 1 has something to be read.
func Signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Repeat calls do after the first time and then at intervals, until ctx ends.
func Repeat(ctx context.Context, initialDelay, interval time.Duration, fn func()) error {
	for wait := initialDelay; Wait(ctx, wait) == nil; wait = interval {
		fn()
	}
	return nil
}
