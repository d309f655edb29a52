package wal

import (
	"log/slog"
	"sync/atomic"
	"time"
)

// stall notices when the disk hangs, so that a commit neither succeeds nor fails. The commit goes
// on waiting. But after Config.CommitLimit its callers are told that the outcome is unknown, and
// new requests are refused, until the disk answers.
type stall struct {
	limit time.Duration
	log   *slog.Logger
	timer *time.Timer // runs during each commit

	// late is closed when a commit takes too long, and replaced when that has ended.
	late atomic.Pointer[chan struct{}]
}

func newStall(cfg Config) *stall {
	s := &stall{limit: cfg.CommitLimit, log: cfg.Logger}
	s.renew()
	s.timer = time.AfterFunc(time.Hour, func() {
		const text = "the log's disk does not answer: nothing is accepted until it does"
		s.log.Error(text, "waited", s.limit)
		close(*s.late.Load())
	})
	s.timer.Stop()
	return s
}

func (s *stall) renew() {
	late := make(chan struct{})
	s.late.Store(&late)
}

// over returns a channel that is closed when a commit takes too long.
func (s *stall) over() <-chan struct{} { return *s.late.Load() }

// begin and end must be called around each commit.
func (s *stall) begin() { s.timer.Reset(s.limit) }

func (s *stall) end() {
	if s.timer.Stop() {
		return
	}
	<-s.over() // the timer's function may only just have begun
	s.renew()
	s.log.Warn("the log's disk answers again: accepting")
}

// Stalled reports whether appends are refused because the disk does not answer.
func (l *Log) Stalled() bool { return isClosed(l.stall.over()) }
