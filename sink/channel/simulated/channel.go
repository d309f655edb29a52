// Package simulated provides the channel that stands in for real providers. It handles messages
// submitted with a test API key. If the setting channels.capture is on, it also handles the
// messages of any channel that has no provider configured.
//
// The recipient selects the outcome, as described in packaging/doc/testing.md.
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

// Channel is a sink.Channel that simulates attempts without any network access.
type Channel struct{ Providers Providers }

// Providers describes the providers that a Channel stands in for.
type Providers interface {
	// ConfirmsDelivery reports whether m ends as "delivered" if all goes well, rather than "sent".
	ConfirmsDelivery(m *message.Message) bool
	// ValidateForAnyProvider applies the rules that all providers of m's channel share.
	ValidateForAnyProvider(m *message.Message) *message.Failure
	// ObserveSimulatedAttempt is called after each attempt. errorCode is "" if it has succeeded.
	ObserveSimulatedAttempt(m *message.Message, errorCode string)
}

// Send simulates one delivery attempt. The message's recipient address determines the outcome.
func (c Channel) Send(ctx context.Context, d *sink.Delivery) (sink.SendResult, error) {
	r := &d.Record
	classification := sink.Classification{Outcome: sink.OutcomeSent}
	switch outcomeSelectedByRecipient(&r.Message) {
	case "failed":
		classification = sink.Classification{Outcome: sink.OutcomePermanentFailure}.WithReason("recipient_unreachable",
			"test messages to this recipient always fail on this channel")
	case "slow":
		if retry.Sleep(ctx, 3*time.Second) != nil {
			classification = sink.Classification{
				Outcome:       sink.OutcomeTemporaryFailure,
				BreakerResult: breaker.OutcomeFailure,
			}.WithReason("channel_timeout", "the attempt timed out")
		}
	case "throttled":
		if len(r.Attempts) == 0 {
			classification = sink.Classification{
				Outcome:              sink.OutcomeThrottled,
				AffectsRecipientOnly: true,
				RetryAfter:           time.Second,
			}.WithReason("recipient_rate_limited",
				"the first attempt of test messages to this recipient is always throttled")
		}
	}

	c.Providers.ObserveSimulatedAttempt(&r.Message, classification.Code)
	sent := sink.SendResult{
		ProviderID:  "test-" + r.ID.String(),
		ChannelCode: "test",
		Delivered:   c.Providers.ConfirmsDelivery(&r.Message),
	}
	return sent, classification.ToError("test", 0, nil)
}

// Validate calls Providers.ValidateForAnyProvider.
func (c Channel) Validate(m *message.Message) *message.Failure {
	return c.Providers.ValidateForAnyProvider(m)
}

func (Channel) Close() error { return nil }

// IsTestNumber reports whether a recipient is a phone number whose last digit selects the outcome.
// No real number starts with +000.
func IsTestNumber(to string) bool { return strings.HasPrefix(to, "+000") }

// outcomeSelectedByRecipient returns the name of the outcome that m's recipient selects.
func outcomeSelectedByRecipient(m *message.Message) string {
	outcome := ""
	switch m.Channel {
	case message.ChannelWhatsApp, message.ChannelHTTP, message.ChannelSMS:
		if IsTestNumber(m.To) {
			outcome = m.To[len(m.To)-1:]
		}
		if outcome == "5" && m.Channel == message.ChannelWhatsApp {
			return "failed" // the number gets only SMS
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
