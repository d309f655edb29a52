package pace

import (
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

// sendBacklog returns when the requests for a backlog start, if each timer is as late as the next of
// the given delays.
func sendBacklog(rate float64, duration time.Duration, delays ...time.Duration) (starts []time.Time) {
	throttle, start := Throttle{configuredRate: rate}, time.Unix(1e9, 0)
	for now, timers := start, 0; now.Sub(start) < duration; {
		if wait := throttle.waitTime(&Request{}, now); wait > 0 {
			now = now.Add(wait + delays[timers%len(delays)])
			timers++
			continue
		}
		throttle.recordRequest(&Request{ReadyAt: start}, now, 1)
		starts = append(starts, now)
	}
	return starts
}

func TestLateRequestsCatchUp(t *testing.T) {
	const ms = time.Millisecond
	for delay, want := range map[time.Duration]int{0: 80, TimerSlack: 80, 60 * ms: 76, 200 * ms: 66} {
		if got := len(sendBacklog(80, time.Minute, delay)) / 60; got < want || got > 80 {
			t.Errorf("timers %v late: %d requests a second, want %d to 80", delay, got, want)
		}
	}
}

func TestNoSecondHoldsMoreRequestsThanEvenSpacingAllows(t *testing.T) {
	const ms = time.Millisecond
	testenv.CheckProperty(t, func(t *rapid.T) {
		rate := rapid.SampledFrom([]float64{0.1, 1, 2.5, 80.0 / 3, 80, 1000}).Draw(t, "rate")
		delay := rapid.SampledFrom([]time.Duration{0, 0, 0, 7 * ms, 60 * ms, 240 * ms, 900 * ms, 3000 * ms})
		starts := sendBacklog(rate, 20*time.Second, rapid.SliceOfN(delay, 1, 100).Draw(t, "delays")...)
		limit := int(rate*(time.Second+TimerSlack).Seconds()) + 1
		for i := limit; i < len(starts); i++ {
			if span := starts[i].Sub(starts[i-limit]); span < time.Second {
				t.Fatalf("%d requests started within %v", limit+1, span)
			}
		}
	})
}

func TestIdleTimeIsNotSavedUp(t *testing.T) {
	throttle, now := Throttle{configuredRate: 10}, time.Unix(1e9, 0)
	throttle.recordRequest(&Request{ReadyAt: now}, now, 1)
	now = now.Add(time.Minute)
	throttle.recordRequest(&Request{ReadyAt: now}, now, 1)
	if wait, want := throttle.waitTime(&Request{}, now), 100*time.Millisecond-TimerSlack; wait != want {
		t.Errorf("the next request waits %v, want %v", wait, want)
	}
}
