package dispatch

import (
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// flowScan searches the store for flows (groups of ready deliveries) that are missing from a
// channel's cache. After a start or a queue takeover, all flows are missing; later, only those that
// did not fit. The scan runs in rounds, each of which covers every owned queue and priority. A
// round that expects to find nothing is a reconciliation scan: see reconciler.
type flowScan struct {
	spans []scanSpan // the remaining work of this round
	// Total query time in this round, excluding waits and failed queries.
	queryTime        time.Duration
	isReconciliation bool      // a missing flow that this round finds is a possible anomaly
	nextRoundAt      time.Time // latest start of the next round
	// expectsMissingFlows means that the cache may lack flows for a known reason, so the next round
	// must not report them as anomalies.
	expectsMissingFlows bool
	expedited           bool // start the next round without waiting for nextRoundAt
}

// scanSpan is a range of flows that remains to be scanned. It starts behind the flow in its field
// after, and stays within that flow's queue and priority.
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

// expectMissingFlows records that the store may have deliveries that the cache does not know about.
// The next round of the scan finds them without reporting an anomaly.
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

// isActive reports whether a scan of the store is in progress or about to start.
func (s *flowScan) isActive() bool { return len(s.spans) > 0 || s.expedited }

// startIfDue starts a scan of the given queues if one is due and none is in progress.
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

// popSpan removes and returns the next range to query. s.spans must not be empty.
func (s *flowScan) popSpan() scanSpan {
	first := s.spans[0]
	s.spans = s.spans[1:]
	return first
}

// finishStep records the result of one scan query. If hasMore is true, the rest of the queried
// range is queued in two parts: the remaining flows of the last account, and the accounts after it.
// This way an account with very many destinations cannot starve the other accounts.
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
