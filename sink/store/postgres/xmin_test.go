package postgres

import (
	"math"
	"testing"
	"time"
)

// The age of a transaction ID counts from the first check at which the server had reached that ID,
// also if the oldest ID advances slowly, as for a lagging standby, and across a wraparound.
func TestTransactionIDHistoryDatesIDs(t *testing.T) {
	for _, base := range []uint32{1000, math.MaxUint32 - 15} {
		var history transactionIDHistory
		start := time.Now()
		for minute, check := range []struct {
			nextID, oldestID uint32
			wantMinutes      time.Duration
		}{{10, 5, 0}, {20, 5, 1}, {30, 10, 2}, {40, 11, 2}, {50, 30, 2}, {60, 60, 0}} {
			got := history.observe(start.Add(time.Duration(minute)*time.Minute), base+check.nextID, base+check.oldestID)
			if got != check.wantMinutes*time.Minute {
				t.Errorf("base %d, minute %d: age %v, want %d minutes", base, minute, got, check.wantMinutes)
			}
		}
		if len(history) != 1 {
			t.Errorf("%d samples are left, want 1", len(history))
		}
	}
}

func TestTransactionIDHistoryStaysSmall(t *testing.T) {
	var history transactionIDHistory
	start := time.Now()
	for i := range 10_000 {
		age := time.Duration(i) * transactionCheckInterval
		if got := history.observe(start.Add(age), uint32(10+i), 5); got != age {
			t.Fatalf("age %v, want %v", got, age)
		}
	}
	if len(history) > 1000 {
		t.Errorf("the history has %d samples after 10,000 checks", len(history))
	}
}
