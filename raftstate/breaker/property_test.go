package breaker

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

// requestStep either starts a request after a delay, or finishes an in-flight request with an
// outcome.
type requestStep struct {
	StartsRequest bool
	Delay         time.Duration
	RequestIndex  int
	Outcome       Outcome
}

// stepGenerator generates long sequences, because a short one rarely opens the breaker and then
// starts a request during a probe. Without a minimum, rapid prefers very short slices.
func stepGenerator() *rapid.Generator[[]requestStep] {
	return rapid.SliceOfN(rapid.Custom(func(t *rapid.T) requestStep {
		return requestStep{rapid.Bool().Draw(t, "starts"),
			rapid.SampledFrom([]time.Duration{0, time.Second, time.Minute, 10 * time.Minute}).Draw(t, "delay"),
			rapid.IntRange(0, 99).Draw(t, "index"),
			rapid.SampledFrom([]Outcome{OutcomeSuccess, OutcomeFailure, OutcomeFailure, OutcomeNeutral}).
				Draw(t, "outcome")}
	}), 30, 80)
}

// For any interleaving of requests and outcomes, the breaker opens after FailureThreshold
// consecutive failures, allows one probe after the recovery time, and closes when a probe succeeds.
// Each failed probe doubles the backoff, up to ten times the recovery time.
func TestProperty14_BreakerOpensProbesAndCloses(t *testing.T) {
	seenStateCounts := map[CircuitState]int{}
	testenv.CheckProperty(t, func(rt *rapid.T) {
		settings := Settings{FailureThreshold: rapid.IntRange(1, 4).Draw(rt, "threshold"), Timeout: time.Second,
			RecoveryTime: time.Minute}
		steps := stepGenerator().Draw(rt, "steps")
		var err error // carries the failure out of synctest.Test, whose goroutine must not call rt.Fatal
		synctest.Test(t, func(*testing.T) { err = compareWithModel(settings, steps, seenStateCounts) })
		if err != nil {
			rt.Fatal(err)
		}
	})
	if len(seenStateCounts) != 3 {
		t.Errorf("got states %v, want all three", seenStateCounts)
	}
}

// compareWithModel runs the steps against a real breaker and against a model of the documented
// behavior. It returns an error at the first difference. It also counts in seenStateCounts how
// often each circuit state was reached.
func compareWithModel(settings Settings, steps []requestStep, seenStateCounts map[CircuitState]int) error {
	reg := newSingleNodeRegistry(settings)
	type modelRequest struct {
		*Request
		startedAt  time.Time
		generation int // incremented whenever the breaker opens or closes
		isProbe    bool
	}
	var inFlight []modelRequest
	state, generation, failures, backoffFactor, nextProbeAt := StateClosed, 0, 0, time.Duration(1), time.Now()
	var lastSuccess time.Time
	for i, s := range steps {
		if s.StartsRequest || len(inFlight) == 0 {
			time.Sleep(s.Delay)
			isProbe := state != StateClosed && !time.Now().Before(nextProbeAt)
			req, ok := reg.Allow("email")
			if ok != (state == StateClosed || isProbe) {
				return fmt.Errorf("step %d, state %v: got allowed = %v, want the opposite", i, state, ok)
			}
			if isProbe { // a probe blocks other requests until the probe finishes or times out
				state, nextProbeAt = StateHalfOpen, time.Now().Add(settings.Timeout)
			}
			if ok {
				inFlight = append(inFlight, modelRequest{req, time.Now(), generation, isProbe})
			}
		} else {
			n := s.RequestIndex % len(inFlight)
			req := inFlight[n]
			inFlight = slices.Delete(inFlight, n, n+1)
			req.Done(s.Outcome, "")
			switch {
			case req.generation != generation: // the request started before the breaker last opened or closed
			// Ignore the failure, because another request has succeeded since this request started.
			case s.Outcome == OutcomeFailure && req.startedAt.Before(lastSuccess):
			case req.isProbe && s.Outcome == OutcomeSuccess:
				state, failures, backoffFactor, generation, lastSuccess = StateClosed, 0, 1, generation+1, time.Now()
			case req.isProbe && s.Outcome == OutcomeFailure:
				backoffFactor = min(2*backoffFactor, 10)
				state, nextProbeAt = StateOpen, time.Now().Add(backoffFactor*settings.RecoveryTime)
			case req.isProbe: // the probe was inconclusive, so the next request may probe again
				state, nextProbeAt = StateOpen, time.Now()
			case s.Outcome == OutcomeSuccess:
				failures, lastSuccess = 0, time.Now()
			case s.Outcome == OutcomeFailure:
				if failures++; failures == settings.FailureThreshold {
					state, generation, nextProbeAt = StateOpen, generation+1, time.Now().Add(settings.RecoveryTime)
				}
			}
		}
		seenStateCounts[state]++
		if got := reg.Status("email").State; got != state {
			return fmt.Errorf("step %d: got %v, want %v", i, got, state)
		}
	}
	return nil
}
