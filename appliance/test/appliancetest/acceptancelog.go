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

	"forebay/wal/message"
)

// AcceptanceLog records when the nodes accepted the messages of one account, so that a test can
// check them against the account's plan. It is safe for concurrent use.
type AcceptanceLog struct {
	mu             sync.Mutex // guards the fields below
	accepted       []AcceptedMessage
	countByOutcome map[string]int // number of submissions by HTTP status and problem code
	sentCount      int
}

// AcceptedMessage is one accepted message. The node accepted it at some time between SentAt and
// RespondedAt.
type AcceptedMessage struct {
	Node                int
	SentAt, RespondedAt time.Time
}

// NewAcceptanceLog returns an empty AcceptanceLog.
func NewAcceptanceLog() *AcceptanceLog { return &AcceptanceLog{countByOutcome: map[string]int{}} }

// Submit sends one message to a node and records the result.
func (l *AcceptanceLog) Submit(t APITarget, node int) SubmitResult {
	l.mu.Lock()
	l.sentCount++
	ref := "message-" + strconv.Itoa(l.sentCount)
	l.mu.Unlock()
	sentAt := time.Now()
	result := postSubmission(t, Submission{Priority: message.High, ClientRef: ref, Body: ref})
	respondedAt := time.Now()
	result.Latency = respondedAt.Sub(sentAt)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.countByOutcome[submitOutcomeLabel(result)]++
	if result.StatusCode == http.StatusAccepted {
		l.accepted = append(l.accepted, AcceptedMessage{node, sentAt, respondedAt})
	}
	return result
}

// RunLoad runs the given number of concurrent clients until ctx is done. Each client sends one
// message at a time to the node and pauses between messages.
func (l *AcceptanceLog) RunLoad(ctx context.Context, t APITarget, node, clientCount int, pause time.Duration) {
	var wg sync.WaitGroup
	for range clientCount {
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

// Filter returns a new AcceptanceLog with the acceptances for which keep returns true.
func (l *AcceptanceLog) Filter(keep func(AcceptedMessage) bool) *AcceptanceLog {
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

// CountWithOutcome returns the number of submissions with the given outcome, such as "202" or "429
// rate_limited".
func (l *AcceptanceLog) CountWithOutcome(outcome string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.countByOutcome[outcome]
}

// Summary formats the counts of all outcomes for the test log.
func (l *AcceptanceLog) Summary() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return fmt.Sprint(l.countByOutcome)
}

// LongestGap returns the longest time between two consecutive 202 responses of one node during the
// period [from, to]. A gap that starts before the period or ends after it also counts. If no
// response followed the period, the last gap lasts until now.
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
	previousResponseAt := responseTimes[0]
	for _, at := range responseTimes {
		if at.After(from) && !previousResponseAt.After(to) {
			longest = max(longest, at.Sub(previousResponseAt))
		}
		previousResponseAt = at
	}
	return longest
}

// CheckRateLimit checks the accepted messages against a plan's limits. At most rate messages may be
// accepted in any sliding window, and at most burst messages at one instant.
//
// The exact time of each acceptance is unknown, so only provable violations are reported. A message
// counts toward an interval only if both its request and its response lie within that interval.
func (l *AcceptanceLog) CheckRateLimit(window time.Duration, rate, burst int) error {
	l.mu.Lock()
	accepted := slices.Clone(l.accepted)
	l.mu.Unlock()
	slices.SortFunc(accepted, func(a, b AcceptedMessage) int {
		return cmp.Compare(a.RespondedAt.UnixNano(), b.RespondedAt.UnixNano())
	})
	for _, first := range accepted {
		n := 0
		for _, a := range accepted {
			if a.SentAt.Before(first.SentAt) {
				continue
			}
			n++
			elapsed := a.RespondedAt.Sub(first.SentAt)
			if elapsed <= window && n > rate {
				return fmt.Errorf("%d accepted within %v, the limit is %d in %v", n, elapsed, rate, window)
			}
			// Allow for clock rates that differ by up to 0.2%, and for the limiter's time
			// resolution of one millisecond.
			refilledTokens := float64(rate) * (elapsed + time.Millisecond).Seconds() / window.Seconds() * 1.002
			if n > burst+int(refilledTokens) {
				return fmt.Errorf("%d accepted within %v, the burst is %d and %.1f tokens were "+
					"refilled", n, elapsed, burst, refilledTokens)
			}
		}
	}
	return nil
}
