package breaker

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"
)

// step is a call that begins after a while, or one that ends.
type step struct {
	Begins  bool
	After   time.Duration
	Which   int
	Verdict Outcome
}

func steps() *rapid.Generator[[]step] {
	return rapid.SliceOfN(rapid.Custom(func(t *rapid.T) step {
		return step{rapid.Bool().Draw(t, "begins"),
			rapid.SampledFrom([]time.Duration{0, time.Second, time.Minute, 10 * time.Minute}).Draw(t, "after"),
			rapid.IntRange(0, 99).Draw(t, "which"),
			rapid.SampledFrom([]Outcome{Success, Failure, Failure, Neutral}).Draw(t, "verdict")}
	}), 1, 80)
}

// TestProperty14_Transitions: whatever calls come and however they end, early or late, the
// breaker opens with the last of Threshold failures in a row, lets one call through after the
// recovery time, which doubles up to ten times, and closes when that succeeds.
func TestProperty14_Transitions(t *testing.T) {
	seen := map[CircuitState]int{}
	rapid.Check(t, func(rt *rapid.T) {
		settings := Settings{FailureThreshold: rapid.IntRange(1, 4).Draw(rt, "threshold"), Timeout: time.Second, RecoveryTime: time.Minute}
		all := steps().Draw(rt, "steps")
		var failed error // in a goroutine of its own
		synctest.Test(t, func(*testing.T) { failed = follow(settings, all, seen) })
		if failed != nil {
			rt.Fatal(failed)
		}
	})
	if len(seen) != 3 {
		t.Errorf("phases seen: %v, want all three", seen)
	}
}

// follow compares a breaker with the rules as operators are told them.
func follow(settings Settings, all []step, seen map[CircuitState]int) error {
	k := newAlone(settings)
	type call struct {
		*Request
		began time.Time
		life  int // what passes between opening and closing is one
		probe bool
	}
	var flying []call
	phase, life, failures, factor, retry := StateClosed, 0, 0, time.Duration(1), time.Now()
	var passed time.Time
	for i, s := range all {
		if s.Begins || len(flying) == 0 {
			time.Sleep(s.After)
			probe := phase != StateClosed && !time.Now().Before(retry)
			c, ok := k.Allow("email")
			if ok != (phase == StateClosed || probe) {
				return fmt.Errorf("step %d, %v: a call is let through: %v", i, phase, ok)
			}
			if probe { // the others wait for it, but not longer than it may take
				phase, retry = StateHalfOpen, time.Now().Add(settings.Timeout)
			}
			if ok {
				flying = append(flying, call{c, time.Now(), life, probe})
			}
		} else {
			n := s.Which % len(flying)
			c := flying[n]
			flying = slices.Delete(flying, n, n+1)
			c.Done(s.Verdict, "")
			switch {
			case c.life != life: // it began before the breaker last opened or closed
			case s.Verdict == Failure && c.began.Before(passed): // another one got through since
			case c.probe && s.Verdict == Success:
				phase, failures, factor, life, passed = StateClosed, 0, 1, life+1, time.Now()
			case c.probe && s.Verdict == Failure:
				factor = min(2*factor, 10)
				phase, retry = StateOpen, time.Now().Add(factor*settings.RecoveryTime)
			case c.probe: // another call may be the probe
				phase, retry = StateOpen, time.Now()
			case s.Verdict == Success:
				failures, passed = 0, time.Now()
			case s.Verdict == Failure:
				if failures++; failures == settings.FailureThreshold {
					phase, life, retry = StateOpen, life+1, time.Now().Add(settings.RecoveryTime)
				}
			}
		}
		seen[phase]++
		if got := k.Status("email").State; got != phase {
			return fmt.Errorf("step %d: got %v, want %v", i, got, phase)
		}
	}
	return nil
}
