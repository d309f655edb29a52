package simulated

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

type silentProviders struct{ Providers }

func (silentProviders) ConfirmsDelivery(*message.Message) bool { return false }

func (silentProviders) ObserveSimulatedAttempt(*message.Message, string) {}

// TestRecipientSelectsSimulatedOutcome checks, for each channel, that the recipient address of a
// test message determines the simulated outcome.
func TestRecipientSelectsSimulatedOutcome(t *testing.T) {
	for _, tc := range []struct {
		channel  message.Channel
		to       string
		attempts int
		want     sink.Outcome
	}{
		{message.ChannelWhatsApp, "+0001231", 0, sink.OutcomeSent},
		{message.ChannelWhatsApp, "+0001232", 0, sink.OutcomePermanentFailure},
		{message.ChannelWhatsApp, "+0005", 0, sink.OutcomePermanentFailure},
		{message.ChannelSMS, "+0005", 0, sink.OutcomeSent},
		{message.ChannelWhatsApp, "+4915112345675", 0, sink.OutcomeSent},
		// The last digit selects the outcome only in numbers that start with +000.
		{message.ChannelWhatsApp, "+4915112345672", 0, sink.OutcomeSent},
		{message.ChannelEmail, "Failed@example.org", 0, sink.OutcomePermanentFailure},
		{message.ChannelEmail, "anybody@example.org", 0, sink.OutcomeSent},
		{message.ChannelWebhook, "https://example.org/a/failed?x=1", 0, sink.OutcomePermanentFailure},
		{message.ChannelWebhook, "https://example.org/a/throttled", 0, sink.OutcomeThrottled},
		{message.ChannelWebhook, "https://example.org/a/throttled", 1, sink.OutcomeSent},
	} {
		d := &sink.Delivery{Record: message.Record{Message: message.Message{Channel: tc.channel, To: tc.to}}}
		d.Record.Attempts = make([]message.Attempt, tc.attempts)
		if _, err := (Channel{silentProviders{}}).Send(t.Context(),
			d); sink.OutcomeOf(sink.AsDeliveryError(err)) != tc.want {
			t.Errorf("%s after %d attempts: got %v, want %v", tc.to, tc.attempts, err, tc.want)
		}
	}
}

// TestSlowRecipientRespondsAfterThreeSeconds sends to slow@example.org with two different timeouts.
// The send must fail if the timeout is two seconds, and succeed if it is four seconds.
func TestSlowRecipientRespondsAfterThreeSeconds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := &sink.Delivery{
			Record: message.Record{Message: message.Message{Channel: message.ChannelEmail, To: "slow@example.org"}},
		}
		for timeout, want := range map[time.Duration]sink.Outcome{
			2 * time.Second: sink.OutcomeTemporaryFailure, 4 * time.Second: sink.OutcomeSent,
		} {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			_, err := Channel{silentProviders{}}.Send(ctx, d)
			cancel()
			if got := sink.OutcomeOf(sink.AsDeliveryError(err)); got != want {
				t.Errorf("timeout %v: got %v, want %v", timeout, got, want)
			}
		}
	})
}
