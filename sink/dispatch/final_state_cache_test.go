package dispatch

import (
	"errors"
	"strings"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// TestFinalStateCacheEntriesAreSmall checks that messages with many attempts, as after a day-long
// outage, use little memory in the finalStateCache.
func TestFinalStateCacheEntriesAreSmall(t *testing.T) {
	s, cache, r := message.State{Status: message.Delivered}, finalStateCache{}, message.Record{}
	for n := range maxStoredAttempts {
		s.Attempts = append(s.Attempts, message.Attempt{
			Number: n + 1, At: time.Now(), Outcome: "temporary_failure", Cause: strings.Repeat("x", 300),
		})
	}
	r.ID, r.Attempts = message.RandomID(time.Now(), 1, message.Normal), s.Attempts[:maxStoredAttempts-1]
	cache.add(r.ID, s)
	if n := len(cache.currentGeneration[r.ID]); n > 600 {
		t.Errorf("a final state takes %d bytes, want at most 600", n)
	}
	if finalState, lostByStore := cache.lookupLostFinalState(&r); !lostByStore ||
		finalState.Status != message.Delivered || len(s.Attempts) != maxStoredAttempts {
		t.Errorf("lostByStore = %v, %v; want delivered, true", finalState.Status, lostByStore)
	}
}

// TestOnlyRecentAttemptsKeepResponses checks that a message keeps no more text than its account has
// paid for, and that even the largest text of a single attempt is kept.
func TestOnlyRecentAttemptsKeepResponses(t *testing.T) {
	for textBytes, wantKept := range map[int]int{10: maxStoredAttempts, 250: 3, 100_000: 1} {
		var s message.State
		text := strings.Repeat("x", textBytes)
		err := &sink.DeliveryError{ResponseExcerpt: sink.SanitizedExcerpt(text), Cause: errors.New(text)}
		for range maxStoredAttempts + 3 {
			before := s.Attempts
			s.Attempts = appendAttempt(&s, attemptResult{startedAt: time.Now(), err: err})
			if len(before) > 0 && before[len(before)-1].Response == "" {
				t.Fatal("appendAttempt modified the old slice, which other goroutines may be reading")
			}
		}
		for i, a := range s.Attempts {
			if isRecent := i >= len(s.Attempts)-wantKept; isRecent != (a.Response != "") ||
				isRecent != (a.Cause != "") {
				t.Errorf("texts of %d bytes: attempt %d of %d has the response %.10q and the cause %.10q",
					textBytes, i+1, len(s.Attempts), a.Response, a.Cause)
			}
		}
	}
}
