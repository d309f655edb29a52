package appliancetest

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"time"
)

// AcceptanceLog are what one account was given by all nodes, to be held against its
// plan. It is safe for concurrent use.
type AcceptanceLog struct {
	mu       sync.Mutex // guards all below
	accepted []Acceptance
	outcomes map[string]int // of all submissions, by status and code
	sent     int
}

// Acceptance is one message that was accepted, at some moment from Asked to
// Answered.
type Acceptance struct {
	Node                int
	SentAt, RespondedAt time.Time
}

// NewAcceptanceLog returns empty ones.
func NewAcceptanceLog() *AcceptanceLog { return &AcceptanceLog{outcomes: map[string]int{}} }

// Submit sends one message to a node and writes down what came of it.
func (l *AcceptanceLog) Submit(t Target, node int) SubmitResult {
	l.mu.Lock()
	l.sent++
	ref := "taking-" + strconv.Itoa(l.sent)
	l.mu.Unlock()
	sentAt := time.Now()
	result := postSubmission(t, Submission{ClientRef: ref, Body: ref})
	respondedAt := time.Now()
	result.Latency = respondedAt.Sub(sentAt)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.outcomes[outcomeKey(result)]++
	if result.StatusCode == http.StatusAccepted {
		l.accepted = append(l.accepted, Acceptance{node, sentAt, respondedAt})
	}
	return result
}

// RunLoad has clients send to a node, each one message after the other with a pause
// between, until ctx ends.
func (l *AcceptanceLog) RunLoad(ctx context.Context, t Target, node, clients int, pause time.Duration) {
	var wg sync.WaitGroup
	for range clients {
		wg.Go(func() {
			for ctx.Err() == nil {
				l.Submit(t, node)
				select {
				case <-time.After(pause):
				case <-ctx.Done():
				}
			}
		})
	}
	wg.Wait()
}

// Filter returns those for which keep returns true.
func (l *AcceptanceLog) Filter(keep func(Acceptance) bool) *AcceptanceLog {
	l.mu.Lock()
	defer l.mu.Unlock()
	filtered := NewAcceptanceLog()
	for _, a := range l.accepted {
		if keep(a) {
			filtered.accepted = append(filtered.accepted, a)
		}
	}
	return filtered
}

// Count is how many submissions ended in an outcome: "202", "429 rate_limited".
func (l *AcceptanceLog) Count(outcome string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.outcomes[outcome]
}

// Summary is all outcomes, for a test's log.
func (l *AcceptanceLog) Summary() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return fmt.Sprint(l.outcomes)
}

// LongestGap is the longest time between two answers after another that said 202,
// of one node, from the last one before a moment to the first one after another.
// Where nothing came after, it lasts until now.
func (l *AcceptanceLog) LongestGap(node int, from, to time.Time) (longest time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	var responseTimes []time.Time
	for _, a := range l.accepted {
		if a.Node == node {
			responseTimes = append(responseTimes, a.RespondedAt)
		}
	}
	responseTimes = append(responseTimes, time.Now())
	slices.SortFunc(responseTimes, time.Time.Compare)
	last := responseTimes[0]
	for _, at := range responseTimes {
		if at.After(from) && !last.After(to) {
			longest = max(longest, at.Sub(last))
		}
		last = at
	}
	return longest
}

// CheckRateLimit holds all that was taken against a plan: rate messages in any window,
// wherever it starts, and burst at once. When exactly each one was accepted is
// not known, so it finds what is wrong for certain: too many whose whole time
// from asked to answered lies in one interval.
func (l *AcceptanceLog) CheckRateLimit(window time.Duration, rate, burst int) error {
	l.mu.Lock()
	accepted := slices.Clone(l.accepted)
	l.mu.Unlock()
	slices.SortFunc(accepted, func(a, b Acceptance) int { return cmp.Compare(a.RespondedAt.UnixNano(), b.RespondedAt.UnixNano()) })
	for _, first := range accepted {
		n := 0
		for _, a := range accepted {
			if a.SentAt.Before(first.SentAt) {
				continue
			}
			n++
			span := a.RespondedAt.Sub(first.SentAt)
			if span <= window && n > rate {
				return fmt.Errorf("%d accepted within %v, the limit is %d in %v", n, span, rate, window)
			}
			// Clocks run apart by 0.2 % at most, and a millisecond is the unit of
			// cluster time.
			refilled := float64(rate) * (span + time.Millisecond).Seconds() / window.Seconds() * 1.002
			if n > burst+int(refilled) {
				return fmt.Errorf("%d accepted within %v, the burst is %d and %.1f have flown in", n, span, burst, refilled)
			}
		}
	}
	return nil
}
