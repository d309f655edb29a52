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

	"github.com/coreos/go-systemd/v22/daemon"

	"forebay/sink/postgres"
	"forebay/sink/retry"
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

// Left says what a stop has left on this machine, and nowhere else. It is the answer to POST
// /drain?wait=true.
type Left struct {
	Log      int  `json:"wal"`                 // accepted messages that are not in the store
	Outcomes int  `json:"unrecorded_outcomes"` // sent, and not recorded: they are sent again
	Embedded bool `json:"embedded"`            // the store is on this machine, too
	Unsent   int  `json:"unsent"`              // messages there that still have to be sent
	// CopiesOf is a silent node of whose messages only copies on this machine are left.
	CopiesOf uint16 `json:"replicas_of,omitzero"`
}

// Left waits until a stop has handed over what it can, and returns what it could not.
func (l *lifecycle) Left(ctx context.Context) (Left, error) {
	select {
	case <-l.handedOver:
		return l.left, nil
	case <-ctx.Done():
		return Left{}, context.Cause(ctx)
	}
}

// findLeft finds out what is only on this machine, after the drain and delivery have ended. Until
// emptied, the store still gets messages of other nodes that this one has copies of.
func (a *Appliance) findLeft(ctx context.Context, emptied time.Time) Left {
	left := Left{Outcomes: a.delivery.UnrecordedCount(), Embedded: a.cfg.UsesEmbeddedStore()}
	for _, n := range a.log.Stats().Backlog {
		left.Log += n
	}
	if a.holder != nil {
		left.CopiesOf = a.holder.DrainBeforeStop(ctx, emptied)
	}
	if left.Embedded {
		counts, err := a.store.Backlog(ctx)
		if err != nil {
			a.logger.Warn("It is not known whether the embedded store still has messages to send.", "err", err)
		}
		for _, n := range counts {
			left.Unsent += n.Ready + n.Deferred
		}
	}
	if left.Log > 0 {
		a.logger.Warn("The store did not take all messages. Keep the data directory: nobody else has them, "+
			"and the next start with it hands them over.", "messages", left.Log, "data_dir", a.cfg.DataDir)
	}
	if database, ok := a.store.(*postgres.Store); ok && database.Health().Up && left == (Left{}) {
		if err := database.ReleaseQueues(ctx); err != nil {
			a.logger.Warn("The database was not told that this appliance has stopped. "+
				"Others wait longer before they send what it still had to send.", "err", err)
		}
	}
	a.lifecycle.left = left
	close(a.lifecycle.handedOver)
	return left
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

// announce tells the service manager when the appliance is ready, and then feeds its watchdog. It
// may take hours until a group has a leader, if most nodes are down.
func (a *Appliance) announce(ctx context.Context) error {
	for {
		wait, cancel := context.WithTimeout(ctx, time.Minute)
		err := a.group.WaitReady(wait)
		late := wait.Err() != nil
		cancel()
		if err == nil {
			break
		}
		if ctx.Err() != nil {
			return nil
		}
		if !late {
			return err
		}
		notify(extendTimeout(2 * time.Minute))
	}
	for !a.listeners.serving.Load() && !a.lifecycle.draining.Load() { // a new log first asks the database for its numbers
		if retry.Wait(ctx, 10*time.Millisecond) != nil {
			return nil
		}
	}
	if a.lifecycle.draining.Load() {
		return nil
	}
	a.logger.Info("ready", "version", a.options.Version, "node", a.cfg.NodeID, "api", a.Addr().String(), "data_dir", a.cfg.DataDir,
		"waiting", a.log.QueuedCount(), "started_in", time.Since(a.started).Round(time.Millisecond).String())
	notify(daemon.SdNotifyReady)
	if a.options.Ready != nil {
		if err := a.options.Ready(ctx); err != nil && ctx.Err() == nil {
			return err
		}
	}
	return a.feedWatchdog(ctx)
}

const feedsPerInterval = 3 // how often the watchdog is fed within its interval, so that one feed may fail

// feedWatchdog tells the service manager that the appliance works, as long as the self-check
// succeeds.
func (a *Appliance) feedWatchdog(ctx context.Context) error {
	interval, err := daemon.SdWatchdogEnabled(false)
	if err != nil {
		return fmt.Errorf("read the watchdog's interval: %w", err)
	}
	if interval == 0 {
		return nil
	}
	tick := time.NewTicker(interval / feedsPerInterval)
	defer tick.Stop()
	for {
		checking, cancel := context.WithTimeout(ctx, interval/2)
		err := a.log.SelfCheck(checking)
		cancel()
		if err == nil {
			notify(daemon.SdNotifyWatchdog)
		} else if ctx.Err() == nil {
			a.logger.Error("the self-check failed; if it goes on, the service manager ends the process", "err", err)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil
		}
	}
}

// extendTimeout asks the service manager for more time to start or stop.
func extendTimeout(t time.Duration) string {
	return fmt.Sprintf("EXTEND_TIMEOUT_USEC=%d", t.Microseconds())
}

func notify(state string) { _, _ = daemon.SdNotify(false, state) }
