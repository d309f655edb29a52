package wal

import (
	"log/slog"
	"sync/atomic"
	"time"
)

// stallDetector notices when the disk hangs, so that a commit neither succeeds nor fails. The commit goes
// on waiting. But after Config.CommitTimeout its callers are told that the outcome is unknown, and
// new requests are refused, until the disk answers.
type stallDetector struct {
	timeout time.Duration
	logger  *slog.Logger
	timer   *time.Timer // runs during each commit

	// stalledCh is closed when a commit takes too long, and replaced when that has ended.
	stalledCh atomic.Pointer[chan struct{}]
}

func newStallDetector(cfg Config) *stallDetector {
	s := &stallDetector{timeout: cfg.CommitTimeout, logger: cfg.Logger}
	s.reset()
	s.timer = time.AfterFunc(time.Hour, func() {
		const text = "the log's disk does not answer: nothing is accepted until it does"
		s.logger.Error(text, "waited", s.timeout)
		close(*s.stalledCh.Load())
	})
	s.timer.Stop()
	return s
}

func (s *stallDetector) reset() {
	ch := make(chan struct{})
	s.stalledCh.Store(&ch)
}

// stalled returns a channel that is closed when a commit takes too long.
func (s *stallDetector) stalled() <-chan struct{} { return *s.stalledCh.Load() }

// beginCommit and end must be called around each commit.
func (s *stallDetector) beginCommit() { s.timer.Reset(s.timeout) }

func (s *stallDetector) endCommit() {
	if s.timer.Stop() {
		return
	}
	<-s.stalled() // the timer's function may only just have begun
	s.reset()
	s.logger.Warn("the log's disk answers again: accepting")
}

// IsStalled reports whether appends are refused because the disk does not answer.
func (l *Log) IsStalled() bool { return isClosed(l.stall.stalled()) }
