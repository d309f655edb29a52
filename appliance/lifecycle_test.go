package appliance

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"
)

// TestPhases: the end of a phase waits for the parts that it must wait for, and for
// no others, and for none beyond the limit; the other phases go on.
func TestPhases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		p := newLifecycle()
		p.initPhases(ctx, slog.New(slog.DiscardHandler))
		ends := func(after time.Duration) func(context.Context) error {
			return func(ctx context.Context) error {
				<-ctx.Done()
				time.Sleep(after)
				return nil
			}
		}
		p.base.start("base", ends(0))
		p.drain.start("awaited", ends(time.Second))
		p.drain.startUnawaited("aside", ends(2*time.Second))
		p.monitoring.start("slow", ends(time.Hour))
		cancel() // asks for a stop, which needs all of them
		synctest.Wait()
		if err := errors.Join(p.base.ctx.Err(), p.drain.ctx.Err(), p.monitoring.ctx.Err()); err != nil {
			t.Fatalf("the end of Run's context ended a phase: %v", err)
		}

		began := time.Now()
		limit, cancelLimit := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancelLimit()
		p.drain.stop(limit, errStopping)
		if took := time.Since(began); took != time.Second {
			t.Errorf("the phase ended after %v, want the second of the part that is awaited", took)
		}
		if !errors.Is(context.Cause(p.drain.ctx), errStopping) || p.base.ctx.Err() != nil || p.monitoring.ctx.Err() != nil {
			t.Errorf("after drain ended: drain %v, base %v, watch %v", context.Cause(p.drain.ctx), p.base.ctx.Err(), p.monitoring.ctx.Err())
		}
		p.monitoring.stop(limit, nil)
		if took := time.Since(began); took != 10*time.Second {
			t.Errorf("a slow part was waited for until %v, want the limit", took)
		}
		p.base.stop(limit, errStopping)
		p.wait(nil)
	})
}

// TestFailure: after a failure every phase ends at once, with the failure as the cause,
// and what hangs is not waited for.
func TestFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newLifecycle()
		p.initPhases(t.Context(), slog.New(slog.DiscardHandler))
		broken, disk := errors.New("broken"), make(chan struct{})
		p.drain.start("fails", func(context.Context) error { return broken })
		p.base.start("hangs", func(context.Context) error { <-disk; return nil })
		err := p.abort(<-p.fatal)
		if !errors.Is(err, broken) || !errors.Is(context.Cause(p.monitoring.ctx), broken) {
			t.Errorf("the failure is %v, the cause of the end %v", err, context.Cause(p.monitoring.ctx))
		}
		began := time.Now()
		p.wait(err)
		if err := p.close(func() error { <-disk; return nil }, defaultCloseTimeout); err == nil {
			t.Error("close waited for what hangs")
		}
		if took := time.Since(began); took != 2*failureGracePeriod {
			t.Errorf("the end took %v, want twice %v", took, failureGracePeriod)
		}
		close(disk)
		p.goroutines.Wait()
		if err := p.close(nil, defaultCloseTimeout); err != nil {
			t.Errorf("a later close: %v", err)
		}
	})
}
