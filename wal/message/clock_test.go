package message

import (
	"testing"
	"time"
)

func TestClockSkewExcludesRoundTripTime(t *testing.T) {
	sentAt := time.Unix(1000, 0)
	receivedAt := sentAt.Add(2 * time.Second)
	// In each case, the remote clock reads sentAt + test.remoteOffset, and test.want is the
	// expected skew.
	for _, test := range []struct{ remoteOffset, want time.Duration }{
		{-3 * time.Second, -3 * time.Second}, {0, 0}, {time.Second, 0}, {2 * time.Second, 0},
		{5 * time.Second, 3 * time.Second},
	} {
		if got := ClockSkew(sentAt.Add(test.remoteOffset), sentAt, receivedAt); got != test.want {
			t.Errorf("remote clock at sentAt+%v, round trip of 2s: got skew %v, want %v",
				test.remoteOffset, got, test.want)
		}
	}
}

// TestExpiryIsRelativeToAcceptanceTime checks that a message's expiry time is computed from its
// recorded acceptance time, its delay and its TTL. Neither the timestamp in the message ID nor the
// current wall clock may affect the result.
func TestExpiryIsRelativeToAcceptanceTime(t *testing.T) {
	acceptedWallTime := time.UnixMilli(1_800_000_000_000).UTC()
	// The timestamp in the message ID is a day later than the acceptance time. This happens if the
	// wall clock has been set back, because IDs never decrease.
	r := Record{ID: NewID(uint64(acceptedWallTime.Add(24*time.Hour).UnixMilli()), 7, 1, Normal, 0),
		AcceptanceTime: ClockReading{Wall: acceptedWallTime.UnixMilli(), Node: 5000}}
	check := func(name string, expires time.Time) {
		t.Helper()
		if !r.ExpiresAt().Equal(expires) || !r.AcceptedAt().Equal(acceptedWallTime) {
			t.Errorf("%s: expires at %v, accepted at %v", name, r.ExpiresAt(), r.AcceptedAt())
		}
	}
	check("no TTL", time.Time{})
	r.TTL = time.Minute
	check("TTL of one minute", acceptedWallTime.Add(time.Minute))
	r.SendAt = acceptedWallTime.Add(10 * time.Second)
	check("TTL of one minute, scheduled in ten seconds", acceptedWallTime.Add(70*time.Second))
	r.SendAt = acceptedWallTime.Add(-time.Hour)
	check("TTL of one minute, scheduled an hour ago", acceptedWallTime.Add(time.Minute))
}
