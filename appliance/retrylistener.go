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

// retryListener is a listener for operators. If it can't be opened at the start, for example because
// another program has its port, or if it fails later, the appliance goes on without it, and opens
// it as soon as that works.
type retryListener struct {
	configKey string // of its setting
	open      func() (net.Listener, error)
	logger    *slog.Logger

	mu       sync.Mutex
	listener net.Listener // nil until it is open
	lastErr  error        // why it is not open
	closed   bool
}

const listenRetryInterval = time.Second // how often a listener that can't be opened is tried again

// tryOpen opens the listener, if it is not open yet, and reports whether it is.
func (l *retryListener) tryOpen() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed || l.listener != nil {
		return l.listener != nil
	}
	previousErr := l.lastErr
	l.listener, l.lastErr = l.open()
	switch {
	case l.lastErr != nil && previousErr == nil:
		l.logger.Error("a listener for operators can't be opened; "+
			"the appliance goes on without it, and tries again", "key", l.configKey, "err", l.lastErr)
	case l.lastErr == nil && previousErr != nil:
		l.logger.Info("a listener for operators is open", "key", l.configKey, "address", l.listener.Addr())
	}
	return l.listener != nil
}

// serve calls by with the listener whenever it is open, until ctx ends.
func (l *retryListener) serve(
	ctx context.Context, serve func(context.Context, net.Listener) error,
) error {
	for {
		if l.tryOpen() {
			err := serve(ctx, l.listener)
			if err == nil {
				return nil
			}
			l.closeAfterError(err)
		}
		if retry.Wait(ctx, listenRetryInterval) != nil {
			return nil
		}
	}
}

// closeAfterError closes a listener that takes no more connections.
func (l *retryListener) closeAfterError(err error) {
	l.logger.Error("a listener for operators has failed; "+
		"the appliance goes on without it, and tries again", "key", l.configKey, "err", err)
	l.mu.Lock()
	defer l.mu.Unlock()
	_ = l.listener.Close() // the server may have done that
	l.listener = nil
	l.lastErr = err
}

// addr returns nil while the listener is not open.
func (l *retryListener) addr() net.Addr {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.listener == nil {
		return nil
	}
	return l.listener.Addr()
}

// problems says why the listener is not open, if it isn't.
func (l *retryListener) problems() config.Problems {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lastErr == nil {
		return nil
	}
	return config.Problems{{Key: l.configKey, Message: l.lastErr.Error()}}
}

func (l *retryListener) close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	if l.listener == nil {
		return nil
	}
	return l.listener.Close()
}
