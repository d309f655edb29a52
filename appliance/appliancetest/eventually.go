package appliancetest

import (
	"testing"
	"time"
)

// Eventually waits until the condition holds, looking often at first and then 20
// times a second, for to look costs the appliance something. It fails the test when
// the condition does not hold within the limit.
func Eventually(tb testing.TB, timeout time.Duration, description string, condition func() bool) {
	tb.Helper()
	pollUntil(tb, timeout, 50*time.Millisecond, description, condition)
}

// EventuallySlow is Eventually for conditions that take a new process to look at.
func EventuallySlow(tb testing.TB, timeout time.Duration, description string, condition func() bool) {
	tb.Helper()
	pollUntil(tb, timeout, 500*time.Millisecond, description, condition)
}

func pollUntil(tb testing.TB, timeout, maxInterval time.Duration, description string, condition func() bool) {
	tb.Helper()
	deadline := time.Now().Add(timeout)
	for pause := maxInterval / 10; !condition(); pause = min(pause*5/4, maxInterval) {
		if time.Now().After(deadline) {
			tb.Fatalf("not within %v: %s", timeout, description)
		}
		time.Sleep(pause)
	}
}
