package appliance

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"
)

// TestPhaseStopWaitsOnlyForAwaitedComponents stops one shutdownPhase, which is a group of
// goroutines that are stopped together. Stopping must wait for the goroutines launched by
// shutdownPhase.start, but not for those launched by startUnawaitedComponent. It must never wait
// past the deadline. The goroutines of other phases must keep running.
func TestPhaseStopWaitsOnlyForAwaitedComponents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		lc := newLifecycle()
		lc.initPhases(ctx, slog.New(slog.DiscardHandler))
		componentWithStopDelay := func(delay time.Duration) func(context.Context) error {
			return func(ctx context.Context) error {
				<-ctx.Done()
				time.Sleep(delay)
				return nil
			}
		}
		lc.storeAndRaftComponents.startComponent("base", componentWithStopDelay(0))
		lc.drainComponents.startComponent("awaited", componentWithStopDelay(time.Second))
		lc.drainComponents.startUnawaitedComponent("unawaited", componentWithStopDelay(2*time.Second))
		lc.monitoringComponents.startComponent("slow", componentWithStopDelay(time.Hour))
		cancel() // Request a graceful shutdown. The request alone must not cancel any phase.
		synctest.Wait()
		if err := errors.Join(lc.storeAndRaftComponents.ctx.Err(), lc.drainComponents.ctx.Err(),
			lc.monitoringComponents.ctx.Err()); err != nil {
			t.Fatalf("canceling Run's context canceled a phase: %v", err)
		}

		start := time.Now()
		deadlineCtx, cancelDeadline := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancelDeadline()
		lc.drainComponents.stop(deadlineCtx, errStopping)
		if elapsed := time.Since(start); elapsed != time.Second {
			t.Errorf("the phase stopped after %v, want 1s, the time that the awaited component needs", elapsed)
		}
		if !errors.Is(context.Cause(lc.drainComponents.ctx), errStopping) ||
			lc.storeAndRaftComponents.ctx.Err() != nil || lc.monitoringComponents.ctx.Err() != nil {
			t.Errorf("after stopping the drain phase: drain %v, base %v, monitoring %v",
				context.Cause(lc.drainComponents.ctx), lc.storeAndRaftComponents.ctx.Err(),
				lc.monitoringComponents.ctx.Err())
		}
		lc.monitoringComponents.stop(deadlineCtx, nil)
		if elapsed := time.Since(start); elapsed != 10*time.Second {
			t.Errorf("waited for a slow component until %v, want the deadline of 10s", elapsed)
		}
		lc.storeAndRaftComponents.stop(deadlineCtx, errStopping)
		lc.waitForGoroutines(nil)
	})
}

// TestFailureCancelsAllLifecyclePhasesImmediately checks that a failure cancels the context of
// every lifecycle phase, with the error as the context's cause. It also checks that hung components
// are abandoned after the grace period.
func TestFailureCancelsAllLifecyclePhasesImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lc := newLifecycle()
		lc.initPhases(t.Context(), slog.New(slog.DiscardHandler))
		errBroken, unblock := errors.New("broken"), make(chan struct{})
		lc.drainComponents.startComponent("fails", func(context.Context) error { return errBroken })
		lc.storeAndRaftComponents.startComponent("hangs", func(context.Context) error { <-unblock; return nil })
		err := lc.abort(<-lc.fatalErr)
		if !errors.Is(err, errBroken) || !errors.Is(context.Cause(lc.monitoringComponents.ctx), errBroken) {
			t.Errorf("got error %v and cancellation cause %v, want the component's error for both",
				err, context.Cause(lc.monitoringComponents.ctx))
		}
		start := time.Now()
		lc.waitForGoroutines(err)
		if err := lc.close(func() error { <-unblock; return nil }, defaultCloseTimeout); err == nil {
			t.Error("close returned nil although the release function hung")
		}
		if elapsed := time.Since(start); elapsed != 2*stopTimeoutAfterFailure {
			t.Errorf("stopping took %v, want twice %v", elapsed, stopTimeoutAfterFailure)
		}
		close(unblock)
		lc.goroutines.Wait()
		if err := lc.close(nil, defaultCloseTimeout); err != nil {
			t.Errorf("second close: got %v, want nil", err)
		}
	})
}
