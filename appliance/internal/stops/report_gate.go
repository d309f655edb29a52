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
// for their reports, and holds its attempts until none has any left.

const (
	routeCountReports = "NODE /reports/waiting"
	// countReportsTimeout is how long a silent node holds up the attempts. Its reports take effect
	// when it returns, or when its follower stores them.
	countReportsTimeout = 500 * time.Millisecond
	reportPollInterval  = 50 * time.Millisecond
	// maxReportWait ends the hold if some report cannot be applied.
	maxReportWait = 15 * time.Second
)

var errReportsWaiting = errors.New("reports from the store's outage are being applied")

// reportGate remembers for which outage the reports have been applied. The zero value is closed.
type reportGate struct {
	openFor atomic.Pointer[time.Time] // the store's Health.UpSince

	mu                     sync.Mutex // guards the fields below
	closedFor, closedSince time.Time
}

func (g *reportGate) isOpen(upSince time.Time) bool {
	openFor := g.openFor.Load()
	return openFor != nil && openFor.Equal(upSince)
}

// closedDuration returns the time since its first call with upSince.
func (g *reportGate) closedDuration(upSince time.Time) time.Duration {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closedSince.IsZero() || !g.closedFor.Equal(upSince) {
		g.closedFor, g.closedSince = upSince, time.Now()
	}
	return time.Since(g.closedSince)
}

// AreReportsWaiting reports whether the store is up, but still lacks reports from its last outage.
// Usually it costs no request.
func (s *Service) AreReportsWaiting(ctx context.Context) bool {
	health := s.cfg.Store.Health()
	if !health.Up || s.reports.isOpen(health.UpSince) {
		return false
	}
	_ = s.reportChecks.Do(ctx, "", struct{}{}) // only ctx can fail it
	return !s.reports.isOpen(health.UpSince)
}

// checkReports opens the gate for the last outage, unless a node has reports.
func (s *Service) checkReports(ctx context.Context, _ []struct{}) error {
	upSince := s.cfg.Store.Health().UpSince
	if s.reports.isOpen(upSince) {
		return nil
	}

	count := s.cfg.WAL.CountReports()
	if count == 0 && s.cfg.Format.Current() >= compat.V5 {
		callCtx, cancel := context.WithTimeout(ctx, countReportsTimeout)
		defer cancel()
		admin.CallOtherNodes(callCtx, s.cfg.Nodes, admin.NodeRequest{Route: routeCountReports},
			func(n int, _ error) { count += n })
	}

	if ctx.Err() == nil && (count == 0 || s.reports.closedDuration(upSince) >= maxReportWait) {
		s.reports.openFor.Store(&upSince)
	}
	return nil
}

// awaitReports returns nil if the attempt may go on.
func (s *Service) awaitReports(ctx context.Context, r *message.Record) error {
	if !s.AreReportsWaiting(ctx) || s.match(r).Cancellation != nil {
		return nil
	}
	if r.HasAttempts() {
		return errReportsWaiting // a report may settle the last attempt, so the message must be read again
	}

	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	for retry.Sleep(ctx, reportPollInterval) == nil {
		if !s.AreReportsWaiting(ctx) {
			return nil
		}
	}
	return errReportsWaiting
}
