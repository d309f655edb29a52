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

// lifecycle has what ends an appliance: somebody asks it to stop, or a part fails. After a failure
// the log is not drained, and no part is waited for longer than failureGracePeriod.
type lifecycle struct {
	stopRequested chan struct{} // closed when somebody has asked
	stopOnce      sync.Once
	fatal         chan error // the first failure; capacity 1, as later ones follow from it

	drainDone   chan struct{} // closed when left is known
	drainReport DrainReport

	draining atomic.Bool // the appliance is stopping: /readyz says so, and new submissions are refused soon
	failed   atomic.Bool

	// The goroutines of Run, in phases, which the stop ends one after the other:

	base       *phase // what the others work with
	drain      *phase // what takes messages from the log, and what may be interrupted
	limits     *phase // what has this node's share of the accounts' limits
	monitoring *phase // what shows operators the stop
	goroutines sync.WaitGroup
	logger     *slog.Logger

	closeOnce sync.Once
	closeErr  error // of the first close
}

// failureGracePeriod is how long the parts get to end after one of them has failed: a disk that hangs
// must not keep the process from being started again.
const failureGracePeriod = 3 * time.Second

func newLifecycle() *lifecycle {
	return &lifecycle{stopRequested: make(chan struct{}), drainDone: make(chan struct{}), fatal: make(chan error, 1)}
}

// reportFatal ends Run with an error, as a part has failed. It does not block.
func (l *lifecycle) reportFatal(err error) {
	select {
	case l.fatal <- err:
	default:
	}
}

const defaultCloseTimeout = time.Minute // how long a Close without a stop may take

// close calls release once, and returns its error every time. After a failure it waits for
// failureGracePeriod only.
func (l *lifecycle) close(release func() error, timeout time.Duration) error {
	if l.failed.Load() {
		timeout = 0
	}
	finished := runWithTimeout(max(timeout, failureGracePeriod), func() {
		l.closeOnce.Do(func() { l.closeErr = release() })
	})
	if !finished {
		l.failed.Store(true) // who closes once more need not wait as long again
		return errors.New("not everything could be closed in time: the disk may not answer")
	}
	return l.closeErr
}

// runWithTimeout reports whether f returned in time. If not, f goes on until the process ends.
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

// closeIf closes a part, if New has made it.
func closeIf(created bool, name string, closeFn func() error) error {
	if !created {
		return nil
	}
	if err := closeFn(); err != nil && !errors.Is(err, net.ErrClosed) {
		return fmt.Errorf("close %s: %w", name, err)
	}
	return nil
}

// initPhases makes the phases. They go on when ctx ends, as the stop that then begins needs them.
func (l *lifecycle) initPhases(ctx context.Context, logger *slog.Logger) {
	l.logger = logger
	l.base = l.newPhase(context.WithoutCancel(ctx))
	l.drain = l.newPhase(l.base.ctx)
	l.limits = l.newPhase(l.base.ctx)
	l.monitoring = l.newPhase(l.base.ctx)
}

// abort ends every phase at once, and returns err for Run to return.
func (l *lifecycle) abort(err error) error {
	l.failed.Store(true)
	l.base.cancel(err)
	return err
}

// wait waits until every goroutine has returned; if Run returns an error, no longer than
// failureGracePeriod.
func (l *lifecycle) wait(err error) {
	if err == nil {
		l.goroutines.Wait()
	} else if !runWithTimeout(failureGracePeriod, l.goroutines.Wait) {
		l.logger.Error(
			"parts did not end after the failure of one; the process ends without them")
	}
}

// phase is some of the goroutines of Run, which the stop ends together.
type phase struct {
	lifecycle *lifecycle
	ctx       context.Context
	cancel    context.CancelCauseFunc
	awaited   map[string]<-chan struct{} // by the names of the parts; closed when they have ended
}

func (l *lifecycle) newPhase(parent context.Context) *phase {
	ctx, cancel := context.WithCancelCause(parent)
	return &phase{l, ctx, cancel, map[string]<-chan struct{}{}}
}

// start starts a part for whose end the stop waits before it takes the next step.
func (p *phase) start(name string, run func(context.Context) error) {
	p.awaited[name] = p.startUnawaited(name, run)
}

// startUnawaited starts a part for whose end the stop does not wait.
func (p *phase) startUnawaited(name string, run func(context.Context) error) (ended <-chan struct{}) {
	done := make(chan struct{})
	p.lifecycle.goroutines.Go(func() {
		defer close(done)
		if err := run(p.ctx); err != nil {
			p.lifecycle.reportFatal(fmt.Errorf("%s: %w", name, err))
		}
	})
	return done
}

// stop tells the parts to end, with the cause, and waits for them until limit ends.
func (p *phase) stop(ctx context.Context, cause error) {
	p.cancel(cause)
	for name, done := range p.awaited {
		select {
		case <-done:
		case <-ctx.Done():
			p.lifecycle.logger.Error("a part did not stop in time", "component", name)
		}
	}
}
