package dispatch

import (
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// flowScan searches the store for flows that are missing from a channel's cache: all flows after a
// start or a queue takeover, and later the flows that did not fit. Each round covers every owned
// queue and priority. A round that expects no missing flows is a reconciliation scan: see
// reconciler.
type flowScan struct {
	spans []scanSpan // the remaining work of this round
	// Total query time in this round, excluding waits and failed queries.
	queryTime        time.Duration
	isReconciliation bool      // no missing flows have been expected since this round began
	nextRoundAt      time.Time // latest start of the next round
	// expectsMissingFlows means that the cache may lack flows for a known reason, so the next round
	// is not a reconciliation scan.
	expectsMissingFlows bool
	expedited           bool // start the next round without waiting for nextRoundAt
}

// scanSpan is a range of flows to scan: those that sort after a given flow in its queue and
// priority.
type scanSpan struct {
	after       sink.Flow
	sameAccount bool // the span ends with the last flow of after.Account
}

const (
	scanBatchSize  = 256 // maximum flows per query
	scanInterval   = 30 * time.Second
	scanIdleFactor = 30           // unless expedited, scans use at most 1/30 of the time
	maxDestination = "\U0010FFFF" // sorts after every destination
)

// expectMissingFlows records that the store may have flows that the cache lacks. The next round
// finds them without reporting an anomaly.
func (s *flowScan) expectMissingFlows() {
	s.expectsMissingFlows = true
	s.isReconciliation = false
}

// expedite is like expectMissingFlows, but also starts the next round as soon as the current round
// ends.
func (s *flowScan) expedite() {
	s.expectMissingFlows()
	s.expedited = true
}

// isActive reports whether a round is in progress or about to start.
func (s *flowScan) isActive() bool { return len(s.spans) > 0 || s.expedited }

// startIfDue starts a round if one is due and none is in progress.
func (s *flowScan) startIfDue(now time.Time, queues []sink.QueueID) {
	due := s.expedited || !now.Before(s.nextRoundAt)
	if len(s.spans) > 0 || !due {
		return
	}
	*s = flowScan{nextRoundAt: now.Add(scanInterval), isReconciliation: !s.expectsMissingFlows}
	for _, q := range queues {
		for priority := range message.Priority(message.NumPriorities) {
			s.spans = append(s.spans, scanSpan{after: sink.Flow{Queue: q, Priority: priority}})
		}
	}
}

// popSpan removes and returns the next span to scan. A round must be in progress.
func (s *flowScan) popSpan() scanSpan {
	first := s.spans[0]
	s.spans = s.spans[1:]
	return first
}

// finishStep records that scanning a span returned flows. If hasMore is true, the rest of the span
// is queued as two spans: the remaining flows of the last account, and the accounts after it. This
// way an account with very many destinations cannot starve the other accounts.
func (s *flowScan) finishStep(now time.Time, scanned scanSpan, flows []sink.Flow, hasMore bool) {
	if hasMore {
		last := flows[len(flows)-1]
		if scanned.contains(last) {
			s.spans = append(s.spans, scanSpan{after: last, sameAccount: true})
		}
		if !scanned.sameAccount {
			last.Destination = maxDestination
			s.spans = append(s.spans, scanSpan{after: last})
		}
	}
	if len(s.spans) == 0 {
		s.nextRoundAt = now.Add(max(scanInterval, scanIdleFactor*s.queryTime))
	}
}

// contains reports whether f, which must sort after s.after, lies within the span.
func (s scanSpan) contains(f sink.Flow) bool {
	return !s.sameAccount || f.Account == s.after.Account
}
