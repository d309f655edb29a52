package message

import (
	"testing"
	"time"
)

func TestSentCountsAsArrivedOnlyWithoutDeliveryReports(t *testing.T) {
	for _, c := range []struct {
		channel     Channel
		expectation ReportExpectation
		want        FallbackDecision
	}{
		{ChannelWhatsApp, ReportDependsOnChannel, KeepFallbackScheduled},
		{ChannelWhatsApp, ReportNotExpected, CancelFallback},
		{ChannelSMS, ReportExpected, KeepFallbackScheduled},
		{ChannelHTTP, ReportDependsOnChannel, CancelFallback},
		{ChannelEmail, ReportDependsOnChannel, CancelFallback},
	} {
		r := Record{Message: Message{Channel: c.channel}, State: State{Status: Sent, ReportExpectation: c.expectation}}
		if got := r.DecideFallback(); got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

// A complaint can come while the email still waits for a retry, after an attempt without a response.
func TestComplaintCancelsFallbackUnlessCritical(t *testing.T) {
	for priority, want := range map[Priority]FallbackDecision{Normal: CancelFallback, Critical: SendFallback} {
		r := Record{
			Message: Message{Channel: ChannelEmail, Priority: priority},
			State:   State{Status: Undelivered, Error: &Failure{Code: ReasonComplaint}},
		}
		if got := r.DecideFallback(); got != want {
			t.Errorf("%v: got %v, want %v", priority, got, want)
		}
	}
}

func TestFallbackInheritsThePriority(t *testing.T) {
	for p := range Priority(NumPriorities) {
		first := Record{Message: Message{Priority: p, Fallback: &Message{}}}
		if got := first.FallbackRecord().Priority; got != p {
			t.Errorf("the fallback of a %v message is %v", p, got)
		}
	}
}

func TestFallbackInheritsTheRetentionOfText(t *testing.T) {
	first := Message{ContentExpiresAt: time.Now(), Fallback: &Message{Body: "code"}}
	if got := first.FallbackMessage().ContentExpiresAt; !got.Equal(first.ContentExpiresAt) {
		t.Errorf("the fallback's content expires at %v", got)
	}
	if (Record{Message: first}).Envelope().Fallback != nil || first.WithoutContent().Fallback != nil {
		t.Error("the fallback's content outlives that of the first message")
	}
}
