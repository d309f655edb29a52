package stops

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"forebay/httpapi/admin"
	"forebay/sink/retry"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// A complaint that has waited in some node's WAL for the store must take effect before the messages
// that have waited with it. After each outage, and when it starts, a node therefore asks the others
// for their reports, and holds its attempts until none has any left. The attempt for a message that nobody
// can have received yet waits only for the reports of failures, because no other can stop it.

const (
	routeCountReports = "NODE /reports/waiting"
	// countReportsTimeout is how long a silent node holds up the attempts. Its reports take effect
	// when it returns, or when its follower stores them.
	countReportsTimeout = 500 * time.Millisecond
	reportPollInterval  = 50 * time.Millisecond
	// maxReportStall ends the hold if some report cannot be applied. A slow store must not end it, so it
	// is as long as one transaction may take.
	maxReportStall = 30 * time.Second
)

var errReportsWaiting = errors.New("reports from the store's outage are being applied")

// reportGate remembers for which outage the reports have been applied. The zero value is closed.
type reportGate struct {
	openFor atomic.Pointer[time.Time] // the store's Health.UpSince

	mu          sync.Mutex // guards the fields below
	closedFor   time.Time  // the same as openFor
	fewestCount int        // of the reports that were left for closedFor
	fewestSince time.Time
}

func (g *reportGate) isOpen(upSince time.Time) bool {
	openFor := g.openFor.Load()
	return openFor != nil && openFor.Equal(upSince)
}

// observe notes how many reports are left, and opens the gate if there are none, or if their number has
// stopped falling.
func (g *reportGate) observe(upSince time.Time, count int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.fewestSince.IsZero() || !g.closedFor.Equal(upSince) || count < g.fewestCount {
		g.closedFor, g.fewestCount, g.fewestSince = upSince, count, time.Now()
	}
	if count == 0 || time.Since(g.fewestSince) >= maxReportStall {
		g.openFor.Store(&upSince)
	}
}

// AreReportsWaiting reports whether the store is up, but still lacks reports from its last outage.
// Usually it costs no request.
func (s *Service) AreReportsWaiting(ctx context.Context) bool {
	return s.isClosed(ctx, &s.allReports)
}

func (s *Service) isClosed(ctx context.Context, gate *reportGate) bool {
	health := s.cfg.Store.Health()
	if !health.Up || gate.isOpen(health.UpSince) {
		return false
	}
	_ = s.reportChecks.Do(ctx, "", struct{}{}) // only ctx can fail it
	return !gate.isOpen(health.UpSince)
}

// checkReports opens each gate for the last outage, unless a node has such reports.
func (s *Service) checkReports(ctx context.Context, _ []struct{}) error {
	upSince := s.cfg.Store.Health().UpSince
	if s.allReports.isOpen(upSince) && s.failureReports.isOpen(upSince) {
		return nil
	}

	counts := s.cfg.WAL.CountReports()
	if s.cfg.Format.Current() >= compat.V5 {
		callCtx, cancel := context.WithTimeout(ctx, countReportsTimeout)
		defer cancel()
		admin.CallOtherNodes(callCtx, s.cfg.Nodes, admin.NodeRequest{Route: routeCountReports},
			func(other message.ReportCounts, _ error) {
				counts.All += other.All
				counts.Failures += other.Failures
			})
	}

	if ctx.Err() == nil {
		s.allReports.observe(upSince, counts.All)
		s.failureReports.observe(upSince, counts.Failures)
	}
	return nil
}

// awaitReports returns nil if the attempt may go on.
func (s *Service) awaitReports(ctx context.Context, r *message.Record) error {
	gate := &s.failureReports
	if r.HasAttempts() || r.MaybeSent || r.IsFallback {
		gate = &s.allReports
	}

	if !s.isClosed(ctx, gate) || s.match(r).Cancellation != nil {
		return nil
	}
	if r.HasAttempts() {
		return errReportsWaiting // a report may settle the last attempt, so the message must be read again
	}

	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	for retry.Sleep(ctx, reportPollInterval) == nil {
		if !s.isClosed(ctx, gate) {
			return nil
		}
	}
	return errReportsWaiting
}
