package message

import (
	"testing"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/google/go-cmp/cmp"
)

// TestPageJSONRoundTrip checks that the JSON used between nodes preserves all record fields,
// including text that is not valid UTF-8.
func TestPageJSONRoundTrip(t *testing.T) {
	at := time.UnixMilli(1e12).UTC()
	want := Page{Next: RandomID(at, 1, Low), Records: []Record{{
		ID: RandomID(at, 2, High), Seq: 7, AcceptanceTime: ClockReading{Wall: 1e12, Node: 5},
		Message: Message{Account: "a", Channel: ChannelEmail, Body: "\xff"},
		State: State{Status: Queued, StoredAt: at, HoldReason: "held", HoldCause: "in words",
			Hold: &RateLimitHoldDetails{LimitScope: "destination", RequestsPerMinute: 4}},
		Destination: "email", AgeSinceAcceptance: time.Minute,
	}}}
	text, err := json.Marshal(want)
	if err != nil {
		t.Fatal(err)
	}
	var got Page
	if err := json.Unmarshal(text, &got); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}
}
