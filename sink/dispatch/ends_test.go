package dispatch

import (
	"strconv"
	"strings"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// TestEndsAreSmall: messages that end after many attempts, as after an outage of a day, fill no memory.
func TestEndsAreSmall(t *testing.T) {
	s, e, r := message.State{Status: message.Delivered}, finalStateCache{}, message.Record{}
	for n := range maxStoredAttempts {
		s.Attempts = append(s.Attempts, message.Attempt{Number: n + 1, At: time.Now(), Outcome: "temporary_failure", Cause: strings.Repeat("x", 300)})
	}
	r.ID, r.Attempts = message.RandomID(time.Now(), 1, message.Normal), s.Attempts[:maxStoredAttempts-1]
	e.add(r.ID, s)
	if n := len(e.current[r.ID]); n > 600 {
		t.Errorf("an end takes %d bytes", n)
	}
	if ended, lost := e.lostByStore(&r); !lost || ended.Status != message.Delivered || len(s.Attempts) != maxStoredAttempts {
		t.Errorf("got %v, %v, want what the store has lost", ended.Status, lost)
	}
}

// TestLastAnswersAreKept: of many attempts, the last five have what the service answered.
func TestLastAnswersAreKept(t *testing.T) {
	var s message.State
	for n := range maxStoredAttempts + 3 {
		before := s.Attempts
		s.Attempts = appendAttempt(&s, attemptResult{startedAt: time.Now(), sendResult: sink.SendResult{ResponseExcerpt: strconv.Itoa(n)}})
		if len(before) > 0 && before[len(before)-1].Response == "" {
			t.Fatal("the list that others may read has changed")
		}
	}
	kept := 0
	for i, a := range s.Attempts {
		if a.Response != "" {
			kept++
		}
		if last := i >= len(s.Attempts)-message.MaxStoredResponses; last != (a.Response != "") {
			t.Errorf("attempt %d of %d has the answer %q", i+1, len(s.Attempts), a.Response)
		}
	}
	if kept != message.MaxStoredResponses {
		t.Errorf("%d answers are kept, want %d", kept, message.MaxStoredResponses)
	}
}
