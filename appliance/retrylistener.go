package appliance

import (
	"context"
	"log/slog"
	"net"
	"sync"
	"time"

	"forebay/appliance/config"
	"forebay/sink/retry"
)

// lateListener is a listener for operators. If it can't be opened at the start, for example because
// another program has its port, or if it fails later, the appliance goes on without it, and opens
// it as soon as that works.
type lateListener struct {
	key    string // of its setting
	open   func() (net.Listener, error)
	logger *slog.Logger

	mu     sync.Mutex
	opened net.Listener // nil until it is open
	fault  error        // why it is not open
	closed bool
}

const openEvery = time.Second // how often a listener that can't be opened is tried again

// try opens the listener, if it is not open yet, and reports whether it is.
func (l *lateListener) try() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed || l.opened != nil {
		return l.opened != nil
	}
	before := l.fault
	l.opened, l.fault = l.open()
	switch {
	case l.fault != nil && before == nil:
		l.logger.Error("a listener for operators can't be opened; "+
			"the appliance goes on without it, and tries again", "key", l.key, "err", l.fault)
	case l.fault == nil && before != nil:
		l.logger.Info("a listener for operators is open", "key", l.key, "address", l.opened.Addr())
	}
	return l.opened != nil
}

// serve calls by with the listener whenever it is open, until ctx ends.
func (l *lateListener) serve(
	ctx context.Context, by func(context.Context, net.Listener) error,
) error {
	for {
		if l.try() {
			err := by(ctx, l.opened)
			if err == nil {
				return nil
			}
			l.fail(err)
		}
		if retry.Wait(ctx, openEvery) != nil {
			return nil
		}
	}
}

// fail closes a listener that takes no more connections.
func (l *lateListener) fail(err error) {
	l.logger.Error("a listener for operators has failed; "+
		"the appliance goes on without it, and tries again", "key", l.key, "err", err)
	l.mu.Lock()
	defer l.mu.Unlock()
	_ = l.opened.Close() // the server may have done that
	l.opened = nil
	l.fault = err
}

// addr returns nil while the listener is not open.
func (l *lateListener) addr() net.Addr {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.opened == nil {
		return nil
	}
	return l.opened.Addr()
}

// missing says why the listener is not open, if it isn't.
func (l *lateListener) missing() config.Problems {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.fault == nil {
		return nil
	}
	return config.Problems{{Key: l.key, Message: l.fault.Error()}}
}

func (l *lateListener) close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	if l.opened == nil {
		return nil
	}
	return l.opened.Close()
}
