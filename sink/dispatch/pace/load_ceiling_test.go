package pace

import (
	"testing"
	"time"
)

func TestRejectionThatHasQueuedLowersOnlyItsAccountsCeiling(t *testing.T) {
	const timeout = 30 * time.Second
	c, now := NewLoadCeiling(), time.Now()
	for range 30 {
		c.RecordSuccess(FinishedRequest{Account: "ann", Load: c.Start(1), StartedAt: now,
			Duration: time.Second, Timeout: timeout}, 1)
	}
	if !c.Allows("ann", 5, 5, false) {
		t.Fatal("after fast responses, a sixth request is not allowed")
	}

	c.RecordRejection(FinishedRequest{Account: "ann", Load: c.Start(6), StartedAt: now.Add(time.Minute),
		Duration: 18 * time.Second, Timeout: timeout})
	if c.Allows("ann", 2, 2, false) {
		t.Error("a third request is allowed, and would take longer than the target time")
	}
	if !c.Allows("eve", 5, 5, false) {
		t.Error("another account's ceiling has fallen too")
	}
}
