package dispatch

import (
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// flowScan looks in the store for flows that a channel does not know: all of them after a start or a
// take-over, and later those for which there was no room. It goes round all queues and lanes. A
// round for which there is no reason is a safety net: see nets.go.
type flowScan struct {
	spans               []scanSpan    // what is left of this round
	queryTime           time.Duration // by the store's answers in this round, not by waiting for it or for room
	isReconciliation    bool          // this round had no reason, and none has come since
	nextRoundAt         time.Time     // when the next round begins at the latest
	expectsMissingFlows bool          // the next round has one: it is known that memory may lack flows
	expedited           bool          // the next round does not wait for its time
}

// scanSpan is a part of a round: what follows a flow in its queue and lane.
type scanSpan struct {
	after       sink.Flow
	sameAccount bool // it ends with the flows of that account
}

const (
	scanBatchSize  = 256 // at a time, if there is room
	scanInterval   = 30 * time.Second
	scanIdleFactor = 30           // unless it is hurried, scanning takes a thirtieth of the time at most
	maxDestination = "\U0010FFFF" // comes after every destination
)

// expectMissingFlows notes that the store may have flows which memory lacks. The next round will find them.
func (s *flowScan) expectMissingFlows() {
	s.expectsMissingFlows = true
	s.isReconciliation = false
}

// expedite is the same, but the next round begins as soon as this one has ended.
func (s *flowScan) expedite() {
	s.expectMissingFlows()
	s.expedited = true
}

// isActive reports whether a round is under way, or about to begin.
func (s *flowScan) isActive() bool { return len(s.spans) > 0 || s.expedited }

// startIfDue begins a round, if none is under way and it is time for one.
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

// popSpan returns what to scan next. A round must be under way.
func (s *flowScan) popSpan() scanSpan {
	first := s.spans[0]
	s.spans = s.spans[1:]
	return first
}

// finishStep ends a step that has found some flows. more says that there may be further ones. Those of
// the same account are scanned separately from the rest, so that an account with very many
// destinations does not keep out the others.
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

// contains reports whether a flow that comes after the beginning of a span belongs to it.
func (s scanSpan) contains(f sink.Flow) bool { return !s.sameAccount || f.Account == s.after.Account }
