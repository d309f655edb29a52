package appliancetest

import (
	"testing"
	"time"
)

// Eventually waits until the condition holds, looking often at first and then 20
// times a second, for to look costs the appliance something. It fails the test when
// the condition does not hold within the limit.
func Eventually(tb testing.TB, limit time.Duration, what string, holds func() bool) {
	tb.Helper()
	eventually(tb, limit, 50*time.Millisecond, what, holds)
}

// Seldom is Eventually for conditions that take a new process to look at.
func Seldom(tb testing.TB, limit time.Duration, what string, holds func() bool) {
	tb.Helper()
	eventually(tb, limit, 500*time.Millisecond, what, holds)
}

func eventually(tb testing.TB, limit, rest time.Duration, what string, holds func() bool) {
	tb.Helper()
	deadline := time.Now().Add(limit)
	for pause := rest / 10; !holds(); pause = min(pause*5/4, rest) {
		if time.Now().After(deadline) {
			tb.Fatalf("not within %v: %s", limit, what)
		}
		time.Sleep(pause)
	}
}
