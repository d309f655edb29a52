// testing/synctest needs a newer Go than the client itself does.
//go:build go1.25

package client

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
)

func TestCanceledCallReturnsSlotOnlyIfItWasGranted(t *testing.T) {
	for isGranted, wantFree := range map[bool]int{true: 1, false: 0} {
		synctest.Test(t, func(t *testing.T) {
			var s slots
			ctx, cancel := context.WithCancel(t.Context())
			result := make(chan error)
			go func() { result <- s.acquire(ctx, 0) }()
			synctest.Wait()

			// The lock keeps the canceled call in its queue until it has been woken.
			s.mu.Lock()
			cancel()
			s.wakeNext(isGranted)
			s.mu.Unlock()

			if err := <-result; !errors.Is(err, context.Canceled) || s.free != wantFree {
				t.Errorf("granted %t: got %v and %d free slots, want Canceled and %d", isGranted, err, s.free, wantFree)
			}
		})
	}
}
