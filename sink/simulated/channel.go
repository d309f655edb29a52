// Package simulated takes the place of the services for test messages, and for all where
// channels.catch is set.
//
// The recipient determines the outcome, by the last digit of a phone number that begins with
// +000 (no real number does), the local part of an e-mail address, or the last part of a URL's
// path: 1 or delivered, 2 or failed, 3 or slow, 4 or throttled. Anything else is delivered.
package simulated

import (
	"cmp"
	"context"
	"net/url"
	"strings"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

type Channel struct{}

func (Channel) Send(ctx context.Context, d *sink.Delivery) (sink.SendResult, error) {
	r := &d.Record
	classification := sink.Classification{Outcome: sink.OutcomeSent}
	switch requestedOutcome(&r.Message) {
	case "failed":
		classification = sink.Classification{Outcome: sink.OutcomePermanentFailure}.WithReason("recipient_unreachable", "test messages to this recipient always fail")
	case "slow":
		if retry.Wait(ctx, 3*time.Second) != nil {
			classification = sink.Classification{Outcome: sink.OutcomeTemporaryFailure, BreakerResult: breaker.Failure}.WithReason("channel_timeout", "the attempt took too long")
		}
	case "throttled":
		if len(r.Attempts) == 0 {
			classification = sink.Classification{Outcome: sink.OutcomeThrottled, RecipientOnly: true, RetryAfter: time.Second}.
				WithReason("recipient_rate_limited", "the first attempt of test messages to this recipient is always throttled")
		}
	}
	return sink.SendResult{ProviderID: "test-" + r.ID.String(), ChannelCode: "test", Delivered: true}, classification.Err("test", 0, nil)
}

// Validate accepts every message, because no address is called.
func (Channel) Validate(*message.Message) *message.Failure { return nil }
func (Channel) Close() error                               { return nil }

// requestedOutcome returns the outcome that the recipient asks for.
func requestedOutcome(m *message.Message) string {
	outcome := ""
	switch m.Channel {
	case message.ChannelWhatsApp, message.ChannelHTTP:
		if strings.HasPrefix(m.To, "+000") {
			outcome = m.To[len(m.To)-1:]
		}
	case message.ChannelEmail:
		outcome, _, _ = strings.Cut(strings.ToLower(m.To), "@")
	case message.ChannelWebhook:
		if u, err := url.Parse(m.To); err == nil {
			outcome = u.Path[strings.LastIndexByte(u.Path, '/')+1:]
		}
	}
	return cmp.Or(map[string]string{"2": "failed", "3": "slow", "4": "throttled"}[outcome], outcome)
}
