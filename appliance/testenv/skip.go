package testenv

import (
	"os"
	"runtime"
	"strings"
	"testing"
)

// The messages of the two markers. packaging/scripts/test.sh allows only these skips in CI.
const (
	skippedWithShort = "skipped with -short: the test is slow"
	skippedWithRace  = "skipped with -race:"
)

// SkipIfShort marks a test as slow, which moves it from `make test` to `make test-acceptance`.
//
// The latter finds its tests by searching the source for this call. SkipIfShort therefore fails
// the test if its caller is a helper or a subtest, because neither target would run that test.
func SkipIfShort(t testing.TB) {
	t.Helper()
	pc, _, _, _ := runtime.Caller(1)
	if caller := runtime.FuncForPC(pc).Name(); !strings.HasSuffix(caller, "."+t.Name()) {
		t.Fatalf("%s calls testenv.SkipIfShort; move the call to the top-level test function", caller)
	}
	if testing.Short() {
		t.Skip(skippedWithShort)
	}
}

// RaceReason says why a test does not run with the race detector.
type RaceReason string

const (
	// TooSlowToRace is for long loads and measurements of memory, which the race detector makes
	// several times slower. They are raced if FOREBAYTEST_RACE_SLOW is set, as in `make soak`.
	TooSlowToRace RaceReason = "the test is too slow; set FOREBAYTEST_RACE_SLOW=1 to run it"
	// RaftAddressRace is for tests that change a cluster member's address. hashicorp/raft 1.7.3 then
	// reads the member's unchanged ID without holding its lock, and the race detector cannot ignore
	// a dependency.
	RaftAddressRace RaceReason = "see https://github.com/hashicorp/raft/issues/681"
)

// SkipIfRace skips the test if it was built with the race detector.
func SkipIfRace(tb testing.TB, reason RaceReason) {
	tb.Helper()
	isRequested := reason == TooSlowToRace && os.Getenv("FOREBAYTEST_RACE_SLOW") != ""
	if raceBuild && !isRequested {
		tb.Skip(skippedWithRace, reason)
	}
}
