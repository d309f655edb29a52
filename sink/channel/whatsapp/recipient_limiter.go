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

// Meta allows one message to the same recipient every 6 seconds, which it calls the "pair rate
// limit". Meta also allows a burst of up to 45 messages. The larger the burst, the longer the
// following messages must wait.
const (
	minSendIntervalPerRecipient = 6 * time.Second
	recipientBurst              = 45
	// maxTrackedRecipients is the maximum number of recipients whose message rate is tracked.
	// Messages to any other recipient are slowed down only when Meta rejects them.
	maxTrackedRecipients = 200_000
)

// recipientLimiter keeps a token bucket for each recipient.
type recipientLimiter struct {
	mu          sync.Mutex // guards the following fields
	recipients  map[string]recipientState
	lastSweepAt time.Time
}

type recipientState struct {
	bucket *rate.Limiter
	// latestRetryTimes holds, for each priority, the latest retry time that the limiter has
	// assigned to any of this recipient's waiting messages.
	latestRetryTimes [message.NumPriorities]time.Time
}

// latestRetryTime returns the latest retry time among the waiting messages with priority p or a
// more urgent priority.
func (state *recipientState) latestRetryTime(p message.Priority) (last time.Time) {
	for _, t := range state.latestRetryTimes[:p+1] {
		if t.After(last) {
			last = t
		}
	}
	return last
}

// reserve takes a token from the recipient's bucket and returns 0. If the message has to wait,
// reserve returns the length of the wait instead.
//
// Each waiting message gets its own retry time. The message is scheduled after all waiting messages
// with the same or a higher priority. Without this staggering, all waiting messages would be
// retried every 6 seconds and waste the channel's rate limit.
func (l *recipientLimiter) reserve(to string, priority message.Priority, now time.Time) (wait time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()

	if now.Sub(l.lastSweepAt) >= time.Minute {
		l.lastSweepAt = now
		for to, state := range l.recipients {
			if state.bucket.TokensAt(now) >= recipientBurst && now.After(state.latestRetryTime(message.Low)) {
				delete(l.recipients, to)
			}
		}
	}

	state := l.recipients[to]
	if state.bucket == nil {
		state.bucket = newRecipientBucket()
	}

	if !state.bucket.AllowN(now, 1) {
		missingTokens := 1 - state.bucket.TokensAt(now)
		allowedAt := now.Add(time.Duration(math.Round(missingTokens * float64(minSendIntervalPerRecipient))))
		if next := state.latestRetryTime(priority).Add(minSendIntervalPerRecipient); next.After(allowedAt) {
			allowedAt = next
		}
		state.latestRetryTimes[priority] = allowedAt
		l.setStateLocked(to, state)
		return allowedAt.Sub(now)
	}

	l.setStateLocked(to, state)
	return 0
}

// recordThrottled empties a recipient's token bucket after Meta has rejected a message for
// exceeding the rate limit per recipient. Other messages to that recipient then go out as the
// bucket refills. The rejected message itself is delayed by the dispatcher's backoff, which grows
// with each rejection.
func (l *recipientLimiter) recordThrottled(to string, now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	state := l.recipients[to]
	state.bucket = newRecipientBucket()
	state.bucket.ReserveN(now, recipientBurst)
	l.setStateLocked(to, state)
}

func (l *recipientLimiter) setStateLocked(to string, state recipientState) {
	if l.recipients == nil {
		l.recipients = map[string]recipientState{}
	}
	if _, isTracked := l.recipients[to]; isTracked || len(l.recipients) < maxTrackedRecipients {
		// Clone the recipient's number before using it as a map key. The string points into the
		// message's payload, and would keep the whole payload in memory.
		l.recipients[strings.Clone(to)] = state
	}
}

// effectivePriority returns the priority that orders a message among the messages waiting for the
// same recipient's rate limit. A message that was throttled on its last attempt counts as critical,
// so that it does not go to the back of the queue.
func effectivePriority(r *message.Record) message.Priority {
	if n := len(r.Attempts); n > 0 && r.Attempts[n-1].Outcome == sink.OutcomeThrottled.String() {
		return message.Critical
	}
	return r.Priority
}

func newRecipientBucket() *rate.Limiter {
	return rate.NewLimiter(rate.Every(minSendIntervalPerRecipient), recipientBurst)
}
