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

// A scrape reads the summary once for each provider. Copying the summary would therefore make the
// cost of a scrape grow with the square of the number of providers.
func TestReadingSummaryOfManyProvidersAllocatesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		members := func() []uint16 { return []uint16{1} }
		reg := New(Config{Node: 1, Logger: slog.New(slog.DiscardHandler), Members: members})
		for i := range 1000 {
			reg.RegisterService(fmt.Sprint("provider", i))
		}
		if got := testing.AllocsPerRun(100, func() { reg.WorstStatusByName() }); got != 0 {
			t.Errorf("got %v allocations, want 0", got)
		}
	})
}
