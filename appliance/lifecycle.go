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
// the log is not drained, and no part is waited for longer than failureGrace.
type lifecycle struct {
	stopAsked chan struct{} // closed when somebody has asked
	askOnce   sync.Once
	fatal     chan error // the first failure; capacity 1, as later ones follow from it

	handedOver chan struct{} // closed when left is known
	left       Left

	draining atomic.Bool // the appliance is stopping: /readyz says so, and new submissions are refused soon
	failed   atomic.Bool

	// The goroutines of Run, in phases, which the stop ends one after the other:

	base   *phase // what the others work with
	drain  *phase // what takes messages from the log, and what may be interrupted
	limits *phase // what has this node's share of the accounts' limits
	watch  *phase // what shows operators the stop
	all    sync.WaitGroup
	logger *slog.Logger

	closeOnce sync.Once
	closeErr  error // of the first close
}

// failureGrace is how long the parts get to end after one of them has failed: a disk that hangs
// must not keep the process from being started again.
const failureGrace = 3 * time.Second

func newLifecycle() *lifecycle {
	return &lifecycle{stopAsked: make(chan struct{}), handedOver: make(chan struct{}), fatal: make(chan error, 1)}
}

// die ends Run with an error, as a part has failed. It does not block.
func (l *lifecycle) die(err error) {
	select {
	case l.fatal <- err:
	default:
	}
}

const unhurried = time.Minute // how long a Close without a stop may take

// close calls release once, and returns its error every time. After a failure it waits for
// failureGrace only.
func (l *lifecycle) close(release func() error, limit time.Duration) error {
	if l.failed.Load() {
		limit = 0
	}
	ended := within(max(limit, failureGrace), func() {
		l.closeOnce.Do(func() { l.closeErr = release() })
	})
	if !ended {
		l.failed.Store(true) // who closes once more need not wait as long again
		return errors.New("not everything could be closed in time: the disk may not answer")
	}
	return l.closeErr
}

// within reports whether f returned in time. If not, f goes on until the process ends.
func within(limit time.Duration, f func()) bool {
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		f()
	}()
	select {
	case <-ended:
		return true
	case <-time.After(limit):
		return false
	}
}

// closeIf closes a part, if New has made it.
func closeIf(made bool, part string, closePart func() error) error {
	if !made {
		return nil
	}
	if err := closePart(); err != nil && !errors.Is(err, net.ErrClosed) {
		return fmt.Errorf("close %s: %w", part, err)
	}
	return nil
}

// begin makes the phases. They go on when ctx ends, as the stop that then begins needs them.
func (l *lifecycle) begin(ctx context.Context, logger *slog.Logger) {
	l.logger = logger
	l.base = l.newPhase(context.WithoutCancel(ctx))
	l.drain = l.newPhase(l.base.ctx)
	l.limits = l.newPhase(l.base.ctx)
	l.watch = l.newPhase(l.base.ctx)
}

// fail ends every phase at once, and returns err for Run to return.
func (l *lifecycle) fail(err error) error {
	l.failed.Store(true)
	l.base.cancel(err)
	return err
}

// join waits until every goroutine has returned; if Run returns an error, no longer than
// failureGrace.
func (l *lifecycle) join(err error) {
	if err == nil {
		l.all.Wait()
	} else if !within(failureGrace, l.all.Wait) {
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

// run starts a part for whose end the stop waits before it takes the next step.
func (p *phase) run(name string, part func(context.Context) error) {
	p.awaited[name] = p.runAside(name, part)
}

// runAside starts a part for whose end the stop does not wait.
func (p *phase) runAside(name string, part func(context.Context) error) (ended <-chan struct{}) {
	done := make(chan struct{})
	p.lifecycle.all.Go(func() {
		defer close(done)
		if err := part(p.ctx); err != nil {
			p.lifecycle.die(fmt.Errorf("%s: %w", name, err))
		}
	})
	return done
}

// end tells the parts to end, with the cause, and waits for them until limit ends.
func (p *phase) end(limit context.Context, cause error) {
	p.cancel(cause)
	for name, ended := range p.awaited {
		select {
		case <-ended:
		case <-limit.Done():
			p.lifecycle.logger.Error("a part did not stop in time", "component", name)
		}
	}
}
