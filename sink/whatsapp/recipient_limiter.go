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
	pairEvery = 6 * time.Second
	pairBurst = 45
	maxPairs  = 200_000 // recipients that are remembered; others are slowed down by Meta's refusals
)

// pairs keeps a token bucket for each recipient.
type pairs struct {
	mu    sync.Mutex // guards what follows
	known map[string]pair
	swept time.Time
}

type pair struct {
	bucket *rate.Limiter
	queued [message.NumPriorities]time.Time // by priority: the latest time for which a message was told to wait
}

// after returns the latest time for which a message of that priority or a higher one was told to
// wait.
func (x *pair) after(p message.Priority) (last time.Time) {
	for _, t := range x.queued[:p+1] {
		if t.After(last) {
			last = t
		}
	}
	return last
}

// take asks whether a message may be sent to a recipient now, and returns how long it must wait if
// not. Each message is told a time of its own, by priority. Otherwise all would ask again every 6
// seconds, and use up the channel's pace for nothing.
func (p *pairs) take(to string, priority message.Priority, now time.Time) (wait time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if now.Sub(p.swept) >= time.Minute {
		p.swept = now
		for to, x := range p.known {
			if x.bucket.TokensAt(now) >= pairBurst && now.After(x.after(message.Low)) {
				delete(p.known, to)
			}
		}
	}
	x := p.known[to]
	if x.bucket == nil {
		x.bucket = newPairBucket()
	}
	if !x.bucket.AllowN(now, 1) {
		missing := 1 - x.bucket.TokensAt(now)
		free := now.Add(time.Duration(math.Round(missing * float64(pairEvery))))
		if next := x.after(priority).Add(pairEvery); next.After(free) {
			free = next
		}
		x.queued[priority] = free
		p.setLocked(to, x)
		return free.Sub(now)
	}
	p.setLocked(to, x)
	return 0
}

// refused notes that Meta found the pace too high, so the burst is used up. The refused message
// waits longer after each refusal, and others are tried at the usual pace.
func (p *pairs) refused(to string, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	x := p.known[to]
	x.bucket = newPairBucket()
	x.bucket.ReserveN(now, pairBurst)
	p.setLocked(to, x)
}

func (p *pairs) setLocked(to string, x pair) {
	if p.known == nil {
		p.known = map[string]pair{}
	}
	if _, known := p.known[to]; known || len(p.known) < maxPairs {
		p.known[strings.Clone(to)] = x // to shares the memory of its message
	}
}

// rankOf returns the priority by which a message waits for its recipient. A message that has waited
// keeps its place.
func rankOf(r *message.Record) message.Priority {
	if n := len(r.Attempts); n > 0 && r.Attempts[n-1].Outcome == sink.OutcomeThrottled.String() {
		return message.Critical
	}
	return r.Priority
}
