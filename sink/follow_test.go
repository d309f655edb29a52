package sink

import (
	"slices"
	"testing"

	"forebay/wal/message"
)

// TestCallbacksFollowChanges: which statuses are told when a message goes from one state
// to another.
func TestCallbacksFollowChanges(t *testing.T) {
	var told []message.Status
	h := Hooks{NewCallback: func(r *message.Record) *message.Record {
		told = append(told, r.Status)
		return &message.Record{Message: message.Message{Account: r.Account, Priority: message.High}, Destination: "webhook:example.com:443/a"}
	}}
	gone := message.State{Status: message.Sent}
	for _, c := range []struct {
		before, now message.State
		want        []message.Status
	}{
		{message.State{Status: message.Accepted}, message.State{Status: message.Queued}, []message.Status{message.Queued}},
		{message.State{Status: message.Accepted}, message.State{Status: message.Rejected}, []message.Status{message.Rejected}},
		{message.State{Status: message.Scheduled}, message.State{Status: message.Queued}, []message.Status{message.Queued}},
		{message.State{Status: message.Queued}, message.State{Status: message.Queued}, nil},
		{message.State{Status: message.Queued}, message.State{Status: message.Sending}, nil},
		{message.State{Status: message.Sending}, message.State{Status: message.Queued}, nil},
		{message.State{Status: message.Queued}, message.State{Status: message.Delivered}, []message.Status{message.Sent, message.Delivered}},
		{message.State{Status: message.Sending}, message.State{Status: message.Failed}, []message.Status{message.Failed}},
		{gone, message.State{Status: message.Delivered}, []message.Status{message.Delivered}},
		{gone, gone.WithReportTimeout(), []message.Status{message.Sent}},
		{gone.WithReportTimeout(), gone.WithReportTimeout(), nil},
	} {
		told = nil
		all := h.DerivedRecords(&message.Record{State: c.now}, &c.before, 3)
		if !slices.Equal(told, c.want) || len(all) != len(c.want) {
			t.Errorf("%v to %v: told of %v, want %v", c.before.Status, c.now.Status, told, c.want)
		}
		for _, r := range all {
			if !r.IsCallback || r.Seq != 0 || r.ID.Node() != 3 || r.ID.Priority() != message.High || r.Status != message.Queued {
				t.Errorf("callback %+v", r)
			}
		}
		if all := h.DerivedRecords(&message.Record{State: c.now, Message: message.Message{IsCallback: true}}, &c.before, 3); all != nil {
			t.Error("a callback has callbacks")
		}
	}
}
