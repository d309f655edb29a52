package message

import (
	"testing"
	"time"
)

func TestSuccessfulForcedResendPreventsAnotherForOneDay(t *testing.T) {
	at := time.Date(2026, 12, 1, 0, 0, 0, 0, time.UTC)
	original := Record{ID: RandomID(at.Add(-time.Hour), 1, Normal), State: State{Status: Delivered}}
	for _, test := range []struct {
		status Status
		age    time.Duration
		want   bool
	}{
		{Delivered, 24*time.Hour - time.Millisecond, false},
		{Delivered, 24 * time.Hour, true},
		{Failed, time.Second, true},
		{Queued, 48 * time.Hour, false},
	} {
		var h ResendHistory
		h.Add(&original)
		forced := Record{
			ID: RandomID(at, 1, Low), Message: original.CopyForResend(at), State: State{Status: test.status},
		}
		forced.SetResendIdempotencyKey(original.ID, &h, true)
		h.Add(&forced)
		if got := h.NeedsResend(true, at.Add(test.age)); got != test.want {
			t.Errorf("%v after a forced resend with the status %v: got %v, want %v",
				test.age, test.status, got, test.want)
		}
	}
}

// A resend with a test API key is only simulated, so it must not use up the idempotency key that a
// real resend would get.
func TestResendOfTestMessageHasItsOwnIdempotencyKey(t *testing.T) {
	live, test := Message{}, Message{Test: true}
	live.SetResendIdempotencyKey(ID{1}, &ResendHistory{}, false)
	test.SetResendIdempotencyKey(ID{1}, &ResendHistory{}, false)
	if live.IdempotencyKey == test.IdempotencyKey {
		t.Errorf("both messages have the key %q", live.IdempotencyKey)
	}
}
