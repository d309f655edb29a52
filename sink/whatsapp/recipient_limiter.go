package whatsapp

import (
	"math"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"forebay/sink"
	"forebay/wal/message"
)

// Meta accepts a message to the same recipient every 6 seconds, or a burst of 45 that must then be
// waited off.
const (
	recipientInterval    = 6 * time.Second
	recipientBurst       = 45
	maxTrackedRecipients = 200_000 // recipients that are remembered; others are slowed down by Meta's refusals
)

// recipientLimiter keeps a token bucket for each recipient.
type recipientLimiter struct {
	mu          sync.Mutex // guards what follows
	recipients  map[string]recipientState
	lastSweepAt time.Time
}

type recipientState struct {
	bucket        *rate.Limiter
	reservedUntil [message.NumPriorities]time.Time // by priority: the latest time for which a message was told to wait
}

// lastReservation returns the latest time for which a message of that priority or a higher one was told to
// wait.
func (state *recipientState) lastReservation(p message.Priority) (last time.Time) {
	for _, t := range state.reservedUntil[:p+1] {
		if t.After(last) {
			last = t
		}
	}
	return last
}

// reserve asks whether a message may be sent to a recipient now, and returns how long it must wait if
// not. Each message is told a time of its own, by priority. Otherwise all would ask again every 6
// seconds, and use up the channel's pace for nothing.
func (l *recipientLimiter) reserve(to string, priority message.Priority, now time.Time) (wait time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if now.Sub(l.lastSweepAt) >= time.Minute {
		l.lastSweepAt = now
		for to, state := range l.recipients {
			if state.bucket.TokensAt(now) >= recipientBurst && now.After(state.lastReservation(message.Low)) {
				delete(l.recipients, to)
			}
		}
	}
	state := l.recipients[to]
	if state.bucket == nil {
		state.bucket = newPairBucket()
	}
	if !state.bucket.AllowN(now, 1) {
		missing := 1 - state.bucket.TokensAt(now)
		allowedAt := now.Add(time.Duration(math.Round(missing * float64(recipientInterval))))
		if next := state.lastReservation(priority).Add(recipientInterval); next.After(allowedAt) {
			allowedAt = next
		}
		state.reservedUntil[priority] = allowedAt
		l.setLocked(to, state)
		return allowedAt.Sub(now)
	}
	l.setLocked(to, state)
	return 0
}

// recordThrottled notes that Meta found the pace too high, so the burst is used up. The refused message
// waits longer after each refusal, and others are tried at the usual pace.
func (l *recipientLimiter) recordThrottled(to string, now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	state := l.recipients[to]
	state.bucket = newPairBucket()
	state.bucket.ReserveN(now, recipientBurst)
	l.setLocked(to, state)
}

func (l *recipientLimiter) setLocked(to string, state recipientState) {
	if l.recipients == nil {
		l.recipients = map[string]recipientState{}
	}
	if _, known := l.recipients[to]; known || len(l.recipients) < maxTrackedRecipients {
		l.recipients[strings.Clone(to)] = state // to shares the memory of its message
	}
}

// effectivePriority returns the priority by which a message waits for its recipient. A message that has waited
// keeps its place.
func effectivePriority(r *message.Record) message.Priority {
	if n := len(r.Attempts); n > 0 && r.Attempts[n-1].Outcome == sink.OutcomeThrottled.String() {
		return message.Critical
	}
	return r.Priority
}
