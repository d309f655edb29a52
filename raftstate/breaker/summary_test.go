package breaker

import (
	"fmt"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"
)

func TestSummaryOfManyBreakersIsRecomputedOncePerSecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		computeCount := 0 // each computation asks for the members once
		reg := New(Config{Node: 1, Logger: slog.New(slog.DiscardHandler), Members: func() []uint16 {
			computeCount++
			return []uint16{1}
		}})
		countComputations := func() int {
			computeCount = 0
			for range 20 {
				reg.WorstStatusByName()
				time.Sleep(100 * time.Millisecond)
			}
			return computeCount
		}
		if got := countComputations(); got != 20 {
			t.Errorf("with few breakers: got %d computations for 20 calls, want 20", got)
		}
		for i := range 1000 {
			reg.RegisterService(fmt.Sprintf("webhook:host%d:443", i))
		}
		if got := countComputations(); got != 2 {
			t.Errorf("with many breakers: got %d computations in two seconds, want 2", got)
		}
	})
}
