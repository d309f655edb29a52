package appliance

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"
)

// TestPhaseStopWaitsOnlyForAwaitedComponents checks what stopping one shutdown phase waits for. It
// must wait for components launched by the start method, but not for those launched by
// startUnawaited. It must never wait past the deadline. The other phases must keep running.
func TestPhaseStopWaitsOnlyForAwaitedComponents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		lc := newLifecycle()
		lc.initPhases(ctx, slog.New(slog.DiscardHandler))
		stopsAfter := func(after time.Duration) func(context.Context) error {
			return func(ctx context.Context) error {
				<-ctx.Done()
				time.Sleep(after)
				return nil
			}
		}
		lc.base.start("base", stopsAfter(0))
		lc.drain.start("awaited", stopsAfter(time.Second))
		lc.drain.startUnawaited("unawaited", stopsAfter(2*time.Second))
		lc.monitoring.start("slow", stopsAfter(time.Hour))
		cancel() // requests a graceful shutdown, which must not cancel any phase yet
		synctest.Wait()
		if err := errors.Join(lc.base.ctx.Err(), lc.drain.ctx.Err(), lc.monitoring.ctx.Err()); err != nil {
			t.Fatalf("canceling Run's context canceled a phase: %v", err)
		}

		start := time.Now()
		deadlineCtx, cancelDeadline := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancelDeadline()
		lc.drain.stop(deadlineCtx, errStopping)
		if elapsed := time.Since(start); elapsed != time.Second {
			t.Errorf("the phase stopped after %v, want 1s, the time that the awaited component needs", elapsed)
		}
		if !errors.Is(context.Cause(lc.drain.ctx), errStopping) || lc.base.ctx.Err() != nil || lc.monitoring.ctx.Err() != nil {
			t.Errorf("after stopping the drain phase: drain %v, base %v, monitoring %v", context.Cause(lc.drain.ctx), lc.base.ctx.Err(), lc.monitoring.ctx.Err())
		}
		lc.monitoring.stop(deadlineCtx, nil)
		if elapsed := time.Since(start); elapsed != 10*time.Second {
			t.Errorf("waited for a slow component until %v, want the deadline of 10s", elapsed)
		}
		lc.base.stop(deadlineCtx, errStopping)
		lc.wait(nil)
	})
}

// TestFailureCancelsAllPhasesImmediately checks that a failure cancels every phase with the error
// as the cause, and that hung components are abandoned after the grace period.
func TestFailureCancelsAllPhasesImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lc := newLifecycle()
		lc.initPhases(t.Context(), slog.New(slog.DiscardHandler))
		errBroken, unblock := errors.New("broken"), make(chan struct{})
		lc.drain.start("fails", func(context.Context) error { return errBroken })
		lc.base.start("hangs", func(context.Context) error { <-unblock; return nil })
		err := lc.abort(<-lc.fatal)
		if !errors.Is(err, errBroken) || !errors.Is(context.Cause(lc.monitoring.ctx), errBroken) {
			t.Errorf("got error %v and cancellation cause %v, want the component's error for both", err, context.Cause(lc.monitoring.ctx))
		}
		start := time.Now()
		lc.wait(err)
		if err := lc.close(func() error { <-unblock; return nil }, defaultCloseTimeout); err == nil {
			t.Error("close returned nil although the release function hung")
		}
		if elapsed := time.Since(start); elapsed != 2*failureGracePeriod {
			t.Errorf("stopping took %v, want twice %v", elapsed, failureGracePeriod)
		}
		close(unblock)
		lc.goroutines.Wait()
		if err := lc.close(nil, defaultCloseTimeout); err != nil {
			t.Errorf("second close: got %v, want nil", err)
		}
	})
}
