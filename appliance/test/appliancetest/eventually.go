package appliancetest

import (
	"testing"
	"time"
)

// Eventually polls until the condition holds, and fails the test if it does not hold within
// timeout. Polling starts fast and slows down to 20 times a second, because each check puts load on
// the node.
func Eventually(tb testing.TB, timeout time.Duration, description string, condition func() bool) {
	tb.Helper()
	pollUntil(tb, timeout, 50*time.Millisecond, description, condition)
}

// EventuallyWithSlowPolling is like Eventually but polls less often, for conditions that start a
// process on each check.
func EventuallyWithSlowPolling(tb testing.TB, timeout time.Duration, description string, condition func() bool) {
	tb.Helper()
	pollUntil(tb, timeout, 500*time.Millisecond, description, condition)
}

func pollUntil(tb testing.TB, timeout, maxInterval time.Duration, description string, condition func() bool) {
	tb.Helper()
	deadline := time.Now().Add(timeout)
	for pause := maxInterval / 10; !condition(); pause = min(pause*5/4, maxInterval) {
		if time.Now().After(deadline) {
			tb.Fatalf("timed out after %v waiting until: %s", timeout, description)
		}
		time.Sleep(pause)
	}
}
