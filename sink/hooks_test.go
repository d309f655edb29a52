package sink

import (
	"slices"
	"testing"
	"time"

	"forebay/wal/message"
)

type callbackRouter func(*message.Record) *message.Record

func (f callbackRouter) NewCallback(r *message.Record) *message.Record { return f(r) }
func (callbackRouter) Destination(*message.Message) string             { return "" }
func (callbackRouter) ProviderOptOut(*message.Record) message.Suppression {
	return message.Suppression{}
}

func (callbackRouter) IsAccountDeleted(string) bool        { return false }
func (callbackRouter) IsProviderDown(*message.Record) bool { return false }

// TestStatusChangesCreateCallbacks checks which statuses get a callback for each state transition.
func TestStatusChangesCreateCallbacks(t *testing.T) {
	var callbackStatuses []message.Status
	h := StoreHooks{Router: callbackRouter(func(r *message.Record) *message.Record {
		callbackStatuses = append(callbackStatuses, r.Status)
		return &message.Record{
			Message:     message.Message{Account: r.Account, Priority: message.High},
			Destination: "webhook:example.com:443/a",
		}
	})}
	sentState := message.State{Status: message.Sent}
	for _, c := range []struct {
		before, after message.State
		want          []message.Status
	}{
		{message.State{Status: message.Accepted}, message.State{Status: message.Queued},
			[]message.Status{message.Queued}},
		{message.State{Status: message.Accepted}, message.State{Status: message.Rejected},
			[]message.Status{message.Rejected}},
		{message.State{Status: message.Scheduled}, message.State{Status: message.Queued},
			[]message.Status{message.Queued}},
		{message.State{Status: message.Queued}, message.State{Status: message.Queued}, nil},
		{message.State{Status: message.Queued}, message.State{Status: message.Sending}, nil},
		{message.State{Status: message.Sending}, message.State{Status: message.Queued}, nil},
		{message.State{Status: message.Queued}, message.State{Status: message.Delivered},
			[]message.Status{message.Sent, message.Delivered}},
		{message.State{Status: message.Sending}, message.State{Status: message.Failed},
			[]message.Status{message.Failed}},
		{sentState, message.State{Status: message.Delivered}, []message.Status{message.Delivered}},
		{sentState, sentState.WithReportTimeoutError(), []message.Status{message.Sent}},
		{sentState.WithReportTimeoutError(), sentState.WithReportTimeoutError(), nil},
	} {
		callbackStatuses = nil
		derivedRecords := h.BuildCallbacksAndDeliveries(&message.Record{State: c.after}, &c.before, 3)
		if !slices.Equal(callbackStatuses, c.want) || len(derivedRecords) != len(c.want) {
			t.Errorf("%v to %v: got callbacks for %v, want %v",
				c.before.Status, c.after.Status, callbackStatuses, c.want)
		}
		for _, r := range derivedRecords {
			if !r.IsCallback || r.Seq != 0 || r.ID.Node() != 3 || r.ID.Priority() != message.High ||
				r.Status != message.Queued {
				t.Errorf("got callback %+v, want a queued high-priority callback of node 3 without a sequence number",
					r)
			}
		}
		if derivedRecords := h.BuildCallbacksAndDeliveries(&message.Record{
			State: c.after, Message: message.Message{IsCallback: true},
		}, &c.before, 3); derivedRecords != nil {
			t.Error("a callback has its own callbacks, want none")
		}
	}
}

func TestSentCallbackIsNotFinalIfReportPrecedesRecordOfAttempt(t *testing.T) {
	for _, channel := range []message.Channel{message.ChannelSMS, message.ChannelWhatsApp, message.ChannelEmail} {
		for _, reported := range []message.Status{message.Delivered, message.Undelivered} {
			now := time.Now()
			var callbacks []message.Record
			h := StoreHooks{Router: callbackRouter(func(r *message.Record) *message.Record {
				callbacks = append(callbacks, *r)
				return nil
			})}

			before := message.State{Status: message.Queued}
			r := message.Record{Message: message.Message{Channel: channel}, State: before}
			r.State = r.MergeReport((&message.Report{Status: reported, At: now}).ToPartialState(), now)
			h.BuildCallbacksAndDeliveries(&r, &before, 1)

			if len(callbacks) != 2 || callbacks[0].Status != message.Sent {
				t.Fatalf("%v, %v: got the callbacks %+v, want two, beginning with sent", channel, reported, callbacks)
			}
			if callbacks[0].IsImmutable(now) {
				t.Errorf("%v: the callback for sent is final, although %v follows", channel, reported)
			}
		}
	}
}

func TestOnlyRejectionThatBlamesNoRecipientHastensFallback(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*message.Record)
		want   message.FallbackDecision
	}{
		"a rejection":      {func(*message.Record) {}, message.SendFallback},
		"a test key":       {func(r *message.Record) { r.Test = true }, message.KeepFallbackScheduled},
		"a full mailbox":   {func(r *message.Record) { r.Error.Category = "recipient" }, message.KeepFallbackScheduled},
		"greylisting":      {func(r *message.Record) { r.Error.Category = "throttle" }, message.KeepFallbackScheduled},
		"no response":      {func(r *message.Record) { r.Attempts[0].ChannelCode = "" }, message.KeepFallbackScheduled},
		"a deferred cc":    {func(r *message.Record) { r.Attempts[0].Outcome = "sent" }, message.KeepFallbackScheduled},
		"another provider": {func(r *message.Record) { r.HoldReason = "" }, message.KeepFallbackScheduled},
	} {
		first := message.Record{
			Message: message.Message{Channel: message.ChannelEmail, Priority: message.Critical},
			State: message.State{
				Status: message.Queued, HoldReason: HoldReasonRetry,
				Error:    &message.Failure{Category: "channel", ChannelCode: "451"},
				Attempts: []message.Attempt{{Outcome: "temporary_failure", ChannelCode: "451"}},
			},
		}
		c.change(&first)

		effects := SideEffects{Hooks: &StoreHooks{}}
		if got := effects.decideFallback(&first); got != c.want {
			t.Errorf("%s: got the decision %d, want %d", name, got, c.want)
		}
	}
}
