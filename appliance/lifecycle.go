package appliance

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// lifecycle tracks a node's goroutines and the two ways in which a node stops: a requested shutdown
// or the failure of a component. After a failure the WAL is not drained, and components get at most
// stopTimeoutAfterFailure to stop.
type lifecycle struct {
	stopRequested chan struct{} // closed by Appliance.RequestShutdown
	stopOnce      sync.Once
	// fatalErr receives the first fatal error. Later errors are only consequences of the first and
	// need not be kept, so the channel's capacity is 1.
	fatalErr chan error

	walDrained  chan struct{} // closed once the WAL drain has stopped
	drainDone   chan struct{} // closed once drainReport is set
	drainReport DrainReport

	// draining is set once shutdown has begun: /readyz fails, and new submissions will soon be
	// rejected.
	draining  atomic.Bool
	hasFailed atomic.Bool

	// Run's goroutines, grouped into phases that shutdown stops one after another:

	// Runs the store and Raft. The goroutines of the other shutdown phases depend on both.
	storeAndRaftComponents *shutdownPhase
	// Runs the WAL drain, message delivery, and tasks that are safe to interrupt.
	drainComponents *shutdownPhase
	// Runs the rate limiter, which leases tokens from the cluster.
	rateLimiterComponents *shutdownPhase
	// The monitoring phase runs the status reporting and the admin API. It keeps running during a
	// shutdown, so that operators can watch the progress.
	monitoringComponents *shutdownPhase
	goroutines           sync.WaitGroup
	logger               *slog.Logger

	closeOnce sync.Once
	closeErr  error // the result of the first call to close
}

// stopTimeoutAfterFailure is the time limit for stopping the components after one component has
// failed. The limit is short, so that the process exits and can be restarted even if the disk
// hangs.
const stopTimeoutAfterFailure = 3 * time.Second

func newLifecycle() *lifecycle {
	return &lifecycle{stopRequested: make(chan struct{}), walDrained: make(chan struct{}),
		drainDone: make(chan struct{}), fatalErr: make(chan error, 1)}
}

// reportFatal reports the failure of a component, which makes Run return err. It does not block.
func (l *lifecycle) reportFatal(err error) {
	select {
	case l.fatalErr <- err:
	default:
	}
}

// defaultCloseTimeout is how long Close waits for the components to stop if Close is called without
// a preceding graceful shutdown.
const defaultCloseTimeout = time.Minute

// close calls releaseResources and returns its error. Repeated calls of close do not call
// releaseResources again, and return the same error.
//
// If releaseResources does not finish within a time limit, close returns a timeout error instead.
// The limit is normally max(timeout, stopTimeoutAfterFailure). If a component has failed, the
// timeout argument is ignored and the limit is stopTimeoutAfterFailure.
func (l *lifecycle) close(releaseResources func() error, timeout time.Duration) error {
	if l.hasFailed.Load() {
		timeout = 0
	}
	finishedInTime := runWithTimeout(max(timeout, stopTimeoutAfterFailure), func() {
		l.closeOnce.Do(func() { l.closeErr = releaseResources() })
	})
	if !finishedInTime {
		// Mark the node as failed, so that a later call to close gives up after
		// stopTimeoutAfterFailure instead of waiting for the full timeout again.
		l.hasFailed.Store(true)
		return errors.New("timed out closing the node's components; the disk may be unresponsive")
	}
	return l.closeErr
}

// runWithTimeout runs f and reports whether f returned within timeout. After a timeout, f keeps
// running in the background.
func runWithTimeout(timeout time.Duration, f func()) bool {
	done := make(chan struct{})
	go func() {
		defer close(done)
		f()
	}()
	select {
	case <-done:
		return true
	case <-time.After(timeout):
		return false
	}
}

// closeIfCreated closes a component by calling closeFn. It does nothing if the created argument is
// false, which happens when New failed before it created the component.
func closeIfCreated(created bool, name string, closeFn func() error) error {
	if !created {
		return nil
	}
	if err := closeFn(); err != nil && !errors.Is(err, net.ErrClosed) {
		return fmt.Errorf("close %s: %w", name, err)
	}
	return nil
}

// initPhases creates the shutdown phases. Canceling ctx starts the graceful shutdown but does not
// cancel the phases, because the shutdown still needs their goroutines.
func (l *lifecycle) initPhases(ctx context.Context, logger *slog.Logger) {
	l.logger = logger
	l.storeAndRaftComponents = l.newPhase(context.WithoutCancel(ctx))
	l.drainComponents = l.newPhase(l.storeAndRaftComponents.ctx)
	l.rateLimiterComponents = l.newPhase(l.storeAndRaftComponents.ctx)
	l.monitoringComponents = l.newPhase(l.storeAndRaftComponents.ctx)
}

// abort cancels all phases immediately. It returns err unchanged, so that Run can return abort's
// result.
func (l *lifecycle) abort(err error) error {
	l.hasFailed.Store(true)
	l.storeAndRaftComponents.cancel(err)
	return err
}

// waitForGoroutines waits for all goroutines to return. err is the error that Appliance.Run
// returns. If err is not nil, waitForGoroutines gives up after stopTimeoutAfterFailure.
func (l *lifecycle) waitForGoroutines(err error) {
	if err == nil {
		l.goroutines.Wait()
	} else if !runWithTimeout(stopTimeoutAfterFailure, l.goroutines.Wait) {
		l.logger.Error(
			"some components did not stop after a fatal error; exiting without waiting for them")
	}
}

// shutdownPhase is a set of Run's goroutines that are stopped together during shutdown.
type shutdownPhase struct {
	lifecycle *lifecycle
	ctx       context.Context
	cancel    context.CancelCauseFunc
	// awaitedComponents holds the components that stop waits for. The key is the component's
	// name. The value is a channel that is closed when the component's goroutine returns.
	awaitedComponents map[string]<-chan struct{}
}

func (l *lifecycle) newPhase(parent context.Context) *shutdownPhase {
	ctx, cancel := context.WithCancelCause(parent)
	return &shutdownPhase{l, ctx, cancel, map[string]<-chan struct{}{}}
}

// startComponent runs a component in a goroutine that stop waits for. See also
// startUnawaitedComponent.
func (p *shutdownPhase) startComponent(name string, run func(context.Context) error) {
	p.awaitedComponents[name] = p.startUnawaitedComponent(name, run)
}

// startUnawaitedComponent runs a component in a goroutine. When the phase stops, the goroutine's
// context is canceled, but the phase does not wait for the goroutine to return. An error from the
// component is fatal to the node.
func (p *shutdownPhase) startUnawaitedComponent(name string, run func(context.Context) error) (ended <-chan struct{}) {
	done := make(chan struct{})
	p.lifecycle.goroutines.Go(func() {
		defer close(done)
		if err := run(p.ctx); err != nil {
			p.lifecycle.reportFatal(fmt.Errorf("%s: %w", name, err))
		}
	})
	return done
}

// stop cancels the phase with the given cause. It then waits until the components started by
// startComponent have returned, or until ctx is done.
func (p *shutdownPhase) stop(ctx context.Context, cause error) {
	p.cancel(cause)
	for name, done := range p.awaitedComponents {
		select {
		case <-done:
		case <-ctx.Done():
			p.lifecycle.logger.Error("a component did not stop in time", "component", name)
		}
	}
}
