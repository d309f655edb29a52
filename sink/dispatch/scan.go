package dispatch

import (
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// scan looks in the store for flows that a channel does not know: all of them after a start or a
// take-over, and later those for which there was no room. It goes round all queues and lanes. A
// round for which there is no reason is a safety net: see nets.go.
type scan struct {
	spans   []span        // what is left of this round
	took    time.Duration // by the store's answers in this round, not by waiting for it or for room
	net     bool          // this round had no reason, and none has come since
	next    time.Time     // when the next round begins at the latest
	reason  bool          // the next round has one: it is known that memory may lack flows
	hurried bool          // the next round does not wait for its time
}

// span is a part of a round: what follows a flow in its queue and lane.
type span struct {
	after       sink.Flow
	sameAccount bool // it ends with the flows of that account
}

const (
	scanFlows = 256 // at a time, if there is room
	scanRest  = 30 * time.Second
	scanShare = 30           // unless it is hurried, scanning takes a thirtieth of the time at most
	lastText  = "\U0010FFFF" // comes after every destination
)

// expect notes that the store may have flows which memory lacks. The next round will find them.
func (s *scan) expect() {
	s.reason = true
	s.net = false
}

// hurry is the same, but the next round begins as soon as this one has ended.
func (s *scan) hurry() {
	s.expect()
	s.hurried = true
}

// busy reports whether a round is under way, or about to begin.
func (s *scan) busy() bool { return len(s.spans) > 0 || s.hurried }

// beginIfDue begins a round, if none is under way and it is time for one.
func (s *scan) beginIfDue(now time.Time, queues []sink.QueueID) {
	due := s.hurried || !now.Before(s.next)
	if len(s.spans) > 0 || !due {
		return
	}
	*s = scan{next: now.Add(scanRest), net: !s.reason}
	for _, q := range queues {
		for lane := range message.Priority(message.NumPriorities) {
			s.spans = append(s.spans, span{after: sink.Flow{Queue: q, Priority: lane}})
		}
	}
}

// removeFirst returns what to scan next. A round must be under way.
func (s *scan) removeFirst() span {
	first := s.spans[0]
	s.spans = s.spans[1:]
	return first
}

// found ends a step that has found some flows. more says that there may be further ones. Those of
// the same account are scanned separately from the rest, so that an account with very many
// destinations does not keep out the others.
func (s *scan) found(now time.Time, at span, flows []sink.Flow, more bool) {
	if more {
		last := flows[len(flows)-1]
		if at.has(last) {
			s.spans = append(s.spans, span{after: last, sameAccount: true})
		}
		if !at.sameAccount {
			last.Destination = lastText
			s.spans = append(s.spans, span{after: last})
		}
	}
	if len(s.spans) == 0 {
		s.next = now.Add(max(scanRest, scanShare*s.took))
	}
}

// has reports whether a flow that comes after the beginning of a span belongs to it.
func (s span) has(f sink.Flow) bool { return !s.sameAccount || f.Account == s.after.Account }
