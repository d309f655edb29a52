package dispatch

import (
	"strings"
	"testing"

	"forebay/wal/message"
)

func TestFirstRetryAfterReportedFailureIsFree(t *testing.T) {
	for outcomes, want := range map[string]bool{
		"sent temporary_failure":                        true,
		"sent throttled sent temporary_failure":         true,
		"sent temporary_failure sent temporary_failure": false,
	} {
		r := message.Record{Message: message.Message{Priority: message.Critical}}
		for outcome := range strings.FieldsSeq(outcomes) {
			r.Attempts = append(r.Attempts, message.Attempt{Outcome: outcome})
		}
		if got := isFreeRetry(&r); got != want {
			t.Errorf("after %q: got %t, want %t", outcomes, got, want)
		}
	}
}
