package delivery

import (
	"fmt"
	"testing"

	"forebay/sink"
	"forebay/wal/message"
)

func TestBadEmailAddressesFormNoShortStreak(t *testing.T) {
	const sent, unclassified = sink.OutcomeSent, sink.OutcomeUnclassifiedFailure
	for name, c := range map[string]struct {
		outcome        sink.Outcome
		code, category string
		want           int // the failures that it takes, or zero if no number is enough
	}{
		"a mistyped domain, or a drop": {sent, message.ReasonBounce, "channel", 0},
		"a bounce about the sender":    {sent, message.ReasonBounce, "account", 3},
		"550 in reply to RCPT":         {unclassified, "invalid_recipient", "recipient", 10},
		"550 in reply to DATA":         {unclassified, "invalid_content", "content", 3},
	} {
		var streak failureStreak
		got := 0
		for i := 1; i <= 20 && got == 0; i++ {
			r := &message.Record{}
			r.ID[0], r.Channel, r.To = byte(i), message.ChannelEmail, fmt.Sprint(i, "@example.com")
			r.Error = &message.Failure{Code: c.code, Category: c.category}
			r.Attempts = []message.Attempt{{Outcome: c.outcome.String()}}
			if m, counts := newFailedMessage(r, c.outcome != sent); counts {
				streak = streak.with(m)
			}
			if isLong, _ := streak.judge(); isLong {
				got = i
			}
		}
		if got != c.want {
			t.Errorf("%s: a streak takes %d failures, want %d", name, got, c.want)
		}
	}
}
